"""The shadow store of a rank: blocks of KV of other groups' requests, in host memory, found by key.

Filled by the server's thread (`kv.replication.server`), read by the scheduler's. What is pinned is neither evicted nor
moved, so its bytes are read without the lock.
"""

from __future__ import annotations

import mmap
import os
import threading
from array import array
from collections.abc import Sequence

import numpy as np

from sglang_kevlar.kv.replication.index import Block, Origin, StoreIndex
from sglang_kevlar.kv.replication.protocol import ParcelMessage
from sglang_kevlar.kv.transport import TransportError, checksum, digest


def take_large_pages(size: int) -> mmap.mmap | None:
    """So many bytes for this process alone, in pages of 2 MiB. Linux gives each page when it is first written to.

    On virtual machines, the first write to pages of 4 KiB takes eight times as long. None if the kernel has no large
    pages, or does not promise memory that it may not have.
    """
    try:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory.madvise(mmap.MADV_DONTFORK)  # with a child, each write here would copy a page
    except OSError:
        return None
    return memory


class DamagedBlockError(TransportError):
    """The bytes of a block do not have the checksum or digest that they were sent with."""


class ShadowStore:
    def __init__(self, capacity: int, block_bytes: int, shared: bool = False) -> None:
        """``capacity`` in blocks. The memory is only taken as it is first written to.

        ``shared``: other ranks of this host map it into theirs.
        """
        self._index = StoreIndex(capacity)
        #: for those ranks, or -1. The memory has no name, so nothing can be left behind.
        self.descriptor = -1
        memory = None if shared else take_large_pages(capacity * block_bytes)
        if memory is None:
            self.descriptor = os.memfd_create("kevlar-shadow")
            os.ftruncate(self.descriptor, capacity * block_bytes)
            memory = mmap.mmap(self.descriptor, 0)
        #: uint8 (blocks, block bytes)
        self.memory = np.frombuffer(memory, np.uint8).reshape(capacity, block_bytes)
        self._lock = threading.Lock()
        #: evicted or damaged, for the sources to know
        self._dropped: list[bytes] = []
        #: how often everything was forgotten
        self.clears = 0

    def close(self) -> None:
        """Nobody uses it any more."""
        if self.descriptor != -1:
            os.close(self.descriptor)

    @property
    def evicted(self) -> int:
        return self._index.evicted

    def __len__(self) -> int:
        return len(self._index)

    def __contains__(self, key: bytes) -> bool:
        # Without the lock: one dictionary lookup, which is atomic, and only a hint by the time it is used.
        return key in self._index

    def put(self, parcel: ParcelMessage, data: np.ndarray, request: bytes | None) -> list[bytes]:
        """Keep the blocks of ``parcel``, whose KV is ``data``: uint8 (blocks, block bytes).

        ``request``: the running one that they are for. Returns the keys of those that there was no room for, or no
        block before. Raises DamagedBlockError; what came before it is kept.
        """
        width = len(parcel.tokens) // len(parcel.keys)
        parent = parcel.parent
        for position, (key, sum_sent) in enumerate(zip(parcel.keys, parcel.checksums, strict=True)):
            with self._lock:
                if key not in self._index:
                    tokens = parcel.tokens[position * width : (position + 1) * width]
                    slot, evicted = self._index.add(key, parent, sum_sent, tokens, parcel.origin, request is not None)
                    self._dropped += evicted
                    if slot is None:
                        # The source believes the block before to be here.
                        lost = [parent] if parent is not None and parent not in self._index else []
                        return [*lost, *parcel.keys[position:]]
                    self.memory[slot] = data[position]
                    # After copying: what the source does to the window later changes nothing.
                    block = self.memory[slot].data
                    if checksum(block) != sum_sent or (parcel.digests and digest(block) != parcel.digests[position]):
                        self._index.remove(key)
                        raise DamagedBlockError(f"a block of parcel {parcel.sequence} has another checksum or digest")
                if request is not None:
                    self._index.extend_live(request, key)
            parent = key
        return []

    def newest(self, count: int) -> list[bytes]:
        """Keys of at most ``count`` blocks, those that came last."""
        with self._lock:
            return self._index.newest(count)

    def running(self) -> list[tuple[bytes, bytes, int]]:
        """The sources' running requests, each with its last block and how many it has, the longest first."""
        with self._lock:
            return self._index.running()

    def sequence(self, key: bytes) -> tuple[list[bytes], array[int], Origin] | None:
        """Keys and tokens of all blocks up to ``key``; None when it is not held any more."""
        with self._lock:
            if key not in self._index:
                return None
            keys = self._index.path(key)
            blocks = [self._index.get(each) for each in keys]
        return keys, array("q", b"".join(block.tokens for block in blocks)), blocks[-1].origin

    def take_dropped(self) -> list[bytes]:
        """Keys that were held and are not any more, since this was last asked; less what was forgotten by `clear`."""
        with self._lock:
            dropped, self._dropped = self._dropped, []
        return dropped

    def end(self, request: bytes) -> None:
        with self._lock:
            self._index.end_live(request)

    def end_all(self, source: bytes) -> None:
        """No request runs any more whose id begins with ``source``."""
        with self._lock:
            self._index.end_all_live(source)

    def clear(self) -> None:
        with self._lock:
            self._index.clear()
            self.clears += 1

    def count(self, keys: Sequence[bytes]) -> int:
        """How many of ``keys``, which follow each other, are held."""
        with self._lock:
            return self._index.longest(keys)

    def pin(self, keys: Sequence[bytes]) -> list[int]:
        """Where in the memory as many of ``keys``, which follow each other, lie as are held intact.

        They stay there until `unpin`.
        """
        with self._lock:
            keys = keys[: self._index.longest(keys)]
            self._index.pin(keys)
            blocks = [self._index.get(key) for key in keys]
        intact = self._intact(blocks)
        if intact < len(keys):
            with self._lock:
                self._index.unpin(keys[intact:])
                self._dropped += self._index.remove(keys[intact])
        return [block.slot for block in blocks[:intact]]

    def unpin(self, keys: Sequence[bytes]) -> None:
        with self._lock:
            self._index.unpin(keys)

    def _intact(self, blocks: Sequence[Block]) -> int:
        """How many of them, from the first on, have the bytes that they came with."""
        intact = (checksum(self.memory[block.slot].data) == block.checksum for block in blocks)
        return next((i for i, good in enumerate(intact) if not good), len(blocks))
