"""Asks NVIDIA's driver whether there is a GPU, and which CUDA version it supports.

The installer imports this module before any dependency is installed, so it uses only the standard library.
"""

from __future__ import annotations

import ctypes
import subprocess

#: the oldest driver for each major version of CUDA
_MIN_DRIVER = {12: 525, 13: 580}


def _nvidia_smi(*arguments: str) -> str:
    """The output of nvidia-smi; empty if it is missing or fails."""
    try:
        done = subprocess.run(["nvidia-smi", *arguments], capture_output=True, text=True, timeout=60)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout if done.returncode == 0 else ""


def lists_gpu() -> bool:
    # -L lists devices; it fails where the driver is installed and no GPU is there.
    return "GPU" in _nvidia_smi("-L")


def newest_cuda() -> tuple[int, int] | None:
    """The newest CUDA version that the driver supports; None if the driver's library cannot be loaded.

    This asks the same library that PyTorch loads, so a forward-compatibility package is taken into account.
    """
    number = ctypes.c_int()
    try:
        if ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(number)) != 0:
            return None
    except (OSError, AttributeError):
        return None
    return number.value // 1000, number.value % 1000 // 10


def too_old_for(cuda: str) -> str | None:
    """Why programs for this release of CUDA, such as ``13.0``, find no GPU; None if the driver is new enough."""
    newest, needed = newest_cuda(), int(cuda.partition(".")[0])
    version = _nvidia_smi("--query-gpu=driver_version", "--format=csv,noheader").partition("\n")[0] or "of this machine"
    if newest is None:
        return f"nvidia-smi lists a GPU, but programs cannot load libcuda.so.1 of the driver {version}"
    if newest[0] >= needed:
        return None
    return (
        f"the driver {version} runs CUDA up to {newest[0]}.{newest[1]}, and CUDA {cuda} is needed, which comes with "
        f"drivers from {_MIN_DRIVER.get(needed, 'a newer release')} on"
    )
