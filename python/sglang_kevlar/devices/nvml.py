"""What NVIDIA's management library says about GPUs. Its calls may hang, so only the process of a test makes them.

Without NVML, as with GPUs of other makers, nothing is known.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Literal

#: "in use": a process has a context or memory on the GPU. "lost": the GPU has fallen off the bus.
Condition = Literal["unknown", "idle", "in use", "needs reset", "needs reboot", "lost"]

# The numbers are those of nvml.h, because older releases of nvidia-ml-py lack some of the names.
_RECOVERY_ACTION_FIELD = 230
#: NVML_ERROR_GPU_IS_LOST, NVML_ERROR_RESET_REQUIRED and NVML_ERROR_UNKNOWN, which many drivers give for a lost GPU
_ERRORS: dict[int, Condition] = {15: "lost", 16: "needs reset", 999: "lost"}
#: NVML_GPU_RECOVERY_ACTION_: GPU_RESET, NODE_REBOOT, DRAIN_P2P, DRAIN_AND_RESET, BUS_RESET and SYSTEM_REBOOT
_RECOVERY_ACTIONS: dict[int, Condition] = {
    **dict.fromkeys((1, 3, 4, 6), "needs reset"),
    **dict.fromkeys((2, 7), "needs reboot"),
}
#: The driver itself reserves less than this share of a GPU's memory.
_MAX_IDLE_MEMORY_SHARE = 0.1


def condition(uuid: str) -> Condition:
    with _session() as pynvml:
        if pynvml is None or not uuid:
            return "unknown"
        try:
            handle = pynvml.nvmlDeviceGetHandleByUUID(uuid)
        except pynvml.NVMLError as error:
            # The search by UUID opens other GPUs too, and may have failed at a lost one.
            return "needs reset" if _ERRORS.get(error.value) == "needs reset" else "unknown"
        try:
            return _recovery_action(pynvml, handle) or _use(pynvml, handle)
        except pynvml.NVMLError as error:
            return _ERRORS.get(error.value, "unknown")


def has_lost_gpu() -> bool:
    """Whether NVML counts a GPU that it cannot open.

    NCCL then fails in every process of the host: it opens all counted GPUs, whatever ``CUDA_VISIBLE_DEVICES`` says, and
    gives up at the first error (``ncclNvmlEnsureInitialized``). This function makes the same calls.
    """
    with _session() as pynvml:
        for index in range(0 if pynvml is None else pynvml.nvmlDeviceGetCount()):
            try:
                pynvml.nvmlDeviceGetCudaComputeCapability(pynvml.nvmlDeviceGetHandleByIndex(index))
            except pynvml.NVMLError as error:
                if _ERRORS.get(error.value) == "lost":
                    return True
        return False


@contextlib.contextmanager
def _session() -> Iterator[Any]:
    """Gives the module ``pynvml``, or None."""
    try:
        import pynvml

        pynvml.nvmlInit()
    except Exception:  # no package, no library, or no driver
        yield None
        return
    try:
        yield pynvml
    finally:
        with contextlib.suppress(pynvml.NVMLError):
            pynvml.nvmlShutdown()


def _recovery_action(pynvml: Any, handle: Any) -> Condition | None:
    (field,) = pynvml.nvmlDeviceGetFieldValues(handle, [_RECOVERY_ACTION_FIELD])
    # A driver that does not know the field says so here, and not with an exception.
    return _ERRORS.get(field.nvmlReturn) if field.nvmlReturn else _RECOVERY_ACTIONS.get(field.value.uiVal)


def _use(pynvml: Any, handle: Any) -> Condition:
    if pynvml.nvmlDeviceGetComputeRunningProcesses(handle):
        return "in use"
    memory = pynvml.nvmlDeviceGetMemoryInfo(handle)  # a container may not see the processes of others
    return "in use" if memory.used > _MAX_IDLE_MEMORY_SHARE * memory.total else "idle"
