"""Counts the GPUs of the whole node, also from a container that was given only one of them."""

from __future__ import annotations

from pathlib import Path

#: A container sees all of these, whereas the driver's files and `nvidia-smi` show only its own GPUs.
PCI_DEVICES = Path("/sys/bus/pci/devices")
#: NVIDIA and AMD
_VENDORS = (0x10DE, 0x1002)
#: PCI base classes: display controllers and processing accelerators. NVSwitches are bridges.
_CLASSES = (0x03, 0x12)


def count() -> int:
    """0 if it is unknown, as in a sandbox or with another vendor's devices."""
    try:
        return sum(1 for device in PCI_DEVICES.iterdir() if _is_gpu(device))
    except (OSError, ValueError):
        return 0


def _is_gpu(device: Path) -> bool:
    vendor, kind = (int((device / name).read_text(), 16) for name in ("vendor", "class"))
    return vendor in _VENDORS and kind >> 16 in _CLASSES
