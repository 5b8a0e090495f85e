"""Finds the replicated blocks that all ranks of a group have in their shadow stores.

Where all tensor-parallel ranks have the same KV (MLA), one rank owns the store and the others map its memory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from sglang_kevlar.kv.replication.store import Store
    from sglang_kevlar.worker.collectives import Least

#: the neutral element of the all-reduce (minimum)
_NO_VALUE = np.iinfo(np.int64).max


def check() -> None:
    """Raises ValueError if a process cannot open the descriptors of its user's other processes to share a store."""
    try:
        os.listdir(f"/proc/{os.getppid()}/fd")
    except OSError as error:
        raise ValueError(f"ranks cannot share memory here: {error}") from error


class Reserved(NamedTuple):
    #: the keys that this rank has pinned; none unless it owns the store
    pinned: Sequence[bytes]
    slots: list[int]
    #: of the pinned blocks
    checksums: list[int]
    #: what the slots index; None if there are none
    memory: np.ndarray | None


class CommonBlocks:
    """One per rank. `held` is a collective call: all ranks make it in the same step."""

    def __init__(
        self, store: Store | None, block_bytes: int, shared: bool, stage: int, stages: int, least: Least
    ) -> None:
        """With ``shared``, the first rank of each pipeline ``stage`` owns the store, and ``store`` is None on others.

        ``least`` is an all-reduce (minimum) over all ranks.
        """
        self._store = store
        self._block_bytes = block_bytes
        self._shared = shared
        self._stage, self._stages = stage, stages
        self._least = least
        #: None outside `held`: a mapping would keep the memory of a store that was killed
        self._memory: np.ndarray | None = None

    @contextmanager
    def held(self, keys: Sequence[bytes]) -> Iterator[list[int]]:
        """Pin the longest prefix of ``keys`` that is intact in every store, and yield its slots."""
        own = [] if self._store is None else self._store.pin(keys)
        try:
            slots, self._memory = self._locate(own, len(keys))
            if self._shared:
                yield slots
                self._least(np.zeros(1, np.int64))  # barrier: all ranks have finished reading
            else:
                yield slots[: int(self._least(np.array([len(slots)]))[0])]
        finally:
            self._memory = None
            if self._store is not None:
                self._store.unpin(keys[: len(own)])

    def first_held(self, keys: Sequence[bytes | None]) -> int | None:
        """A collective call. The index of the first key that all stores hold, and for which no rank passes None."""
        own = [key is not None and (self._store is None or key in self._store) for key in keys]
        common = np.flatnonzero(self._least(np.array(own, np.int64)))
        return int(common[0]) if len(common) else None

    def read(self, slots: Sequence[int]) -> np.ndarray:
        """A copy of blocks: uint8 (blocks, block bytes)."""
        return np.empty((0, self._block_bytes), np.uint8) if self._memory is None else np.asarray(self._memory[slots])

    # -- `held` and `read` in three parts, of which the slow one runs in other threads

    def reserve(self, keys: Sequence[bytes]) -> Reserved:
        """A collective call. The blocks stay pinned until `release`."""
        own, sums = ([], []) if self._store is None else self._store.pin_unverified(keys)
        slots, memory = self._locate(own, len(keys))
        return Reserved(keys[: len(own)], slots, sums, memory)

    def copy(self, reserved: Reserved, first: int, out: np.ndarray) -> int:
        """Fill ``out`` with the blocks from ``first`` on. Returns how many leading ones are intact."""
        assert reserved.memory is not None
        part = slice(first, first + len(out))
        reserved.memory.take(reserved.slots[part], 0, out, "clip")  # the default mode would copy twice
        if self._store is None:
            return len(out)
        slots = reserved.slots[part]
        return self._store.count_intact(slots, reserved.checksums[first : first + len(slots)])

    def release(self, reserved: Reserved, intact: int) -> int:
        """A collective call, after all copies. Returns how many leading blocks every rank has intact."""
        common = int(self._least(np.array([intact]))[0])
        if self._store is not None:
            self._store.unpin(reserved.pinned)
            if intact < len(reserved.slots):
                self._store.remove_damaged(reserved.pinned[intact])
        return common

    def _locate(self, own: list[int], max_blocks: int) -> tuple[list[int], np.ndarray | None]:
        """The slots that this rank reads, and their memory. A collective call if the ranks share a store."""
        memory = self._store.memory if self._store is not None and own else None
        if not self._shared:
            return own, memory
        local = np.full((self._stages, 3 + max_blocks), _NO_VALUE)
        if self._store is not None:
            local[self._stage, : 3 + len(own)] = [len(own), os.getpid(), self._store.descriptor if own else -1, *own]
        reduced = self._least(local)
        _, process, descriptor, *slots = reduced[self._stage].tolist()
        if (count := int(reduced[:, 0].min())) and memory is None:
            try:
                memory = np.memmap(f"/proc/{process}/fd/{descriptor}", np.uint8, "r").reshape(-1, self._block_bytes)
            except (FileNotFoundError, PermissionError):
                # The owner has just crashed. The next collective says so, and no feature takes the blame.
                return [], None
        return slots[:count], memory
