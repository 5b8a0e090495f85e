"""Copies rows of all layers of a KV pool in one launch, with the kernel that SGLang's HiCache uses.

The kernel takes a table of addresses on each side, and copies row ``source[i]`` of each source buffer to row
``target[i]`` of the matching target buffer. SGLang names it after MLA, but it copies any bytes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import groupby

import numpy as np
import torch

#: The kernel copies words of this size.
WORD_BYTES = 8
#: thread blocks; the kernel's default of 2 is meant for the speed of PCIe, and an H200 gains nothing from more
BLOCK_QUOTA = 256
#: A single warp copies a row of all buffers. So larger rows, such as pages and states, are given to it in pieces.
MAX_PIECE_BYTES = 4096


def load() -> Callable[..., None] | None:
    """None if this installation has no such kernel."""
    if not (torch.version.cuda or torch.version.hip):
        return None
    try:
        from sgl_kernel.kvcacheio import transfer_kv_all_layer_mla
    except ImportError:
        return None
    return transfer_kv_all_layer_mla


def to_device(numbers: np.ndarray, device: torch.device) -> torch.Tensor:
    """Does not wait for the device, as a copy from pageable memory would."""
    host = torch.from_numpy(numbers)
    return host if device.type == "cpu" else host.pin_memory().to(device, non_blocking=True)


def rows_of(slots: torch.Tensor, row_slots: int) -> torch.Tensor:
    """The rows that hold ``slots``, which are whole rows."""
    return slots if row_slots == 1 else slots[::row_slots] // row_slots


class _Run:
    """Consecutive buffers with rows of one shape, which one launch copies."""

    def __init__(self, buffers: Sequence[torch.Tensor], row_bytes: int, stride_bytes: int, row_slots: int) -> None:
        self.addresses = np.array([buffer.data_ptr() for buffer in buffers], np.int64)
        self._row_bytes, self._stride_bytes, self._row_slots = row_bytes, stride_bytes, row_slots
        common = math.gcd(row_bytes, stride_bytes)
        self.piece_bytes = next(size for size in range(MAX_PIECE_BYTES, 0, -WORD_BYTES) if common % size == 0)

    def buffer_bytes(self, tokens: int) -> int:
        return tokens // self._row_slots * self._row_bytes

    def pieces_of(self, slots: torch.Tensor) -> torch.Tensor:
        """Where the pieces of ``slots`` are in each buffer."""
        rows = rows_of(slots, self._row_slots)
        if self.piece_bytes == self._stride_bytes:
            return rows
        in_row = torch.arange(self._row_bytes // self.piece_bytes, device=slots.device)
        return (rows[:, None] * (self._stride_bytes // self.piece_bytes) + in_row).view(-1)

    def tables(self, staged: torch.Tensor, tokens: int, pieces: np.ndarray) -> list[torch.Tensor]:
        """The addresses in the pool and in ``staged``, which has ``tokens`` tokens of each buffer; and ``pieces``."""
        parts = self.addresses, staged.data_ptr() + np.arange(len(self.addresses)) * self.buffer_bytes(tokens), pieces
        *addresses, on_device = to_device(np.concatenate(parts), staged.device).split([*map(len, parts)])
        return [*(each.view(torch.uint64) for each in addresses), on_device]


def _row_and_stride_bytes(buffer: torch.Tensor) -> tuple[int, int]:
    return buffer[0].nbytes, buffer.stride(0) * buffer.element_size()


class CopyKernel:
    def __init__(
        self, kernel: Callable[..., None], buffers: Sequence[torch.Tensor], row_slots: Sequence[int] | None = None
    ) -> None:
        """``row_slots``: `Part.row_slots` of each buffer; 1 by default."""
        self._kernel = kernel
        pairs = zip(buffers, row_slots or [1] * len(buffers), strict=True)
        runs = groupby(pairs, lambda pair: (*_row_and_stride_bytes(pair[0]), pair[1]))
        self._runs = [_Run([buffer for buffer, _ in run], *shape) for shape, run in runs]

    @staticmethod
    def fits(buffers: Sequence[torch.Tensor]) -> bool:
        sizes = [size for buffer in buffers for size in (buffer.data_ptr(), *_row_and_stride_bytes(buffer))]
        return not any(size % WORD_BYTES for size in sizes) and all(buffer[0].is_contiguous() for buffer in buffers)

    def read(self, slots: torch.Tensor, rows: torch.Tensor) -> None:
        """Copy the rows of ``slots`` into ``rows``, buffer after buffer."""
        at = 0
        for run in self._runs:
            size = run.buffer_bytes(len(slots))
            pool, staged, pieces = run.tables(rows[at:], len(slots), np.arange(size // run.piece_bytes))
            self._kernel(pool, staged, run.pieces_of(slots), pieces, run.piece_bytes, len(pool), BLOCK_QUOTA)
            at += size * len(pool)

    def write(self, slots: torch.Tensor, blocks: torch.Tensor, block_tokens: int, skip: int) -> None:
        """See `PoolRows.write`. ``blocks`` is on the device."""
        column = 0
        for run in self._runs:
            width = run.buffer_bytes(block_tokens) * len(run.addresses)
            # The kernel counts in pieces, and a whole block need not be a multiple of this run's.
            own = blocks[:, column : column + width].contiguous()
            first, end, per_block = (
                run.buffer_bytes(tokens) // run.piece_bytes for tokens in (skip, skip + len(slots), block_tokens)
            )
            block, piece = np.divmod(np.arange(first, end), per_block)
            pool, staged, pieces = run.tables(own, block_tokens, block * (width // run.piece_bytes) + piece)
            self._kernel(staged, pool, pieces, run.pieces_of(slots), run.piece_bytes, len(pool), BLOCK_QUOTA)
            column += width
