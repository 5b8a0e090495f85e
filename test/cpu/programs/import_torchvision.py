"""Imports torchvision with the shim installed on import, or also directly before and after the import."""

# The order of imports and calls matters here.
# ruff: noqa: E402

import gc
import sys

from sglang_cpu import torchvision_shim


def install_directly() -> None:
    if sys.argv[1] == "also-directly":
        torchvision_shim.install()
        torchvision_shim.install()


torchvision_shim.install_on_import()
torchvision_shim.install_on_import()
assert "torch" not in sys.modules
install_directly()
import torchvision  # noqa: F401

gc.collect()
install_directly()
import torch

assert hasattr(torch.ops.torchvision, "nms")
assert torchvision_shim._watch not in sys.meta_path
