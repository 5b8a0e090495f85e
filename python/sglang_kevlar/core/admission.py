"""Admission: the hold queue for requests that no group takes now."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import takewhile
from typing import NamedTuple

from sglang_kevlar.core.settings import FailoverSettings


class Held(NamedTuple):
    """The smallest leaves first: by priority, then streams, migrated requests and new ones, each by arrival."""

    negated_priority: float
    is_unstarted: bool
    is_new: bool
    arrival: int
    rid: str
    deadline: float


class HoldQueue:
    """Requests that are on no group.

    Thousands may wait, and after each message of a group the dispatcher asks which one may leave. So requests with the
    same queue key share a queue, and only the head of each queue is examined.
    """

    def __init__(self, args: FailoverSettings, queue_key: Callable[[str], Hashable] = lambda rid: None) -> None:
        """``queue_key``: equal for requests that may leave under the same conditions."""
        #: for requests that are held from now on; it never shrinks
        self.timeout_s = args.hold_timeout
        self._queue_key = queue_key
        self._count = 0
        #: by the kind of their requests and by queue key; each is sorted, and none is empty
        self._queues: dict[Hashable, list[Held]] = {}
        #: Each request with the name of its queue. The timeout only grows, so these are ordered by deadline.
        self._held: OrderedDict[str, tuple[Held, Hashable]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, rid: str) -> bool:
        return rid in self._held

    def __iter__(self) -> Iterator[Held]:
        return (held for held, _ in self._held.values())

    def hold(self, rid: str, now: float, redirected: bool, priority: float = 0, is_stream: bool = False) -> None:
        """``redirected``: a group had accepted the request before. ``is_stream``: its client has output already."""
        assert rid not in self, f"request {rid} is already held"
        self._count += 1
        self._put(Held(-priority, not is_stream, not redirected, self._count, rid, now + self.timeout_s))

    def _put(self, held: Held) -> None:
        name = held.is_unstarted, held.is_new, self._queue_key(held.rid)
        self._held[held.rid] = held, name
        insort(self._queues.setdefault(name, []), held)

    def _take(self, held: Held, name: Hashable) -> Held:
        queue = self._queues[name]
        del queue[bisect_left(queue, held)]
        if not queue:
            del self._queues[name]
        return held

    def queue_key_changed(self, rids: Iterable[str]) -> None:
        """Move those of these requests that are held to the queues of their new keys."""
        for rid in rids:
            if rid in self:
                self._put(self._take(*self._held[rid]))

    def first(self, served: Callable[[str], bool] = lambda rid: True) -> Held | None:
        """The request that may leave next. If a request is not ``served``, none behind it with the same key is."""
        return next((held for held in sorted(queue[0] for queue in self._queues.values()) if served(held.rid)), None)

    def heads(self) -> list[tuple[Held, int]]:
        """The first request of each queue, with the length of that queue."""
        return [(queue[0], len(queue)) for queue in self._queues.values()]

    def highest_priority(self) -> float:
        return max((-queue[0].negated_priority for queue in self._queues.values()), default=-math.inf)

    def displaced_by(self, priority: float) -> Held | None:
        """The new request that would leave last, if its priority is lower."""
        last = max((queue[-1] for queue in self._queues.values() if queue[-1].is_new), default=None)
        return last if last is not None and -last.negated_priority < priority else None

    def remove(self, rid: str) -> Held | None:
        return self._take(*self._held.pop(rid)) if rid in self._held else None

    def expired(self, now: float) -> list[Held]:
        """Remove the requests that have waited too long, and return them."""
        over = list(takewhile(lambda held: held.deadline <= now, self))
        for held in over:
            self.remove(held.rid)
        return over
