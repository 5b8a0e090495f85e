"""Reads and writes the slots of a rank's KV pool as rows of bytes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch

from sglang_kevlar.kv.replication import copy_kernel
from sglang_kevlar.kv.replication.blocks import by_width
from sglang_kevlar.kv.replication.copy_kernel import CopyKernel
from sglang_kevlar.kv.replication.description import Description
from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)


class Staged:
    """KV rows in host memory, or in transit to it, ordered by buffer of the pool."""

    def __init__(self, rows: torch.Tensor, row_bytes: Sequence[int], arrived: Any = None) -> None:
        """``rows`` is flat uint8, ``row_bytes`` the bytes per token of each buffer, and ``arrived`` a CUDA event."""
        self._rows = rows
        self._row_bytes = row_bytes
        self._arrived = arrived

    def read(self, first: int, tokens: int) -> list[np.ndarray]:
        """Implements `blocks.Rows`. Blocks until the device-to-host copy has completed."""
        if self._arrived is not None:
            # A new thread defaults to device 0, where CUDA would create a context just for this wait.
            torch.cuda.set_device(self._arrived.device)
            self._arrived.synchronize()
            self._arrived = None
        return [run[:, first : first + tokens] for run in by_width(self._rows.numpy(), self._row_bytes)]


class _ByBuffer:
    """Does what `CopyKernel` does, with operations of torch on each buffer."""

    def __init__(self, buffers: Sequence[torch.Tensor], row_bytes: Sequence[int]) -> None:
        self._buffers, self._row_bytes = buffers, row_bytes

    def read(self, slots: torch.Tensor, rows: torch.Tensor) -> None:
        tokens = len(slots)
        for buffer, part in zip(self._buffers, rows.split([tokens * row for row in self._row_bytes]), strict=True):
            torch.index_select(buffer, 0, slots, out=part.view(buffer.dtype).view(tokens, *buffer.shape[1:]))

    def write(self, slots: torch.Tensor, blocks: torch.Tensor, skip: int) -> None:
        block_tokens, column = blocks.shape[1] // sum(self._row_bytes), 0
        for buffer, row in zip(self._buffers, self._row_bytes, strict=True):
            part = blocks[:, column : column + block_tokens * row].reshape(-1, row)[skip:]
            buffer.index_copy_(0, slots, part.view(buffer.dtype).view(len(part), *buffer.shape[1:]))
            column += block_tokens * row


class PoolRows:
    """Byte-level access to parts of a pool that have the same slots."""

    def __init__(self, description: Description, stream: Any = None) -> None:
        """``stream``: the CUDA stream that forward passes run in; None on a CPU."""
        #: whether all tensor-parallel ranks have the same KV
        self.replicated = description.is_shared
        self.buffers = description.buffers
        kernel = None if stream is None else copy_kernel.load()
        #: None if each buffer is copied by itself
        self.kernel = CopyKernel(kernel, self.buffers) if kernel and CopyKernel.fits(self.buffers) else None
        self._stream = stream
        self._to_host = None if stream is None else torch.cuda.Stream(stream.device)
        self.capacity_tokens = description.capacity_tokens
        self._dtype = description.dtype
        self.dtype = str(description.dtype).removeprefix("torch.")
        self.row_bytes = [buffer[0].numel() * buffer.element_size() for buffer in self.buffers]

    @property
    def token_bytes(self) -> int:
        return sum(self.row_bytes)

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
            rows = torch.empty(len(slots) * self.token_bytes, dtype=torch.uint8, device=slots.device)
            self._copier().read(slots, rows)
        if self._to_host is None:
            return Staged(rows, self.row_bytes)
        # The next pass has to wait until the rows are read, but not until they are on the host.
        self._to_host.wait_stream(self._stream)
        rows.record_stream(self._to_host)
        with torch.cuda.stream(self._to_host):
            host = torch.empty(len(rows), dtype=torch.uint8, pin_memory=True)
            host.copy_(rows, non_blocking=True)
            arrived = torch.cuda.Event(blocking=True)  # the waiting thread sleeps instead of spinning
            arrived.record()
        return Staged(host, self.row_bytes, arrived)

    def write(self, slots: torch.Tensor, blocks: np.ndarray | torch.Tensor, skip: int) -> None:
        """Write the rows of consecutive blocks, less their first ``skip`` tokens, to ``slots`` (n,), int64.

        ``blocks``: uint8 (blocks, block bytes).
        """
        host = (
            torch.from_numpy(np.require(blocks, requirements=["C", "W"])) if isinstance(blocks, np.ndarray) else blocks
        )
        with self._in_forward_order(slots):
            data = host if self._stream is None else host.pin_memory().to(slots.device, non_blocking=True)
            self._copier().write(slots, data, skip)
        if self._stream is not None:
            # Later work on the scheduler's stream must see these slots written.
            torch.cuda.current_stream().wait_stream(self._stream)

    def host_blocks(self, count: int, block_tokens: int) -> torch.Tensor:
        """Memory for blocks that `write` need not pin again. Any thread may call this."""
        if self._stream is not None:
            torch.cuda.set_device(self._stream.device)
        shape = count, block_tokens * self.token_bytes
        return torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=self._stream is not None)

    def _copier(self) -> CopyKernel | _ByBuffer:
        if self.kernel is not None and contract.holds("kv-copy-kernel"):
            return self.kernel
        return _ByBuffer(self.buffers, self.row_bytes)

    def distance(self, one: np.ndarray, other: np.ndarray) -> float:
        """The distance of two blocks (uint8), relative to the norm of the first. NaN if any value is NaN."""
        first, second = (torch.from_numpy(block).view(self._dtype).float() for block in (one, other))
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
