"""Reads and writes the slots of a rank's KV pool as rows of bytes."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import numpy as np
import torch

from sglang_kevlar.kv.replication import copy_kernel
from sglang_kevlar.kv.replication.blocks import by_width
from sglang_kevlar.kv.replication.copy_kernel import CopyKernel, rows_of
from sglang_kevlar.kv.replication.description import Description
from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)


class Staged:
    """KV rows in host memory, or in transit to it, ordered by buffer of the pool."""

    def __init__(self, rows: torch.Tensor, row_bytes: Sequence[int], arrived: Any = None, row_slots: int = 1) -> None:
        """``rows`` is flat uint8, ``row_bytes`` the bytes of ``row_slots`` tokens in each buffer, and ``arrived`` a
        CUDA event."""
        self._rows = rows
        self._row_bytes = row_bytes
        self._arrived = arrived
        self._row_slots = row_slots

    def read(self, first: int, tokens: int) -> list[np.ndarray]:
        """Implements `blocks.Rows`."""
        rows = slice(first // self._row_slots, (first + tokens) // self._row_slots)
        return [run[:, rows] for run in by_width(self.flat(), self._row_bytes)]

    def flat(self) -> np.ndarray:
        """All bytes. Blocks until the device-to-host copy has completed."""
        if self._arrived is not None:
            # A new thread defaults to device 0, where CUDA would create a context just for this wait.
            torch.cuda.set_device(self._arrived.device)
            self._arrived.synchronize()
            self._arrived = None
        return self._rows.numpy()


class _ByBuffer:
    """Does what `CopyKernel` does, with operations of torch on each buffer."""

    def __init__(self, buffers: Sequence[torch.Tensor], row_bytes: Sequence[int], row_slots: Sequence[int]) -> None:
        self._buffers = list(zip(buffers, row_bytes, row_slots, strict=True))
        self._row_slots = set(row_slots)

    def read(self, slots: torch.Tensor, staged: torch.Tensor) -> None:
        rows, at = {each: rows_of(slots, each) for each in self._row_slots}, 0
        for buffer, row_bytes, row_slots in self._buffers:
            count = len(slots) // row_slots
            part = staged[at : at + count * row_bytes]
            if at % buffer.element_size():
                part.copy_(buffer.index_select(0, rows[row_slots]).reshape(-1).view(torch.uint8))
            else:
                out = part.view(buffer.dtype).view(count, *buffer.shape[1:])
                torch.index_select(buffer, 0, rows[row_slots], out=out)
            at += len(part)

    def write(self, slots: torch.Tensor, blocks: torch.Tensor, block_tokens: int, skip: int) -> None:
        rows, column = {each: rows_of(slots, each) for each in self._row_slots}, 0
        for buffer, row_bytes, row_slots in self._buffers:
            width = block_tokens // row_slots * row_bytes
            part = blocks[:, column : column + width].reshape(-1)
            part = part[skip // row_slots * row_bytes : (skip + len(slots)) // row_slots * row_bytes]
            if part.storage_offset() % buffer.element_size():
                part = part.clone()
            buffer.index_copy_(0, rows[row_slots], part.view(buffer.dtype).view(-1, *buffer.shape[1:]))
            column += width


@cache
def _copy_stream(forward: Any, direction: str) -> Any:
    """One for each direction. torch hands out the streams of a small pool in turn, so a new one may be ``forward``."""
    stream = torch.cuda.Stream(forward.device)
    return torch.cuda.Stream(forward.device) if stream.cuda_stream == forward.cuda_stream else stream


class PoolRows:
    """Byte-level access to parts of a pool that have the same slots.

    If a part has a row for each page, all slots and numbers of tokens that a caller passes are whole pages.
    """

    def __init__(self, description: Description, stream: Any = None) -> None:
        """``stream``: the CUDA stream that forward passes run in; None on a CPU."""
        self.description = description
        #: whether all tensor-parallel ranks have the same KV
        self.replicated = description.is_shared
        self.buffers = description.buffers
        #: for each buffer: the bytes of a row, and the slots that a row belongs to
        self.row_bytes = [math.prod(buffer.shape[1:]) * buffer.element_size() for buffer in self.buffers]
        self.row_slots = [part.row_slots for part in description.parts for _ in part.buffers]
        #: the fewest slots that have whole rows in all buffers, and their bytes in each buffer
        self._unit_slots = math.lcm(*self.row_slots)
        self._unit_bytes = self.buffer_bytes(self._unit_slots)
        self._by_buffer = _ByBuffer(self.buffers, self.row_bytes, self.row_slots)
        kernel = None if stream is None else copy_kernel.load()
        #: None if each buffer is copied by itself
        self.kernel = (
            CopyKernel(kernel, self.buffers, self.row_slots) if kernel and CopyKernel.fits(self.buffers) else None
        )
        self._stream = stream
        self._to_host = None if stream is None else _copy_stream(stream, "to host")
        self._to_device = None if stream is None else _copy_stream(stream, "to device")
        self.capacity_tokens = description.capacity_tokens
        #: for each buffer: the type of its values; None if they are packed, or a draft model's, which may be stale
        self._dtypes = [None if part.is_draft else part.dtype for part in description.parts for _ in part.buffers]
        self.dtype = str(description.dtype).removeprefix("torch.")

    def buffer_bytes(self, tokens: int) -> list[int]:
        """The bytes of ``tokens`` tokens in each buffer."""
        return [tokens // slots * size for size, slots in zip(self.row_bytes, self.row_slots, strict=True)]

    def bytes_of(self, tokens: int) -> int:
        return tokens // self._unit_slots * sum(self._unit_bytes)

    @property
    def token_bytes(self) -> int:
        """For estimates. The bytes of a page need not be a multiple of its tokens."""
        return sum(self._unit_bytes) // self._unit_slots

    def read(self, slots: torch.Tensor) -> Staged | None:
        """Copy the rows of ``slots`` (n,), after the forward passes already launched and before the next one.

        Returns None if device memory or pinned host memory has run out.
        """
        try:
            return self._read(slots)
        except RuntimeError as error:
            if "out of memory" not in str(error):
                raise
            logger.warning("Out of memory while copying %d tokens of KV for replication: %s", len(slots), error)
            return None

    def _read(self, slots: torch.Tensor) -> Staged:
        slots = slots.long()
        with self._in_forward_order(slots):
            rows = torch.empty(self.bytes_of(len(slots)), dtype=torch.uint8, device=slots.device)
            self._copier().read(slots, rows)
        if self._to_host is None:
            return Staged(rows, self._unit_bytes, None, self._unit_slots)
        # The next pass has to wait until the rows are read, but not until they are on the host.
        self._to_host.wait_stream(self._stream)
        rows.record_stream(self._to_host)
        with torch.cuda.stream(self._to_host):
            host = torch.empty(len(rows), dtype=torch.uint8, pin_memory=True)
            host.copy_(rows, non_blocking=True)
            arrived = torch.cuda.Event(blocking=True)  # the waiting thread sleeps instead of spinning
            arrived.record()
        return Staged(host, self._unit_bytes, arrived, self._unit_slots)

    def write(self, slots: torch.Tensor, blocks: np.ndarray | torch.Tensor, skip: int) -> None:
        """Write the rows of consecutive blocks, from token ``skip`` on, to ``slots`` (n,), int64.

        ``blocks``: uint8 (blocks, block bytes).
        """
        host = (
            torch.from_numpy(np.require(blocks, requirements=["C", "W"])) if isinstance(blocks, np.ndarray) else blocks
        )
        block_tokens = host.shape[1] // sum(self._unit_bytes) * self._unit_slots
        data = host if self._stream is None else self._upload(host, slots.device)
        with self._in_forward_order(slots):
            self._copier().write(slots, data, block_tokens, skip)
        if self._stream is not None:
            # Later work on the scheduler's stream must see these slots written.
            torch.cuda.current_stream().wait_stream(self._stream)

    def _upload(self, host: torch.Tensor, device: torch.device) -> torch.Tensor:
        """The copy runs beside the forward pass that is under way. Later passes wait for it."""
        with torch.cuda.stream(self._to_device):
            data = host.pin_memory().to(device, non_blocking=True)
        self._stream.wait_stream(self._to_device)
        data.record_stream(self._stream)
        return data

    def host_blocks(self, count: int, block_tokens: int) -> torch.Tensor:
        """Memory for blocks that `write` need not pin again. Any thread may call this."""
        if self._stream is not None:
            torch.cuda.set_device(self._stream.device)
        shape = count, self.bytes_of(block_tokens)
        return torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=self._stream is not None)

    def _copier(self) -> CopyKernel | _ByBuffer:
        if self.kernel is not None and contract.holds("kv-copy-kernel"):
            return self.kernel
        return self._by_buffer

    @property
    def has_distance(self) -> bool:
        return any(self._dtypes)

    def distance(self, one: np.ndarray, other: np.ndarray) -> float:
        """The distance of two blocks (uint8), relative to the norm of the first. NaN if any value is NaN.

        Only the buffers with plain values of the target model count.
        """
        sizes = [size * len(one) // sum(self._unit_bytes) for size in self._unit_bytes]

        def values(block: np.ndarray) -> torch.Tensor:
            buffers = zip(torch.from_numpy(block).split(sizes), self._dtypes, strict=True)
            return torch.cat([data.clone().view(dtype).float() for data, dtype in buffers if dtype])

        first, second = values(one), values(other)
        norm = torch.linalg.vector_norm(first)
        return float(torch.linalg.vector_norm(first - second) / norm.clamp_min(1e-30))

    def _in_forward_order(self, slots: torch.Tensor) -> AbstractContextManager[Any]:
        # Use the stream of the forward passes. A pass may still be writing a slot for a request that has finished, and
        # must complete first; and the next pass must not overwrite rows that are being read.
        if self._stream is None:
            return nullcontext()
        self._stream.wait_stream(torch.cuda.current_stream())
        # ``slots`` belongs to the scheduler's stream, which could reuse its memory before this stream has read it.
        slots.record_stream(self._stream)
        return torch.cuda.stream(self._stream)
