"""Chooses the running requests whose KV is replicated, when the target's store or the link cannot take all of it.

A request is covered whole or not at all, unless it alone exceeds the store. If all were sent, each would evict the
blocks of others, and the link would carry KV that is gone before any failover. Long contexts are preferred, because
they cost most to recompute.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from sglang_kevlar.kv.replication.link_state import SentSequence

#: the share of the store that is left for covered requests to grow into
HEADROOM = 0.05
#: A new request displaces only those that are shorter by this factor. The KV that they have sent is wasted.
DISPLACE_FACTOR = 2
#: A request with more unsent blocks lags. Decoding adds fewer between two exports.
MAX_NEW_BLOCKS = 2
#: A request is deferred while the link needs longer than this for the requests before it.
DEFER_AFTER_S = 1.0
#: With this much before it, a request also goes behind later ones, whose KV will be of use for longer.
PASS_OVER_AFTER_S = 3.0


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
        #: By request: its last covered blocks, which are not in `_users`; and their sum. Counting the blocks of a long
        #: context takes milliseconds, and is needed only if the requests would not fit without sharing any.
        self._uncounted: dict[bytes, int] = {}
        self._uncounted_blocks = 0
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
        new = keys[len(covered) : max(0, capacity - self._reserved) if self._has_rows else None]
        covered += new
        self._uncounted[request] = self._uncounted.get(request, 0) + len(new)
        self._uncounted_blocks += len(new)
        if self._blocks(len(self._users) + self._uncounted_blocks, len(self._covered)) <= capacity:
            return len(covered)
        self._count()
        while self._blocks(len(self._users), len(self._covered)) > capacity:
            shortest = min(self._covered, key=lambda each: len(self._covered[each]))
            self.release(shortest)
            self._left_out.add(shortest)
            self._on_displaced(shortest)
        return len(self._covered.get(request, ()))

    def _count(self) -> None:
        users = self._users
        for request, blocks in self._uncounted.items():
            covered = self._covered[request]
            for key in covered[len(covered) - blocks :]:
                users[key] = users.get(key, 0) + 1
        self._uncounted, self._uncounted_blocks = {}, 0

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
        if self._blocks(len(self._users) + self._uncounted_blocks + len(keys), len(self._covered) + 1) <= capacity:
            return True
        self._count()
        shared = bisect_left(keys, True, key=lambda key: key not in self._users)
        return self._blocks(len(self._users) + len(keys) - shared, len(self._covered) + 1) <= capacity

    def _blocks(self, rows: int, requests: int) -> int:
        return rows * self._has_rows + requests * self._reserved

    def is_left_out(self, request: bytes) -> bool:
        return request in self._left_out

    def release(self, request: bytes) -> None:
        self._left_out.discard(request)
        covered, uncounted = self._covered.pop(request, []), self._uncounted.pop(request, 0)
        self._uncounted_blocks -= uncounted
        for key in covered[: len(covered) - uncounted]:
            if users := self._users.pop(key) - 1:
                self._users[key] = users


class _Standing(IntEnum):
    PASSED_OVER, LAGGING, CAUGHT_UP = range(3)


class Priority(NamedTuple):
    """The greater one goes first."""

    standing: _Standing
    #: Fixed when the request begins to lag. As it grows, the request would else get its turn just before it ends.
    blocks: int
    request: bytes


class LinkBudget:
    """Orders the requests that lag, and defers those whose turn is far off, so that the link completes the others.

    A failover needs a request's KV from all ranks. So the order depends on the requests, and a rank's measured speed
    only decides how far that rank gets in it.
    """

    def __init__(self) -> None:
        self._lagging: dict[bytes, Priority] = {}
        #: the lowest priority that is not deferred; None while the link keeps up
        self._lowest: Priority | None = None

    @property
    def is_limited(self) -> bool:
        return self._lowest is not None

    def priority(self, sequence: SentSequence, blocks: int) -> Priority:
        return self._lagging.get(sequence.request) or Priority(_Standing.CAUGHT_UP, blocks, sequence.request)

    def defers(self, sequence: SentSequence) -> bool:
        """Whether neither rows nor checkpoints of this request are sent now."""
        has_caught_up = sequence.sent > 0 and sequence.request not in self._lagging
        return self._lowest is not None and not has_caught_up and self._if_lagging(sequence) < self._lowest

    def plan(self, unsent: Mapping[SentSequence, int], blocks_per_s: float) -> None:
        """``unsent``: the blocks that running requests have left to send. ``blocks_per_s`` is 0 until measured."""
        lagging = [(self._if_lagging(each), blocks) for each, blocks in unsent.items() if blocks > MAX_NEW_BLOCKS]
        self._lagging, self._lowest, backlog_s = {}, None, 0.0
        for priority, blocks in sorted(lagging, reverse=True):
            standing = _Standing.PASSED_OVER if backlog_s > PASS_OVER_AFTER_S else priority.standing
            self._lagging[priority.request] = priority._replace(standing=standing)
            backlog_s += blocks / blocks_per_s if blocks_per_s else 0.0
            if self._lowest is None and backlog_s > DEFER_AFTER_S:
                self._lowest = priority

    def _if_lagging(self, sequence: SentSequence) -> Priority:
        request = sequence.request
        return self._lagging.get(request) or Priority(_Standing.LAGGING, len(sequence.chain.keys), request)
