"""The devices of this host, as a new process sees them through torch and NVML.

A launch knows a device by its *index*: its position in CUDA's list at launch. When a GPU vanishes from that list, those
above it get lower *ordinals* in new processes. So a process looks its device up by UUID.

``CUDA_VISIBLE_DEVICES`` stays as it is, because UUIDs there break SGLang: 0.5's custom all-reduce and ROCm's quick
all-reduce parse it as integers, and the cache of the P2P check has it in a file name, which eight UUIDs make too long.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.devices import nvml

_MATRIX_SIZE = 256
#: What torch raises for a device. An ordinal beyond the last device gives the second.
DEVICE_ERRORS = (RuntimeError, AssertionError)


class DeviceMissingError(RuntimeError):
    """The driver no longer lists a device that it listed at launch."""


class Driver:
    def __init__(self, devices: DeviceArgs) -> None:
        self._devices = devices

    def identify(self, indices: Iterable[int]) -> dict[int, str]:
        """The UUIDs for `DeviceArgs.uuids`. Call this at launch, when ordinals are indices."""
        uuids = {}
        for index in indices:
            with contextlib.suppress(*DEVICE_ERRORS):  # the device's test will report this
                uuids[index] = self._uuid_at(index)
        return {index: uuid for index, uuid in uuids.items() if uuid}

    def find(self, index: int) -> int:
        """The ordinal of a device in this process. Creates no context. Raises one of `DEVICE_ERRORS`."""
        if (uuid := self._devices.uuids.get(index)) is None:
            return index
        if not (count := self._count()):  # no verdict on this device, and a new container may see it again
            raise RuntimeError("the driver lists no GPU at all; this container may have lost its access to them")
        error: Exception = DeviceMissingError(f"the driver no longer lists GPU {index} ({uuid})")
        for ordinal in sorted(range(count), key=lambda ordinal: abs(ordinal - index)):
            try:
                if self._uuid_at(ordinal) == uuid:
                    return ordinal
            except AssertionError:
                continue  # until CUDA is initialized, torch counts with NVML, which includes lost GPUs
            except RuntimeError as unreadable:  # this may be the device, or another one that is broken
                error = unreadable
        raise error

    def bind_rank(self, index: int, ranks: int) -> int:
        """`find`, for one of the ``ranks`` ranks of a group."""
        return self.find(index)

    def memory_bytes(self, ordinal: int) -> int:
        return int(self._module().get_device_properties(ordinal).total_memory)

    def multiplies_correctly(self, ordinal: int) -> bool:
        """Creates a context. Raises one of `DEVICE_ERRORS`."""
        import torch

        # Small integers make the product exact in any order of summation, also with TF32.
        left, right = torch.randint(-4, 5, (2, _MATRIX_SIZE, _MATRIX_SIZE)).float()
        device = torch.device(self._devices.kind, ordinal)
        return bool(torch.equal((left.to(device) @ right.to(device)).cpu(), left @ right))

    def condition(self, index: int) -> nvml.Condition:
        return nvml.condition(self._devices.uuids.get(index, ""))

    def has_lost_gpu(self) -> bool:
        return nvml.has_lost_gpu()

    def _count(self) -> int:
        return int(self._module().device_count())

    def _uuid_at(self, ordinal: int) -> str:
        properties = self._module().get_device_properties(ordinal)
        return f"GPU-{properties.uuid}" if hasattr(properties, "uuid") else ""

    def _module(self) -> Any:
        import torch

        return torch.get_device_module(self._devices.kind)
