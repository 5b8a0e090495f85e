"""The index of a shadow store: a radix tree of blocks with a fixed capacity.

Each block has a slot number, where the store puts its KV. A block outlives its children, so a lookup never finds a gap.
Eviction first takes leaves that no running request needs, least recently used first. After those, and only for a
running request, it takes blocks of other running requests: from the shortest context, because the longest cost most to
recompute. Pinned blocks are never evicted.
"""

from __future__ import annotations

import heapq
import itertools
from array import array
from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from sglang_kevlar.kv.common.keys import STEM_BYTES, Origin


class Block(msgspec.Struct, gc=False):
    slot: int
    #: key of the block before this one; None for the first block of a sequence
    parent: bytes | None
    depth: int
    checksum: int
    #: the block's tokens; like ``origin``, they are needed to insert the KV into a radix tree
    tokens: bytes
    origin: Origin
    children: int = 0
    #: number of running source requests that end with this block; its ancestors are held by their children
    live: int = 0
    pins: int = 0
    #: Logical time of the last use. A block is evicted after its children, and inherits their times then.
    used: int = 0
    #: whether the rank has read the block, and so has had it in its pool
    was_read: bool = False

    @property
    def idle(self) -> bool:
        return self.children == 0 and self.live == 0 and self.pins == 0


