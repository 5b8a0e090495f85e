"""Bugs that are planted in the GPU code, each of which the simulated GPU must find."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent.device_pool import DevicePool
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.replication import pool_rows
from sglang_kevlar.kv.replication.checkpoints import Checkpoints
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.runtime.processes import persistent_memory


def slots_are_not_waited_for() -> None:
    """The forward stream copies rows by slot indices that the scheduler's stream has not written yet."""

    def in_forward_order(self: Any, slots: torch.Tensor) -> AbstractContextManager[Any]:
        slots.record_stream(self._stream)
        return torch.cuda.stream(self._stream)

    PoolRows._in_forward_order = in_forward_order  # type: ignore[method-assign]


def slots_are_not_kept() -> None:
    """The memory of the slot indices is reused while the copy waits for a forward pass."""

    def in_forward_order(self: Any, _: torch.Tensor) -> AbstractContextManager[Any]:
        self._stream.wait_stream(torch.cuda.current_stream())
        return torch.cuda.stream(self._stream)

    PoolRows._in_forward_order = in_forward_order  # type: ignore[method-assign]


def rows_are_not_kept() -> None:
    """The memory of copied rows is reused before the rows reach the host."""
    record = torch.Tensor.record_stream

    def record_others(tensor: torch.Tensor, stream: Any) -> None:
        if tensor.dtype != torch.uint8:
            record(tensor, stream)

    torch.Tensor.record_stream = record_others  # type: ignore[method-assign, assignment]


def copies_run_beside_passes() -> None:
    """A pass writes new KV into slots that are still to be copied."""
    init = PoolRows.__init__
    PoolRows.__init__ = lambda self, of, _: init(self, of, torch.cuda.Stream())  # type: ignore[method-assign]


def copies_are_read_too_early() -> None:
    """The sender does not wait for a copy."""
    init = pool_rows.Staged.__init__
    pool_rows.Staged.__init__ = lambda self, rows, sizes, _=None, slots=1: init(self, rows, sizes, None, slots)  # type: ignore[method-assign]


def writes_are_not_waited_for() -> None:
    """The scheduler's stream reads slots into which promoted KV is still to be written."""
    write, wait = PoolRows.write, torch.cuda.Stream.wait_stream

    def deaf(self: Any, slots: torch.Tensor, blocks: np.ndarray, skip: int) -> None:
        torch.cuda.Stream.wait_stream = lambda who, other: wait(who, other) if who == self._stream else None  # type: ignore[method-assign, assignment]
        write(self, slots, blocks, skip)
        torch.cuda.Stream.wait_stream = wait  # type: ignore[method-assign]

    PoolRows.write = deaf  # type: ignore[method-assign]


def uploads_are_not_waited_for() -> None:
    """The forward stream writes blocks into the pool that have not reached the device yet."""

    def upload(self: Any, host: torch.Tensor, device: torch.device) -> torch.Tensor:
        with torch.cuda.stream(self._to_device):
            data = host.pin_memory().to(device, non_blocking=True)
        data.record_stream(self._stream)
        return data

    PoolRows._upload = upload  # type: ignore[method-assign]


def checkpoints_are_copied_beside_passes() -> None:
    """Rows are copied in the order of the forward passes, and states and windows are not."""
    init = Checkpoints.__init__
    Checkpoints.__init__ = lambda self, scheduler, of, _, size: init(self, scheduler, of, torch.cuda.Stream(), size)  # type: ignore[method-assign]


def checkpoints_are_read_too_early() -> None:
    """The sender waits for a copy of rows, and not for that of a state or a window."""
    read = Checkpoints.read

    def read_at_once(self: Any, *args: Any) -> Any:
        blocks = read(self, *args)
        blocks._staged._arrived = None
        return blocks

    Checkpoints.read = read_at_once  # type: ignore[method-assign]


def numbers_are_not_compared() -> None:
    """A rank trusts the hashes of pages that were reallocated before its predecessor was killed."""
    DevicePool._agree = PersistentPool._agree  # type: ignore[method-assign]


def nobody_keeps_descriptors() -> None:
    """As when the launcher can open no more files."""

    def keep(*_: Any) -> None:
        raise OSError("the launcher can keep no more descriptors")

    persistent_memory.keep = keep


FAULTS: dict[str, Callable[[], None]] = {
    each.__name__: each
    for each in (
        slots_are_not_waited_for,
        slots_are_not_kept,
        rows_are_not_kept,
        copies_run_beside_passes,
        copies_are_read_too_early,
        writes_are_not_waited_for,
        uploads_are_not_waited_for,
        checkpoints_are_copied_beside_passes,
        checkpoints_are_read_too_early,
        numbers_are_not_compared,
        nobody_keeps_descriptors,
    )
}
