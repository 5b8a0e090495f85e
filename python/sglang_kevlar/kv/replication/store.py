"""A rank's shadow store: KV blocks replicated from other groups, in host memory, indexed by key.

In the store's process, one thread writes it (`kv.replication.server`), and another one answers the rank's calls. Pinned
blocks are neither evicted nor moved, so the rank reads their bytes directly.
"""

from __future__ import annotations

import abc
import itertools
import mmap
import os
import threading
from array import array
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from sglang_kevlar.kv.common.keys import CHECKPOINT_SUFFIX, Origin, tokens_before
from sglang_kevlar.kv.replication.host_memory import INDEX_BYTES, Allowance
from sglang_kevlar.kv.replication.index import StoreIndex
from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run
from sglang_kevlar.kv.transport import TransportError, checksum, checksums, digest
from sglang_kevlar.runtime.processes import linux

#: KV that is written with one hold of the lock, for which a lookup may have to wait; at least one block
WRITE_BYTES = 8 << 20
#: Threads write it in parts of this size. One thread fills new pages at about 1 GB/s, and a prefill produces 5 GB/s.
PART_BYTES = 2 << 20
#: likewise for the memory that is given back, in bytes and in blocks; after a flush every call waits for one such batch
RELEASE_BYTES, RELEASE_BLOCKS = 8 << 20, 512


class DamagedBlockError(TransportError):
    """The bytes of a block do not have the checksum or digest that they were sent with."""


class Pinned(NamedTuple):
    """Consecutive blocks that stay in their slots until they are unpinned."""

    slots: list[int]
    checksums: list[int]


class Store(abc.ABC):
    """What a rank does with its store. `ShadowStore` is the store itself, and `StoreClient` reaches its process."""

    #: uint8 (blocks, block bytes). A rank may use this and `descriptor` only while it has pinned a block.
    memory: np.ndarray
    #: the memfd of `memory`, which other ranks of this host can map; or -1
    descriptor: int

    @abc.abstractmethod
    def capacity(self, for_running: bool = False) -> int:
        """How many blocks of finished, or of running, requests the store can hold with the memory that it has now."""

    def __contains__(self, key: bytes) -> bool:
        return bool(self.held([key]))

    @abc.abstractmethod
    def held(self, keys: Sequence[bytes]) -> set[bytes]:
        """Those of ``keys`` that the store holds."""

    @abc.abstractmethod
    def count(self, keys: Sequence[bytes]) -> int:
        """The length of the longest prefix of ``keys`` that the store holds."""

    @abc.abstractmethod
    def checkpoints(self, keys: Sequence[bytes], block: int) -> list[int]:
        """The positions within the blocks ``keys`` whose checkpoints have begun to arrive, the last first."""

    @abc.abstractmethod
    def running(self) -> list[tuple[bytes, bytes, int]]:
        """The sources' running requests as (id, last block, block count), the longest first."""

    @abc.abstractmethod
    def sequence(self, key: bytes) -> tuple[list[bytes], array[int], Origin] | None:
        """Keys and tokens of all blocks up to ``key``; None when it is not held any more."""

    @abc.abstractmethod
    def put(self, parcel: ParcelMessage, data: np.ndarray, source: bytes = b"") -> list[bytes]:
        """Store the blocks of ``parcel``, whose KV is ``data``: uint8 (blocks, block bytes).

        ``source`` is put before the ids of running requests. Returns the keys that were not stored, for lack of
        capacity or of a parent block.
        """

    @abc.abstractmethod
    def clear(self) -> None: ...

    @abc.abstractmethod
    def pin_unverified(self, keys: Sequence[bytes]) -> Pinned:
        """Like `pin`, for a caller that verifies its copy of the blocks."""

    @abc.abstractmethod
    def unpin(self, keys: Sequence[bytes]) -> None: ...

    @abc.abstractmethod
    def remove_damaged(self, key: bytes) -> None: ...

    def pin(self, keys: Sequence[bytes]) -> list[int]:
        """Pin the longest intact prefix of ``keys`` until `unpin`, and return its slots."""
        slots, sums = self.pin_unverified(keys)
        if (intact := self.count_intact(slots, sums)) < len(slots):
            self.unpin(keys[intact : len(slots)])
            self.remove_damaged(keys[intact])
        return slots[:intact]

    def count_intact(self, slots: Sequence[int], sums: Sequence[int]) -> int:
        """The number of leading blocks that still have these checksums. All must be pinned."""
        intact = (checksum(self.memory[slot].data) == expected for slot, expected in zip(slots, sums, strict=True))
        return next((i for i, good in enumerate(intact) if not good), len(slots))


