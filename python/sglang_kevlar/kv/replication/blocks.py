"""The byte layout of a KV block, in a shadow store and in transit.

A block is its tokens' rows from the pool's first buffer, followed by those from the second buffer, and so on. A
row belongs to one token or to one page.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Protocol

import numpy as np


class Rows(Protocol):
    """KV that is queued for sending. It may still be in transit to host memory."""

    def read(self, first: int, tokens: int) -> Sequence[np.ndarray]:
        """The rows of ``tokens`` tokens from index ``first`` on, in the format of `by_width`.

        Must not be called on the scheduler thread.
        """


def by_width(memory: np.ndarray, row_bytes: Sequence[int]) -> list[np.ndarray]:
    """View ``memory`` as uint8 (buffers, rows, row bytes), once for each run of buffers with equal row size.

    ``row_bytes`` has the bytes per token, or per page, of each buffer. A model has dozens of buffers, and copying each
    one separately takes twice as long.
    """
    rows = len(memory) // sum(row_bytes)
    runs, at = [], 0
    for size, run in groupby(row_bytes):
        buffers = len(list(run))
        end = at + buffers * rows * size
        runs.append(memory[at:end].reshape(buffers, rows, size))
        at = end
    return runs


def pack(rows: Sequence[np.ndarray], block_tokens: int, out: np.ndarray) -> None:
    """Lay ``rows`` (`Rows.read`) out as blocks. ``out``: uint8 (blocks, block bytes)."""
    column = 0
    for run in rows:
        blocks = run.reshape(len(run), len(out), -1).swapaxes(0, 1)
        width = blocks[0].size
        out[:, column : column + width].reshape(blocks.shape)[...] = blocks
        column += width
