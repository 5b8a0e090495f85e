"""Injected device faults. A file that is named after a device's index makes ranks and tests fail on that device."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Literal

#: On CPUs, gives each rank a simulated device. The value is the directory for their faults.
SIMULATED_DEVICES_ENVIRONMENT = "SGLANG_KEVLAR_SIMULATED_DEVICES"

DeviceFault = Literal["dead", "busy", "hung", "corrupt"]
#: what PyTorch raises for such a GPU
_ERRORS = {
    "dead": "CUDA error: uncorrectable ECC error encountered",
    "busy": "CUDA error: CUDA-capable device(s) is/are busy or unavailable",
}


def inject(directory: str | Path, index: int, fault: DeviceFault = "dead") -> None:
    """Affects processes that start on the device from now on."""
    Path(directory).mkdir(parents=True, exist_ok=True)
    Path(directory, str(index)).write_text(fault, encoding="utf-8")


def repair(directory: str | Path, index: int) -> None:
    Path(directory, str(index)).unlink(missing_ok=True)


def open_device(directory: str | None, index: int) -> bool:
    """Raise or hang as a faulty device would. Returns whether the device computes correctly."""
    try:
        fault = "" if directory is None else Path(directory, str(index)).read_text(encoding="utf-8").strip() or "dead"
    except FileNotFoundError:
        return True
    while fault == "hung":
        signal.pause()
    if fault not in ("", "corrupt"):
        raise RuntimeError(f"{_ERRORS.get(fault, fault)} (injected into device {index})")
    return not fault
