"""How a block lies in a store and on its way there.

A block is its tokens' rows of the first buffer of the pool, one behind the other, then those of the second, and so on.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Protocol

import numpy as np


class Rows(Protocol):
    """KV that is to be sent, or on its way to memory where it can be read."""

    def read(self, first: int, tokens: int) -> Sequence[np.ndarray] | None:
        """The rows of so many tokens, as `by_width` has them.

        None if the KV is no longer there. Not to be called on the scheduler's thread.
        """


def by_width(memory: np.ndarray, row_bytes: Sequence[int]) -> list[np.ndarray]:
    """``memory`` as uint8 (buffers, tokens, row bytes), for each run of buffers whose rows are of one size.

    ``row_bytes``: of a token, by buffer. A model has dozens of buffers, and to copy each by itself takes twice as long.
    """
    tokens = len(memory) // sum(row_bytes)
    runs, at = [], 0
    for size, run in groupby(row_bytes):
        buffers = len(list(run))
        end = at + buffers * tokens * size
        runs.append(memory[at:end].reshape(buffers, tokens, size))
        at = end
    return runs


def pack(rows: Sequence[np.ndarray], block_tokens: int, out: np.ndarray) -> None:
    """Lay ``rows`` (`Rows.read`) out as blocks. ``out``: uint8 (blocks, block bytes)."""
    column = 0
    for run in rows:
        buffers, _, row = run.shape
        width = buffers * block_tokens * row
        tokens = run.reshape(buffers, len(out), block_tokens, row)
        out[:, column : column + width].reshape(len(out), buffers, block_tokens, row)[...] = tokens.swapaxes(0, 1)
        column += width
