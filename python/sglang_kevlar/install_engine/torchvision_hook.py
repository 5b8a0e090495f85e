"""Lets any program of this environment import SGLang where PyTorch is built for a CPU and torchvision for CUDA."""

from __future__ import annotations

import importlib
from importlib.metadata import distribution
from pathlib import Path

#: Python runs this line when it starts. It does nothing after SGLang-Kevlar was uninstalled.
LINE = (
    "import importlib.util; importlib.util.find_spec('sglang_cpu') and "
    "__import__('sglang_cpu.torchvision_shim', fromlist=['shim']).install_on_import()\n"
)


def write() -> None:
    """Put the line beside torchvision, which pip has just installed."""
    importlib.invalidate_caches()
    packages = Path(str(distribution("torchvision").locate_file("")))
    (packages / "sglang_kevlar_torchvision.pth").write_text(LINE, encoding="utf-8")
