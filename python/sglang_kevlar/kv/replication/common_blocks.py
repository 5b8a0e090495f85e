"""Which blocks of a shadow all ranks of a group have, each in its own store.

Where all tensor-parallel ranks have the same KV, one of them keeps the shadow for all. The others read it in the memory
of that rank.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from sglang_kevlar.kv.persistent.allocation import Least
    from sglang_kevlar.kv.replication.store import ShadowStore

#: greater than what any rank says
_MOST = np.iinfo(np.int64).max


def check() -> None:
    """Raises ValueError where a process may not open the files of others of its user: no store can be shared then."""
    try:
        os.listdir(f"/proc/{os.getppid()}/fd")
    except OSError as error:
        raise ValueError(f"ranks cannot share memory here: {error}") from error


class CommonBlocks:
    """Each rank has one, and calls `held` in the same step as all others."""

    def __init__(
        self, store: ShadowStore | None, block_bytes: int, shared: bool, stage: int, stages: int, least: Least
    ) -> None:
        """``store``: None if the first rank of this pipeline ``stage`` keeps it, which ``shared`` says.

        ``least``: the least of each number, over all ranks.
        """
        self._store = store
        self._block_bytes = block_bytes
        self._shared = shared
        self._stage, self._stages = stage, stages
        self._least = least
        self._memory = None if store is None else store.memory

    @contextmanager
    def held(self, keys: Sequence[bytes]) -> Iterator[list[int]]:
        """Where as many of these blocks lie as every store has intact. They stay there meanwhile."""
        own = [] if self._store is None else self._store.pin(keys)
        try:
            if self._shared:
                yield self._told(own, len(keys))
                self._least(np.zeros(1, np.int64))  # the others have read, too
            else:
                yield own[: int(self._least(np.array([len(own)]))[0])]
        finally:
            if self._store is not None:
                self._store.unpin(keys[: len(own)])

    def read(self, slots: Sequence[int]) -> np.ndarray:
        """A copy of blocks: uint8 (blocks, block bytes)."""
        assert self._memory is not None
        return np.asarray(self._memory[slots])

    def _told(self, own: list[int], most: int) -> list[int]:
        """Each stage's keeper says how many blocks it has, and where."""
        said = np.full((self._stages, 3 + most), _MOST)
        if self._store is not None:
            said[self._stage, : 3 + len(own)] = [len(own), os.getpid(), self._store.descriptor, *own]
        told = self._least(said)
        _, process, descriptor, *slots = told[self._stage].tolist()
        if self._memory is None:
            flat = np.memmap(f"/proc/{process}/fd/{descriptor}", dtype=np.uint8, mode="r")
            self._memory = flat.reshape(-1, self._block_bytes)
        return slots[: int(told[:, 0].min())]