class _Cleared(NamedTuple):
    """The former contents of an index. Freeing millions of blocks at once would take longer than a rank waits."""

    blocks: dict[bytes, Block]
    idle: list[tuple[int, bytes]]
    roots: dict[bytes, set[bytes]]

    def take_slot(self) -> int:
        """Free one block, and its share of the other entries."""
        del self.idle[len(self.idle) - len(self.idle) // len(self.blocks) :]
        if self.roots:
            self.roots.popitem()
        return self.blocks.popitem()[1].slot


class StoreIndex:
    """Blocks by key, in ``capacity`` slots."""

    def __init__(self, capacity: int) -> None:
        assert capacity > 0
        self.capacity = capacity
        self._blocks: dict[bytes, Block] = {}
        #: slots without a block: those that still take memory, and those that take none
        self._free: list[int] = []
        self._unallocated = array("q", range(capacity - 1, -1, -1))
        #: How many slots may take memory when a block of a finished or of a running request is added.
        self.finished_limit = self.running_limit = capacity
        #: LRU heap of evictable blocks. Entries may be stale (`_is_current`).
        self._idle: list[tuple[int, bytes]] = []
        self._uses = 0
        #: the last block of each running request
        self._leaves: dict[bytes, bytes] = {}
        #: the keys of the blocks without a parent, by their stems
        self._roots: dict[bytes, set[bytes]] = {}
        self._pinned: set[bytes] = set()
        #: Each has at least one block. Their slots still take memory, and become free as they are needed.
        self._cleared: list[_Cleared] = []
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._blocks)

    def __contains__(self, key: bytes) -> bool:
        return key in self._blocks

    @property
    def allocated(self) -> int:
        """How many slots take memory."""
        return self.capacity - len(self._unallocated)

    def keys(self) -> Collection[bytes]:
        """A view that follows all changes until `clear`."""
        return self._blocks.keys()

    def get(self, key: bytes) -> Block:
        return self._blocks[key]

    def roots_like(self, key: bytes) -> Collection[bytes]:
        """The first keys of sequences that have the stem of ``key``."""
        return self._roots.get(key[:STEM_BYTES], ())

    def newest(self, count: int) -> list[bytes]:
        """Keys of the ``count`` blocks that were added last. Children come before their parents."""
        return list(itertools.islice(reversed(self._blocks), count))

    def add(
        self, key: bytes, parent: bytes | None, checksum: int, tokens: bytes, origin: Origin, live: bool
    ) -> tuple[int | None, list[bytes]]:
        """Allocate a slot for a new block. Returns the slot, and the keys of the blocks evicted for it.

        ``live``: a running request needs the block, and the caller passes it to `extend_live` next. The slot is None if
        the parent is missing or nothing is evictable.
        """
        assert key not in self._blocks
        parent_block = None
        if parent is not None:
            parent_block = self._blocks.get(parent)
            if parent_block is None:
                return None, []
            parent_block.children += 1  # already, so that the parent is not evicted for its own child
        if self._cleared:
            self._free_cleared(1)
        evicted = [] if self._free else self._make_free_slot(live)
        if not self._free:
            if parent_block is not None:
                parent_block.children -= 1
                self._mark_evictable(parent)
            return None, evicted
        if parent_block is None:
            self._roots.setdefault(key[:STEM_BYTES], set()).add(key)
        slot, depth = self._free.pop(), 0 if parent_block is None else parent_block.depth + 1
        self._uses += 1
        self._blocks[key] = Block(slot, parent, depth, checksum, tokens, origin, used=self._uses)
        if not live:
            self._mark_evictable(key)
        return slot, evicted

    def _make_free_slot(self, live: bool) -> list[bytes]:
        """Evict a block or allocate a slot, if either is allowed. Returns the evicted keys."""
        may_grow = self.allocated < (self.running_limit if live else self.finished_limit)
        evicted = [] if self.allocated < self.finished_limit else self.evict(live and not may_grow)
        if may_grow and not evicted:
            self._free.append(self._unallocated.pop())
        return evicted

    def _free_cleared(self, count: int) -> None:
        """Take the slots of cleared blocks until ``count`` slots are free."""
        while self._cleared and len(self._free) < count:
            self._free.append(self._cleared[-1].take_slot())
            if not self._cleared[-1].blocks:
                self._cleared.pop()

    def release_slots(self, count: int) -> list[int]:
        """Up to ``count`` free slots, whose memory the caller gives back."""
        self._free_cleared(count)
        slots = self._free[-count:]
        del self._free[-count:]
        self._unallocated.extend(slots)
        return slots

    def extend_live(self, request: bytes, leaf: bytes) -> None:
        """The context of a running ``request`` now ends with the block ``leaf``, which the store holds."""
        before, block = self._leaves.get(request), self._blocks[leaf]
        if before == leaf:
            return
        block.live += 1
        if before is not None and before == block.parent:
            self._blocks[before].live -= 1
        else:
            self.end_live(request)
        self._leaves[request] = leaf

    def end_live(self, request: bytes) -> None:
        if (leaf := self._leaves.pop(request, None)) is not None:
            self._blocks[leaf].live -= 1
            self._use([leaf])

    def discard(self, request: bytes) -> list[bytes]:
        """End a request, and remove those of its blocks that nothing else needs. Returns their keys."""
        leaf = self._leaves.get(request)
        self.end_live(request)
        return self.discard_up_from(leaf)

    def discard_up_from(self, key: bytes | None) -> list[bytes]:
        """Remove a block and its ancestors, as far as nothing else needs them. Returns their keys."""
        dropped = []
        while key is not None and (block := self._blocks.get(key)) is not None and block.idle:
            self._drop(key)
            dropped.append(key)
            key = block.parent
        return dropped

    def running(self) -> list[tuple[bytes, bytes, int]]:
        """For each running request its id, its last block and the number of its blocks; the longest comes first."""
        found = [(request, leaf, self._blocks[leaf].depth + 1) for request, leaf in self._leaves.items()]
        return sorted(found, key=lambda each: each[2], reverse=True)

    def path(self, key: bytes) -> list[bytes]:
        """Keys of the blocks from the first of the sequence to ``key``, which the store holds."""
        keys = []
        above: bytes | None = key
        while above is not None:
            keys.append(above)
            above = self._blocks[above].parent
        return keys[::-1]

    def end_all_live(self, source: bytes = b"") -> None:
        """Mark all requests whose id starts with ``source`` as finished."""
        for request in [request for request in self._leaves if request.startswith(source)]:
            self.end_live(request)

    def end_resumed(self, source: bytes) -> int:
        """Mark those requests of a lost source as finished whose KV the rank has read to the end.

        Returns the blocks of the source's other requests. A shared block counts for each.
        """
        waiting = 0
        for request in [request for request in self._leaves if request.startswith(source)]:
            leaf = self._blocks[self._leaves[request]]
            if leaf.was_read:
                self.end_live(request)
            else:
                waiting += leaf.depth + 1
        return waiting

    def longest(self, keys: Sequence[bytes]) -> int:
        """The length of the longest prefix of ``keys`` that the store holds."""
        for count, key in enumerate(keys):
            if key not in self._blocks:
                return count
        return len(keys)

    def pin(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            block = self._blocks[key]
            block.pins += 1
            block.was_read = True
        self._pinned.update(keys)

    def unpin(self, keys: Sequence[bytes]) -> None:
        """Release pinned blocks. That counts as a use of them."""
        for key in keys:
            block = self._blocks[key]
            assert block.pins > 0
            block.pins -= 1
            if not block.pins:
                self._pinned.remove(key)
        self._use(keys)

    def unpin_all(self) -> None:
        self.unpin([key for key in self._pinned for _ in range(self._blocks[key].pins)])

    def remove(self, key: bytes) -> list[bytes]:
        """Remove a damaged block and its descendants, unless one is pinned. Returns the removed keys."""
        subtree = {key}
        # Children are added after their parents, so one pass finds all of them.
        for other, block in self._blocks.items() if self._blocks[key].children else ():
            if block.parent in subtree:
                subtree.add(other)
        if any(self._blocks[other].pins for other in subtree):
            return []
        for request, leaf in list(self._leaves.items()):
            if leaf in subtree:
                self.end_live(request)
        dropped = sorted(subtree, key=lambda other: self._blocks[other].depth, reverse=True)
        for other in dropped:
            self._drop(other)
        return dropped

    def clear(self) -> set[bytes]:
        """Remove all blocks except the pinned ones and their ancestors. Returns the first keys of what is left."""
        self.end_all_live()
        cleared = _Cleared(self._blocks, self._idle, self._roots)
        kept: dict[bytes, Block] = {}
        for key in self._pinned:
            above: bytes | None = key
            while above in cleared.blocks:
                kept[above] = block = cleared.blocks.pop(above)
                above, block.children = block.parent, 0
        self._blocks, self._idle, self._roots = dict(sorted(kept.items(), key=lambda each: each[1].depth)), [], {}
        for key, block in kept.items():
            if block.parent is None:
                self._roots.setdefault(key[:STEM_BYTES], set()).add(key)
            else:
                kept[block.parent].children += 1
        if cleared.blocks:
            self._cleared.append(cleared)
        return set().union(*self._roots.values())

    def evict(self, live: bool) -> list[bytes]:
        """Drop one block, with ``live`` also one of a running request. Returns its key, or none."""
        victim = self._oldest_idle()
        if victim is None and live:
            victim = self._shortest_live()
        if victim is None:
            return []
        self._drop(victim)
        self.evicted += 1
        return [victim]

    def _shortest_live(self) -> bytes | None:
        """Take the last block from the running request with the shortest context. Returns its key."""
        candidates = [
            (self._blocks[leaf].depth, request, leaf)
            for request, leaf in self._leaves.items()
            if self._blocks[leaf].children == 0 and self._blocks[leaf].pins == 0
        ]
        if not candidates:
            return None
        _, _, leaf = min(candidates)
        parent = self._blocks[leaf].parent
        for request in [request for request, other in self._leaves.items() if other == leaf]:
            self._blocks[leaf].live -= 1
            if parent is None:
                del self._leaves[request]
            else:
                self._leaves[request] = parent
                self._blocks[parent].live += 1
        return leaf

    def _use(self, keys: Sequence[bytes]) -> None:
        self._uses += 1
        for key in keys:
            self._blocks[key].used = self._uses
            self._mark_evictable(key)

    def _mark_evictable(self, key: bytes | None) -> None:
        """Add a block to the LRU heap if it is idle."""
        if key is None or not self._blocks[key].idle:
            return
        if len(self._idle) > 2 * self.capacity:
            self._idle = [entry for entry in set(self._idle) if self._is_current(entry)]
            heapq.heapify(self._idle)
        heapq.heappush(self._idle, (self._blocks[key].used, key))

    def _is_current(self, entry: tuple[int, bytes]) -> bool:
        used, key = entry
        block = self._blocks.get(key)
        return block is not None and block.idle and block.used == used

    def _oldest_idle(self) -> bytes | None:
        while self._idle and not self._is_current(self._idle[0]):
            heapq.heappop(self._idle)
        return self._idle[0][1] if self._idle else None

    def _drop(self, key: bytes) -> None:
        block = self._blocks.pop(key)
        assert block.idle
        self._free.append(block.slot)
        if block.parent is not None:
            parent = self._blocks[block.parent]
            parent.children -= 1
            parent.used = max(parent.used, block.used)
            self._mark_evictable(block.parent)
        elif len(roots := self._roots[key[:STEM_BYTES]]) > 1:
            roots.remove(key)
        else:
            del self._roots[key[:STEM_BYTES]]