class ShadowStore(Store):
    def __init__(self, capacity: int, block_bytes: int, descriptor: int = -1) -> None:
        """``capacity`` is in blocks. ``descriptor``: a memfd of that size; without one, no other process can read."""
        self._index = StoreIndex(capacity)
        self.descriptor = descriptor
        memory = self._mapped = mmap.mmap(descriptor, capacity * block_bytes)
        # On virtual machines, the first write to small pages is slower. By default, Linux ignores this for a memfd.
        linux.advise(memory, "MADV_HUGEPAGE")
        self._can_release_pages = linux.can_release_pages()
        self.memory = np.frombuffer(memory, np.uint8).reshape(capacity, block_bytes)
        #: the same memory; a slice of this is cheaper to make than a row of the array
        self._bytes = memoryview(memory)
        self._lock = threading.Lock()
        self._writers = ThreadPoolExecutor(max(1, WRITE_BYTES // PART_BYTES), "kevlar-shadow-write")
        #: keys of evicted or damaged blocks, not yet reported to the sources
        self._dropped: list[bytes] = []
        #: damaged or flushed blocks that stay until no later block of their sequence is pinned
        self._invalid: set[bytes] = set()
        #: how often the store was cleared
        self.clears = 0

    @property
    def evicted(self) -> int:
        return self._index.evicted

    def __len__(self) -> int:
        return len(self._index)

    def capacity(self, for_running: bool = False) -> int:
        return self._index.running_limit if for_running else self._index.finished_limit

    def follow_allowance(self, allowance: Allowance) -> bool:
        """Limit the growth, and give back a part of what is free or too much. Returns whether more may be due."""
        index, block_bytes = self._index, self.memory.shape[1]
        finished, running = (size // (block_bytes + INDEX_BYTES) for size in allowance)
        batch = max(1, min(RELEASE_BLOCKS, RELEASE_BYTES // block_bytes))
        slots: list[int] = []
        with self._lock:
            if self._can_release_pages:
                for evicted in range(min(batch, len(index) - (index.allocated + finished))):
                    self._dropped += index.evict(live=evicted < -running)
                slots = index.release_slots(batch)
                self._release(sorted(slots))
            elif index.allocated and not len(index):
                self._release_all()
            index.finished_limit = min(index.capacity, index.allocated + max(0, finished))
            index.running_limit = min(index.capacity, index.allocated + max(0, running))
        return len(slots) == batch

    def _release(self, slots: Sequence[int]) -> None:
        """Give back the whole pages of these ascending slots."""
        block_bytes, page = self.memory.shape[1], mmap.PAGESIZE
        for _, consecutive in itertools.groupby(enumerate(slots), lambda each: each[1] - each[0]):
            run = [slot for _, slot in consecutive]
            begin, end = -(-run[0] * block_bytes // page) * page, (run[-1] + 1) * block_bytes // page * page
            if begin < end:
                linux.release_pages(self._mapped, begin, end - begin)

    def _release_all(self) -> None:
        """Give back the memory of an empty store, on a host that cannot free single pages."""
        self._index.release_slots(self._index.capacity)
        os.ftruncate(self.descriptor, 0)
        os.ftruncate(self.descriptor, self.memory.nbytes)

    def hand_over(self) -> None:
        """A new rank takes the store. Its predecessor reads nothing any more, and no source is connected."""
        with self._lock:
            self._index.unpin_all()
            self._index.evicted = 0
        self.unpin(())  # removes the invalid blocks that the pins have kept
        self.take_dropped()

    def held(self, keys: Sequence[bytes]) -> set[bytes]:
        # Without the lock: each dictionary lookup is atomic, and only a hint by the time it is used.
        return {key for key in keys if key in self._index}

    def put(self, parcel: ParcelMessage, data: np.ndarray, source: bytes = b"") -> list[bytes]:
        """Raises DamagedBlockError; blocks before the damaged one stay."""
        runs, parents = parcel.runs, parcel.parents()
        if len(runs) < len(parents):
            runs = [run for run in runs for _ in range(run.blocks)]
        refused: list[bytes] = []
        step = max(1, WRITE_BYTES // data.shape[1])
        for first in range(0, len(runs), step):
            with self._lock:
                new = self._add(parcel, range(first, min(len(runs), first + step)), runs, parents, source, refused)
                if new:
                    self._write(parcel, data, new)
        return refused

    def _add(
        self,
        parcel: ParcelMessage,
        positions: range,
        runs: Sequence[Run],
        parents: Sequence[bytes | None],
        source: bytes,
        refused: list[bytes],
    ) -> dict[int, int]:
        """Index some blocks of a parcel. Returns the positions of the new ones by slot, and extends ``refused``.

        ``runs`` and ``parents`` are those of each block of the parcel.
        """
        index, width, new = self._index, len(parcel.tokens) // len(parcel.keys), {}
        held = index.keys()
        for at in positions:
            key, parent, run = parcel.keys[at], parents[at], runs[at]
            if key not in held:
                tokens = parcel.tokens[at * width : (at + 1) * width]
                slot, evicted = index.add(
                    key, parent, parcel.checksums[at], tokens, run.origin, run.request is not None
                )
                self._dropped += evicted
                if slot is None:
                    # The source assumes that the parent of a run is here.
                    is_lost = parent is not None and parent == run.parent and parent not in index
                    refused += [parent, key] if parent is not None and is_lost else [key]
                    continue
                new[slot] = at  # replaces a block of this parcel that was evicted for it
            if run.request is not None:
                index.extend_live(source + run.request, key)
        return new

    def _write(self, parcel: ParcelMessage, data: np.ndarray, new: dict[int, int]) -> None:
        """Copy blocks into the slots that `_add` has returned, and verify them."""
        slots, positions = sorted(new, key=new.__getitem__), sorted(new.values())
        step = max(1, PART_BYTES // data.shape[1])
        parts = [(slots[at : at + step], positions[at : at + step]) for at in range(0, len(slots), step)]
        others = [self._writers.submit(self._write_part, parcel, data, *part) for part in parts[1:]]
        are_intact = self._write_part(parcel, data, *parts[0])
        for other in others:
            are_intact += other.result()
        if not all(are_intact):
            for unverified in reversed(positions[are_intact.index(False) :]):
                self._index.remove(parcel.keys[unverified])
            raise DamagedBlockError(f"a block of parcel {parcel.sequence} has a wrong checksum or digest")

    def _write_part(
        self, parcel: ParcelMessage, data: np.ndarray, slots: list[int], positions: list[int]
    ) -> list[bool]:
        """Copy in one call that releases the GIL. Returns whether each block is intact."""
        first, last = positions[0], positions[-1]
        self.memory[slots] = data[first : last + 1] if last - first + 1 == len(slots) else data[positions]
        # Verify the copy rather than the window, which the source could still modify.
        size = self.memory.shape[1]
        blocks = [self._bytes[slot * size : (slot + 1) * size] for slot in slots]
        return [
            found == parcel.checksums[at] and (not parcel.digests or digest(block) == parcel.digests[at])
            for at, block, found in zip(positions, blocks, checksums(blocks), strict=True)
        ]

    def newest(self, count: int) -> list[bytes]:
        """Keys of the ``count`` most recently added blocks, or of all if there are fewer."""
        with self._lock:
            return self._index.newest(count)

    def running(self) -> list[tuple[bytes, bytes, int]]:
        with self._lock:
            return [each for each in self._index.running() if not each[0].endswith(CHECKPOINT_SUFFIX)]

    def sequence(self, key: bytes) -> tuple[list[bytes], array[int], Origin] | None:
        with self._lock:
            if key not in self._index:
                return None
            keys = self._index.path(key)
            blocks = [self._index.get(each) for each in keys]
        return keys, array("q", b"".join(block.tokens for block in blocks)), blocks[-1].origin

    def take_dropped(self) -> list[bytes]:
        """Keys of the blocks dropped since the last call, not counting those removed by `clear`."""
        with self._lock:
            dropped, self._dropped = self._dropped, []
        return dropped

    def end(self, request: bytes, discard: bool = False) -> None:
        with self._lock:
            if discard:
                self._dropped += self._index.discard(request)
            else:
                self._index.end_live(request)

    def discard_up_from(self, leaf: bytes) -> None:
        with self._lock:
            self._dropped += self._index.discard_up_from(leaf)

    def end_all(self, source: bytes) -> None:
        """Mark all requests whose id starts with ``source`` as finished."""
        with self._lock:
            self._index.end_all_live(source)

    def end_resumed(self, source: bytes) -> int:
        """See `StoreIndex.end_resumed`."""
        with self._lock:
            return self._index.end_resumed(source)

    def clear(self) -> None:
        with self._lock:
            self._invalid = self._index.clear()
            self.clears += 1

    def count(self, keys: Sequence[bytes]) -> int:
        with self._lock:
            return self._index.longest(keys)

    def checkpoints(self, keys: Sequence[bytes], block: int) -> list[int]:
        with self._lock:
            roots = [(number, root) for number, key in enumerate(keys) for root in self._index.roots_like(key)]
        offsets = [(number, tokens_before(root, keys[number])) for number, root in roots]
        return sorted((number * block + offset for number, offset in offsets if 0 < offset <= block), reverse=True)

    def pin_unverified(self, keys: Sequence[bytes]) -> Pinned:
        with self._lock:
            keys = keys[: self._index.longest(keys)]
            self._index.pin(keys)
            blocks = [self._index.get(key) for key in keys]
        return Pinned([block.slot for block in blocks], [block.checksum for block in blocks])

    def remove_damaged(self, key: bytes) -> None:
        with self._lock:
            self._invalid.add(key)
        self.unpin(())

    def unpin(self, keys: Sequence[bytes]) -> None:
        with self._lock:
            self._index.unpin(keys)
            for key in [*self._invalid]:
                self._dropped += self._index.remove(key) if key in self._index else []
                if key not in self._index:
                    self._invalid.remove(key)
