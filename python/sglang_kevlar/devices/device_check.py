"""Tests one device in a process of its own, because a broken GPU may crash or hang whoever touches it.

The process creates a context, allocates memory, and computes a product whose result is known. If that fails, it asks
NVML why. It imports torch, but not SGLang. A check of the bus needs no torch either, and touches no device's memory.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from typing import Any, Literal

import msgspec

from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.devices.driver import DEVICE_ERRORS, DeviceMissingError, Driver
from sglang_kevlar.devices.faults import open_driver
from sglang_kevlar.devices.nvml import Condition
from sglang_kevlar.runtime.processes.process import describe_exit, die_with_parent, end_process, spawn
from sglang_kevlar.runtime.processes.status import StatusReader, StatusWriter

MODULE = "sglang_kevlar.devices.device_check"
#: how long the import of torch may take, which says nothing about the device, and how long the test may take
IMPORT_TIMEOUT_S, TEST_TIMEOUT_S = 300.0, 60.0
#: in the errors of a device that another process has filled, or holds exclusively, and of one that needs a reset
_BUSY_MARKERS = ("out of memory", "busy or unavailable", "alloc_failed", "cublas_status_not_initialized")
#: the conditions in which no start can succeed
_REPAIRS: dict[Condition, str] = {
    "needs reset": "it needs a reset (nvidia-smi --gpu-reset)",
    "needs reboot": "its host needs a reboot",
    "lost": "it has fallen off the bus, and its host needs a reboot",
}


class Result(msgspec.Struct, frozen=True):
    verdict: Literal["passed", "inconclusive", "failed", "corrupt"]
    reason: str = ""
    #: whether the driver itself says that the device is unusable
    is_confirmed: bool = False
    memory_bytes: int = 0


class DeviceCheck:
    """A test in progress."""

    def __init__(self, devices: DeviceArgs, index: int | None, now: float) -> None:
        """``index``: None checks the bus instead of a device. Raises OSError."""
        self.began_at = now
        self._status = StatusReader()
        self._deadline, self._has_imported = now + IMPORT_TIMEOUT_S, False
        self._found: dict[str, Any] = {}
        encoded = msgspec.json.encode(msgspec.structs.replace(devices, argv=[])).decode()  # flags may have keys
        command = [sys.executable, "-m", MODULE, encoded, str(self._status.writer)]
        command += [] if index is None else [f"--index={index}"]
        try:
            self.process = spawn("device test", command, pass_fds=[self._status.writer])
        except OSError:
            self._status.close()
            raise
        finally:
            os.close(self._status.writer)

    def poll(self, now: float) -> Result | None:
        """Call this until there is a result. The caller reaps the process, which a dead GPU may keep from exiting."""
        status = self.process.reap()
        for message in self._status.read():
            if not self._has_imported:
                self._deadline, self._has_imported = now + TEST_TIMEOUT_S, True
            self._found |= message
        if "verdict" not in self._found:
            if status is None and now < self._deadline:
                return None
            blames_device = self._has_imported and status not in (-signal.SIGKILL, -signal.SIGTERM)
            reason = f"its test {'timed out' if status is None else describe_exit(status)}"
            self._found |= {"verdict": "failed" if blames_device else "inconclusive", "reason": reason}
        self.process.kill()
        self._status.close()
        return msgspec.convert(self._found, Result)


def examine(driver: Driver, index: int | None) -> Result:
    """The work of the process."""
    if index is None:
        is_lost = driver.has_lost_gpu()
        return Result("failed" if is_lost else "passed", is_confirmed=is_lost)
    memory_bytes = 0
    try:
        ordinal = driver.find(index)
        memory_bytes = driver.memory_bytes(ordinal)
        is_correct = driver.multiplies_correctly(ordinal)
        result = Result("passed") if is_correct else Result("corrupt", "a matrix product has a wrong result")
    except Exception as error:
        result = _judge(error, driver.condition(index))
    return msgspec.structs.replace(result, memory_bytes=memory_bytes)


def _judge(error: Exception, condition: Condition) -> Result:
    """NVML only explains errors. It also recommends resets for GPUs that still work, and those stay in use."""
    reason = str(error).strip().partition("\n")[0][:300] or type(error).__name__
    if not isinstance(error, DEVICE_ERRORS):
        return Result("inconclusive", reason)
    if condition in _REPAIRS:
        return Result("failed", f"{_REPAIRS[condition]}: {reason}", is_confirmed=True)
    if not any(marker in reason.lower() for marker in _BUSY_MARKERS):
        return Result("failed", reason, is_confirmed=isinstance(error, DeviceMissingError))
    if condition == "idle":
        return Result("failed", f"no process uses it, so it may need a reset: {reason}")
    return Result("inconclusive", reason)


def main() -> None:
    die_with_parent()
    parser = argparse.ArgumentParser()
    parser.add_argument("devices", type=lambda text: msgspec.json.decode(text, type=DeviceArgs))
    parser.add_argument("status_fd", type=int)
    parser.add_argument("--index", type=int)
    args = parser.parse_args()
    if args.index is not None and args.devices.kind != "cpu":
        import torch  # noqa: F401  (before the time limit of the test begins)
    status = StatusWriter(args.status_fd)
    status.send({})
    status.send(msgspec.structs.asdict(examine(open_driver(args.devices), args.index)))
    end_process()


if __name__ == "__main__":
    main()
