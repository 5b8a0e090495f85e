"""Lets a warm standby share the GPU memory of the serving rank.

The standby constructs its scheduler, captures CUDA graphs and warms up, none of which can harm the serving rank. The
weights are mapped read-only. For the KV pool the standby only reserves addresses, and backs the first slots with its
own memory: SGLang never allocates these slots, so all warm-up KV goes there. At promotion, the pool's memory is mapped
at the reserved addresses, so the graphs stay valid.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from math import prod

import torch

from sglang_kevlar.kv.persistent.device_memory import DeviceMemory, DeviceTensors, Piece
from sglang_kevlar.runtime.processes import persistent_memory
from sglang_kevlar.worker.interfaces import StandbyUnavailableError


class StandbyMemory:
    """Sizes the pool so that a standby has as much GPU memory besides weights and KV as SGLang leaves for one rank."""

    def __init__(self, mem_fraction_static: float, ahead: bool) -> None:
        """``ahead``: this rank is the warm standby."""
        self._fraction, self._ahead = mem_fraction_static, ahead

    def size(self, before: int, measured: int, free_before_load: float) -> int:
        """An `allocation.Size`. Raises StandbyUnavailableError in a standby that does not fit."""
        free, total = torch.cuda.mem_get_info()
        needed = int((1 - self._fraction) * total)
        if self._ahead and free < needed:
            raise StandbyUnavailableError(
                f"it may take {needed / 2**30:.1f} GiB of its GPU, of which {free / 2**30:.1f} are free"
            )
        if before:
            return before
        needed += total - int(free_before_load * 2**30)  # a CUDA context and communicators
        return measured - needed if measured > 2 * needed else measured


class BorrowedTensors(DeviceTensors):
    """The serving rank's tensors, as the standby maps them. Both ranks must allocate in the same order."""

    def __init__(self, keeper: str, name: str, on_new: Callable[[], None], *, readable: bool) -> None:
        """``readable``: map the tensors read-only from the start. Otherwise only the first slots exist before
        `promote`."""
        super().__init__(keeper, name, on_new)
        self._readable = readable
        #: True until promotion
        self._is_standby = True
        #: the descriptor of the memory behind the first slots; -1 if there is none
        self._first = -1

    def take(self, shape: Sequence[int], kind: torch.dtype) -> torch.Tensor | None:
        if not self._is_standby:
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

    def promote(self) -> None:
        """Promotion: map the memory for writing. Raises OSError or StandbyUnavailableError if the memory is gone."""
        torch.cuda.synchronize()  # the warm-up may still be writing
        self._is_standby = False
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
            memory.tensor(piece, [memory.unit], torch.uint8).zero_()  # NaNs would break the warm-up
            torch.cuda.synchronize()
            memory.release(piece)
        return memory.reserve(size, self._first)

    def _found(self, number: int, size: int) -> int:
        """The descriptor of the serving rank's allocation with this sequence number."""
        found = persistent_memory.find(self._keeper, f"{self._name}.{number}.")
        if found is None or found[1] != size:
            if found is not None:
                os.close(found[0])
            raise StandbyUnavailableError("the serving rank has no persistent memory that a standby could take over")
        return found[0]
