"""Chooses the running requests whose KV is replicated, when the target's store cannot keep all of it.

A request is covered whole or not at all, unless it alone exceeds the store. If all were sent, each would evict the
blocks of others, and the link would carry KV that is gone before any failover. Long contexts are preferred, because
they cost most to recompute.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence

#: the share of the store that is left for covered requests to grow into
HEADROOM = 0.05
#: A new request displaces only those that are shorter by this factor. The KV that they have sent is wasted.
DISPLACE_FACTOR = 2


class StoreBudget:
    def __init__(self, on_displaced: Callable[[bytes], None], reserved: int = 0, has_rows: bool = True) -> None:
        """``on_displaced`` gets the id of each request that is no longer covered.

        ``reserved``: the blocks for the checkpoints of each covered request. Without ``has_rows``, the store has only
        those, because another rank sends the rows.
        """
        self._on_displaced = on_displaced
        self._reserved, self._has_rows = reserved, has_rows
        #: by request: the keys of its covered blocks
        self._covered: dict[bytes, list[bytes]] = {}
        #: How many covered requests have each block. A block that is here has its parent here.
        self._users: dict[bytes, int] = {}
        #: the running requests that did not fit, or were displaced
        self._left_out: set[bytes] = set()

    def cover(self, request: bytes, keys: Sequence[bytes], capacity: int) -> int:
        """A running request now has the blocks ``keys``. Returns how many of them may be sent."""
        if (covered := self._covered.get(request)) is None:
            if not self._admits(request, keys, capacity):
                self._left_out.add(request)
                return 0
            self._left_out.discard(request)
            covered = self._covered[request] = []
        users = self._users
        for key in keys[len(covered) : max(0, capacity - self._reserved) if self._has_rows else None]:
            covered.append(key)
            users[key] = users.get(key, 0) + 1
        while self._blocks(len(users), len(self._covered)) > capacity:
            shortest = min(self._covered, key=lambda each: len(self._covered[each]))
            self.release(shortest)
            self._left_out.add(shortest)
            self._on_displaced(shortest)
        return len(self._covered.get(request, ()))

    def _admits(self, request: bytes, keys: Sequence[bytes], capacity: int) -> bool:
        limit = int(capacity * (1 - HEADROOM))
        if (not self._covered and self._reserved <= capacity) or self.fits(keys, limit):
            return True
        if request in self._left_out:
            return False
        short = (each for each in self._covered.values() if DISPLACE_FACTOR * len(each) <= len(keys))
        own_blocks = (len(each) - bisect_left(each, True, key=lambda key: self._users[key] == 1) for each in short)
        return self.fits(keys, limit + sum(self._blocks(rows, 1) for rows in own_blocks))

    def fits(self, keys: Sequence[bytes], capacity: int) -> bool:
        """Whether the store can keep these blocks beside those of all covered requests."""
        shared = bisect_left(keys, True, key=lambda key: key not in self._users)
        return self._blocks(len(self._users) + len(keys) - shared, len(self._covered) + 1) <= capacity

    def _blocks(self, rows: int, requests: int) -> int:
        return rows * self._has_rows + requests * self._reserved

    def is_left_out(self, request: bytes) -> bool:
        return request in self._left_out

    def release(self, request: bytes) -> None:
        self._left_out.discard(request)
        for key in self._covered.pop(request, ()):
            if users := self._users.pop(key) - 1:
                self._users[key] = users
