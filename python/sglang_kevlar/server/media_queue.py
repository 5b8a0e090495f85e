"""The order in which requests get memory for the features of their images, video and audio (`server.media`)."""

from __future__ import annotations

import asyncio
import itertools
import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.server.body_limit import BODY_COPIES, LARGE_BODIES_BUDGET_BYTES, RETRY_AFTER_S, memory_for_bodies
from sglang_kevlar.server.outcome import RequestOutcome

#: Finalizers free the memory, in any thread, so the first request in the queue polls.
POLL_INTERVAL_S = 0.02
#: what a waiting request holds besides its body; this bounds the number of requests that only give URLs
REQUEST_BYTES = 64 << 10


class MediaQueue:
    def __init__(self) -> None:
        self.max_body_bytes = min(LARGE_BODIES_BUDGET_BYTES, memory_for_bodies() // BODY_COPIES)
        #: sorted: negated priority, turn, arrival, and an event for becoming the first
        self._waiting: list[tuple[float, int, int, asyncio.Event]] = []
        self._arrivals = itertools.count()
        #: how many prompts wait, by the id of their HTTP request's outcome; ``_body_bytes`` counts each body once
        self._prompts: Counter[int] = Counter()
        self._body_bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(self, outcome: RequestOutcome | None, priority: float, may_leave: Callable[[], bool]) -> None:
        """Return once this prompt is the first, and ``may_leave``. Raises RefusedError if too many bodies wait.

        The order is by priority and then by arrival. An HTTP request that has left the queue before goes first, because
        it holds features already.
        """
        arrival, is_first = next(self._arrivals), asyncio.Event()
        turn = None if outcome is None else outcome.media_turn
        place = (-priority, arrival, arrival, is_first) if turn is None else (-math.inf, turn, arrival, is_first)
        with self._counting(outcome):
            insort(self._waiting, place)
            try:
                while self._waiting[0] is not place or not may_leave():
                    is_first.clear()
                    await (asyncio.sleep(POLL_INTERVAL_S) if self._waiting[0] is place else is_first.wait())
            finally:
                del self._waiting[bisect_left(self._waiting, place)]
                for *_, event in self._waiting[:1]:
                    event.set()
        if outcome is not None and outcome.media_turn is None:
            outcome.media_turn = next(self._arrivals)

    @contextmanager
    def _counting(self, outcome: RequestOutcome | None) -> Iterator[None]:
        key, size = id(outcome), 0 if outcome is None else outcome.body_bytes + REQUEST_BYTES
        if not self._prompts[key]:
            is_new = outcome is not None and outcome.media_turn is None
            if is_new and self._body_bytes and self._body_bytes + size > self.max_body_bytes:
                full = f"{self._body_bytes >> 20} MiB of requests wait for memory (--media-memory): try again later"
                raise RefusedError(503, full, RETRY_AFTER_S)
            self._body_bytes += size
        self._prompts[key] += 1
        try:
            yield
        finally:
            self._prompts[key] -= 1
            if not self._prompts[key]:
                del self._prompts[key]
                self._body_bytes -= size
