"""Finds the replicated blocks that all ranks of a group have in their shadow stores.

Where all tensor-parallel ranks have the same KV (MLA), one rank owns the store and the others map its memory.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from sglang_kevlar.kv.transport import checksums
from sglang_kevlar.runtime.processes import linux

if TYPE_CHECKING:
    from sglang_kevlar.kv.replication.store import Store
    from sglang_kevlar.worker.collectives import Least

#: the neutral element of the all-reduce (minimum)
_NO_VALUE = np.iinfo(np.int64).max
#: So much is copied and then verified, while the copy is in the CPU's cache; at least one block.
VERIFY_BYTES = 512 << 10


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
    #: the file that the slots index; empty if the store has none, and is in this process
    path: str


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
            slots, path = self._locate(own, len(keys))
            self._memory = self._map(path) if slots else None
            slots = [] if self._memory is None else slots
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
        slots, path = self._locate(own, len(keys))
        return Reserved(keys[: len(own)], slots, sums, path)

    def copy(self, reserved: Reserved, first: int, out: np.ndarray) -> int:
        """Fill ``out`` with the blocks from ``first`` on. Returns how many leading ones are intact."""
        # With one mapping for all copies, the scheduler's thread would have to unmap a whole pool's pages at the end.
        if (memory := self._map(reserved.path)) is None:
            return 0
        slots, sums = reserved.slots[first : first + len(out)], reserved.checksums[first : first + len(out)]
        # Only the owner of a store verifies. Other ranks copy in one call, because each call has to get the GIL back.
        step = max(1, VERIFY_BYTES // self._block_bytes) if sums else len(out)
        for at in range(0, len(slots), step):
            own = slots[at : at + step]
            copied = memory.take(own, 0, out[at : at + len(own)], "clip")  # the default mode would copy twice
            if sums and (found := checksums(copied)) != sums[at : at + len(own)]:
                return next(number for number, each in enumerate(found, at) if each != sums[number])
        return len(slots)

    def release(self, reserved: Reserved, intact: int) -> int:
        """A collective call, after all copies. Returns how many leading blocks every rank has intact."""
        common = int(self._least(np.array([intact]))[0])
        if self._store is not None:
            self._store.unpin(reserved.pinned)
            if intact < len(reserved.slots):
                self._store.remove_damaged(reserved.pinned[intact])
        return common

    def _locate(self, own: list[int], max_blocks: int) -> tuple[list[int], str]:
        """The slots that this rank reads, and their file. A collective call if the ranks share a store."""
        slots, process, descriptor = own, os.getpid(), self._store.descriptor if self._store is not None and own else -1
        if self._shared:
            local = np.full((self._stages, 3 + max_blocks), _NO_VALUE)
            if self._store is not None:
                local[self._stage, : 3 + len(own)] = [len(own), process, descriptor, *own]
            reduced = self._least(local)
            _, process, descriptor, *slots = reduced[self._stage].tolist()
            slots = slots[: reduced[:, 0].min()]
        return slots, f"/proc/{process}/fd/{descriptor}" if descriptor >= 0 else ""

    def _map(self, path: str) -> np.ndarray | None:
        """None if the store's owner has just crashed. The next collective says so, and no feature takes the blame."""
        try:
            with open(path, "rb", buffering=0) as file:
                mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        except (FileNotFoundError, PermissionError):  # also without a path
            return None if self._store is None else self._store.memory
        linux.advise(mapped, "MADV_SEQUENTIAL")  # the kernel then does not mark each page as used when it is unmapped
        return np.frombuffer(mapped, np.uint8).reshape(-1, self._block_bytes)
