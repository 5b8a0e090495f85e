"""Injected device faults. A file that is named after a device's index makes ranks and tests fail on that device."""

from __future__ import annotations

import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, NamedTuple

from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.devices.driver import Driver
from sglang_kevlar.devices.nvml import Condition

#: On CPUs, gives each rank a simulated device. The value is the directory for their faults.
SIMULATED_DEVICES_ENVIRONMENT = "SGLANG_KEVLAR_SIMULATED_DEVICES"

DeviceFault = Literal["dead", "busy", "reset", "load", "link", "lost", "removed", "hung", "corrupt"]


class _Symptoms(NamedTuple):
    #: what PyTorch raises
    error: str = ""
    #: The fewest ranks with which a group meets the error. With 0, a test meets it too.
    min_ranks: int = 0
    condition: Condition = "idle"
    #: whether CUDA lists the device. This has an effect on simulated devices only.
    is_listed: bool = True


_ECC = "CUDA error: uncorrectable ECC error encountered"
_UNAVAILABLE = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
_NCCL = "NCCL error: unhandled system error. nvmlDeviceGetHandleByIndex() failed: Unknown Error"
_SYMPTOMS = {
    "dead": _Symptoms(_ECC),
    "busy": _Symptoms(_UNAVAILABLE, condition="in use"),  # another process holds it in exclusive mode
    "reset": _Symptoms(_UNAVAILABLE, condition="needs reset"),  # as after Xid 95 or 120
    "load": _Symptoms(_ECC, min_ranks=1),  # bad memory that only a model reaches
    "link": _Symptoms("CUDA error: uncorrectable NVLink error detected during the execution", min_ranks=2),
    "lost": _Symptoms("CUDA error: unknown error", condition="lost", is_listed=False),  # Xid 79
    "removed": _Symptoms("CUDA error: unknown error", condition="unknown", is_listed=False),  # from NVML's count too
    **dict.fromkeys(("", "hung", "corrupt"), _Symptoms()),
}


def inject(directory: str | Path, index: int, fault: DeviceFault = "dead") -> None:
    """Affects processes that start on the device from now on."""
    Path(directory).mkdir(parents=True, exist_ok=True)
    Path(directory, str(index)).write_text(fault, encoding="utf-8")


def repair(directory: str | Path, index: int) -> None:
    Path(directory, str(index)).unlink(missing_ok=True)


def open_driver(devices: DeviceArgs) -> Driver:
    if devices.faults is None:
        return Driver(devices)
    return SimulatedDriver(devices) if devices.kind == "cpu" else FaultyDriver(devices)


class FaultyDriver(Driver):
    """The real devices, with the injected faults on top."""

    def bind_rank(self, index: int, ranks: int) -> int:
        ordinal = self.find(index)
        self._open(ordinal, ranks)
        if ranks > 1 and self._is_any_lost():
            raise RuntimeError(f"{_NCCL} (injected)")
        return ordinal

    def multiplies_correctly(self, ordinal: int) -> bool:
        return self._open(ordinal, 0) and super().multiplies_correctly(ordinal)

    def condition(self, index: int) -> Condition:
        return self._symptoms(index).condition if self._fault(index) else super().condition(index)

    def has_lost_gpu(self) -> bool:
        return self._is_any_lost() or super().has_lost_gpu()

    def _open(self, ordinal: int, ranks: int) -> bool:
        """Raise or hang as the faulty device would. Returns whether the device computes correctly."""
        uuid = self._uuid_at(ordinal)
        index = next((index for index, known in self._devices.uuids.items() if known == uuid), ordinal)
        fault, symptoms = self._fault(index), self._symptoms(index)
        while fault == "hung":
            signal.pause()
        if symptoms.error and ranks >= symptoms.min_ranks:
            raise RuntimeError(f"{symptoms.error} (injected into device {index})")
        return fault != "corrupt"

    def _is_any_lost(self) -> bool:
        names = (file.name for file in Path(self._devices.faults or "").glob("*"))
        return any(self._fault(int(name)) == "lost" for name in names if name.isdecimal())

    def _symptoms(self, index: int) -> _Symptoms:
        """A file with any other text gives that text as its error."""
        fault = self._fault(index)
        return _SYMPTOMS.get(fault, _Symptoms(fault))

    def _fault(self, index: int) -> str:
        try:
            return Path(self._devices.faults or "", str(index)).read_text(encoding="utf-8").strip() or "dead"
        except FileNotFoundError:
            return ""


class SimulatedDriver(FaultyDriver):
    """Devices that compute on the CPU. Their ordinals shift as CUDA's do."""

    def identify(self, indices: Iterable[int]) -> dict[int, str]:
        return {index: f"simulated-{index}" for index in indices}

    def memory_bytes(self, ordinal: int) -> int:
        return 0

    def multiplies_correctly(self, ordinal: int) -> bool:
        return self._open(ordinal, 0)

    def condition(self, index: int) -> Condition:
        return self._symptoms(index).condition

    def has_lost_gpu(self) -> bool:
        return self._is_any_lost()

    def listed(self) -> list[int]:
        """The index of the device at each ordinal."""
        return [index for index in range(max(self._devices.uuids) + 1) if self._symptoms(index).is_listed]

    def _count(self) -> int:
        return len(self.listed())

    def _uuid_at(self, ordinal: int) -> str:
        return f"simulated-{self.listed()[ordinal]}"
