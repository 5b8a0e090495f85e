"""A fake GPU: the `nvidia-smi` command and the `libcuda` library through which programs query the driver."""

from __future__ import annotations

import subprocess
from pathlib import Path

_LIBRARY = "int cuDriverGetVersion(int *version) { *version = %d; return 0; }"
_COMMAND = """#!/bin/sh
case "$1" in
    -L) echo "GPU 0: NVIDIA L4 (UUID: GPU-0)" ;;
    --query-gpu=driver_version) echo 550.54.15 ;;
    *) exit 1 ;;
esac
"""


def install_fake_gpu(folder: Path, cuda: int) -> None:
    """``cuda``: the newest CUDA version that the driver supports, such as 12040 for 12.4; 0 omits the library."""
    (folder / "nvidia-smi").write_text(_COMMAND)
    (folder / "nvidia-smi").chmod(0o755)
    if cuda:
        command = ["gcc", "-shared", "-fPIC", "-x", "c", "-", "-o", str(folder / "libcuda.so.1")]
        subprocess.run(command, input=_LIBRARY % cuda, text=True, check=True, timeout=60)
