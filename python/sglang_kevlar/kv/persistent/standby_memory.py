"""Memory on a GPU of the rank that serves, for one that waits to take its place.

The one that waits makes its scheduler, captures its graphs and computes first passes. Nothing of that can harm the
other one: it can only read the weights. Of the KV pool it has the addresses, and memory of its own behind those of the
first slots. SGLang gives these slots to no request, so all KV of such passes goes there. When the other rank is gone,
the pool's memory is mapped at the same addresses, so the graphs stay valid.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from math import prod

import torch

from sglang_kevlar.kv.persistent.device_memory import DeviceMemory, DeviceTensors, Piece
from sglang_kevlar.runtime.processes import persistent_memory
from sglang_kevlar.worker.interfaces import StandbyUnavailableError as StandbyUnavailableError


class StandbyMemory:
    """Leaves room on a GPU for what the next epoch takes beside weights and KV: as much as SGLang leaves for one."""

    def __init__(self, mem_fraction_static: float, ahead: bool) -> None:
        """``ahead``: this rank is of the next epoch."""
        self._fraction, self._ahead = mem_fraction_static, ahead

    def size(self, before: int, measured: int, free_before_load: float) -> int:
        """As `allocation.as_before`."""
        free, total = torch.cuda.mem_get_info()
        needed = int((1 - self._fraction) * total)
        if self._ahead and free < needed:
            raise StandbyUnavailableError(
                f"it may take {needed / 2**30:.1f} GiB of its GPU, of which {free / 2**30:.1f} are free"
            )
        if before:
            return before
        needed += total - int(free_before_load * 2**30)  # a context and communicators
        return measured - needed if measured > 2 * needed else measured


class BorrowedTensors(DeviceTensors):
    """This rank takes them in the order in which the other one did."""

    def __init__(self, keeper: str, name: str, on_new: Callable[[], None], *, readable: bool) -> None:
        """``readable``: what the other rank has there can be read from the beginning. Else there is nothing but first
        slots before `go_on`."""
        super().__init__(keeper, name, on_new)
        self._readable = readable
        #: whether the other rank is there
        self._waits = True
        #: keeps the memory of the first slots
        self._first = -1

    def take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        if not self._waits:
            return super().take(shape, kind)
        memory = self._memory = self._memory or DeviceMemory(torch.cuda.current_device())
        size = prod(shape) * kind.itemsize
        descriptor = self._found(len(self.pieces), size)
        try:
            piece = memory.adopt(descriptor, size, writes=False) if self._readable else self._reserve(memory, size)
        finally:
            os.close(descriptor)
        self.pieces.append(piece)
        return memory.tensor(piece, shape, kind)

    def go_on(self) -> None:
        """The other rank is gone. Raises OSError or StandbyUnavailableError if its memory is, too."""
        torch.cuda.synchronize()  # first passes may still write
        self._waits = False
        for number, piece in enumerate(self.pieces):
            assert self._memory is not None
            if self._readable:
                self._memory.allow(piece)
                continue
            descriptor = self._found(number, piece.size)
            try:
                self._memory.fill(piece, descriptor)
            finally:
                os.close(descriptor)
        if self._first >= 0:
            os.close(self._first)

    def _reserve(self, memory: DeviceMemory, size: int) -> Piece:
        if self._first < 0:
            piece, self._first = memory.allocate(memory.unit)
            memory.tensor(piece, [memory.unit], torch.uint8).zero_()  # what is no number would spoil first passes
            torch.cuda.synchronize()
            memory.release(piece)
        return memory.reserve(size, self._first)

    def _found(self, number: int, size: int) -> int:
        """The descriptor of what the other rank has taken as the one with this number."""
        found = persistent_memory.find(self._keeper, f"{self._name}.{number}.")
        if found is None or found[1] != size:
            if found is not None:
                os.close(found[0])
            raise StandbyUnavailableError("the rank that serves has nothing that another one could go on with")
        return found[0]
