"""Tests one device in a process of its own, because a broken GPU may crash or hang whoever touches it.

The process creates a context, allocates memory, and computes a product whose result is known. It imports torch, but not
SGLang.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from typing import Any, Literal

import msgspec

from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.devices import faults
from sglang_kevlar.runtime.processes.process import describe_exit, die_with_parent, end_process, spawn
from sglang_kevlar.runtime.processes.status import StatusReader, StatusWriter

MODULE = "sglang_kevlar.devices.device_check"
#: how long the import of torch may take, which says nothing about the device, and how long the test may take
IMPORT_TIMEOUT_S, TEST_TIMEOUT_S = 300.0, 60.0
#: the reason for a device that has fallen off the bus
UNLISTED = "the driver no longer lists it"
_MATRIX_SIZE = 256
#: in the errors of a device that another process has filled, or holds exclusively
_BUSY_MARKERS = ("out of memory", "busy or unavailable", "alloc_failed", "cublas_status_not_initialized")


class Result(msgspec.Struct, frozen=True):
    verdict: Literal["passed", "inconclusive", "failed", "corrupt"]
    reason: str = ""
    uuid: str = ""
    #: the device's index in new processes; it shifts when another GPU falls off the bus
    ordinal: int | None = None
    memory_bytes: int = 0


class DeviceCheck:
    """A test in progress."""

    def __init__(self, devices: DeviceArgs, index: int, uuid: str, now: float) -> None:
        """``uuid``: what an earlier test has found at this index, or "". Raises OSError."""
        self.began_at = now
        self._status = StatusReader()
        self._deadline, self._has_imported = now + IMPORT_TIMEOUT_S, False
        self._found: dict[str, Any] = {}
        command = [sys.executable, "-m", MODULE, devices.kind, str(index), str(self._status.writer), f"--uuid={uuid}"]
        command += [f"--faults={devices.faults}"] if devices.faults else []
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


def _identify(kind: str, index: int, uuid: str) -> dict[str, Any]:
    import torch

    if kind == "cpu":
        return {"uuid": f"simulated-{index}", "ordinal": 0}
    module = torch.get_device_module(kind)
    count = module.device_count()
    for ordinal in range(min(index, count - 1), -1, -1) if uuid else [index]:
        properties = module.get_device_properties(ordinal)
        found = f"GPU-{properties.uuid}" if hasattr(properties, "uuid") else ""
        if uuid in ("", found):
            return {"uuid": found, "ordinal": ordinal, "memory_bytes": properties.total_memory}
    raise RuntimeError(UNLISTED)


def _multiplies_correctly(kind: str, ordinal: int) -> bool:
    import torch

    # Small integers make the product exact in any order of summation, also with TF32.
    left, right = torch.randint(-4, 5, (2, _MATRIX_SIZE, _MATRIX_SIZE)).float()
    device = torch.device(kind, ordinal)
    return bool(torch.equal((left.to(device) @ right.to(device)).cpu(), left @ right))


def main() -> None:
    die_with_parent()
    parser = argparse.ArgumentParser()
    parser.add_argument("kind")
    parser.add_argument("index", type=int)
    parser.add_argument("status_fd", type=int)
    parser.add_argument("--uuid", default="")
    parser.add_argument("--faults")
    args = parser.parse_args()
    import torch  # noqa: F401  (before the time limit of the test begins)

    status = StatusWriter(args.status_fd)
    status.send({})
    try:
        status.send(found := _identify(args.kind, args.index, args.uuid))
        if faults.open_device(args.faults, args.index) and _multiplies_correctly(args.kind, found["ordinal"]):
            status.send({"verdict": "passed"})
        else:
            status.send({"verdict": "corrupt", "reason": "a matrix product has a wrong result"})
    except Exception as error:
        reason = str(error).strip().partition("\n")[0][:300] or type(error).__name__
        is_busy = any(marker in reason.lower() for marker in _BUSY_MARKERS)
        # torch reports an index beyond the last device with an AssertionError.
        blames_device = isinstance(error, RuntimeError | AssertionError) and not is_busy
        status.send({"verdict": "failed" if blames_device else "inconclusive", "reason": reason})
    end_process()


if __name__ == "__main__":
    main()
