"""The order in which requests get memory for the features of their images, video and audio (`server.media`)."""

from __future__ import annotations

import asyncio
import itertools
import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.queue_rules import DISPLACED, QUEUE_FULL, WAITING_TIMEOUT
from sglang_kevlar.http_common.body_limit import BODY_COPIES, LARGE_BODIES_BUDGET_BYTES, memory_for_bodies
from sglang_kevlar.server.outcome import RequestOutcome

#: Finalizers free the memory, in any thread, so the first request in the queue polls.
POLL_INTERVAL_S = 0.02
#: what a waiting request holds besides its body; this bounds the number of requests that only give URLs
REQUEST_BYTES = 64 << 10
#: Each check of --max-queued-requests may examine all requests in flight, so one poll refuses at most so many.
REFUSALS_PER_POLL = 16


@dataclass(order=True)
class _Waiter:
    #: -inf if its HTTP request has left the queue before
    negated_priority: float
    turn: int
    arrival: int
    #: set when it becomes the first, or is refused
    woken: asyncio.Event = field(default_factory=asyncio.Event, compare=False)
    #: once this is set, it is no longer in the queue
    refusal: Failure | None = field(default=None, compare=False)


class MediaQueue:
    def __init__(
        self, sheds: Callable[[float, int], bool], timeout_s: float, any_serves: Callable[[], bool] = lambda: True
    ) -> None:
        """``sheds``: `Dispatcher.sheds`. ``timeout_s``: SGLang's waiting timeout, which is off unless positive.
        ``any_serves``: whether a group serves."""
        self.max_body_bytes = min(LARGE_BODIES_BUDGET_BYTES, memory_for_bodies() // BODY_COPIES)
        self._sheds, self._timeout_s, self._any_serves = sheds, timeout_s, any_serves
        #: Prompts with a lower arrival number have waited during an outage, so no queue's limit refuses them.
        self._held_before = 0
        #: sorted
        self._waiting: list[_Waiter] = []
        self._arrivals = itertools.count()
        #: how many prompts wait, by the id of their HTTP request's outcome; ``_body_bytes`` counts each body once
        self._prompts: Counter[int] = Counter()
        self._body_bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(
        self, outcome: RequestOutcome | None, priority: float, may_leave: Callable[[], bool]
    ) -> Failure | None:
        """Wait until this prompt is the first, and ``may_leave``. Returns why it is refused instead, or None.

        The order is by priority and then by arrival. An HTTP request that has left the queue before goes first, because
        it holds features already.
        """
        size = 0 if outcome is None else outcome.body_bytes + REQUEST_BYTES  # an offline engine has no HTTP request
        outcome, arrival = outcome or RequestOutcome(), next(self._arrivals)
        turn = outcome.media_turn
        is_new_body = size > 0 and turn is None and not self._prompts[id(outcome)]
        if is_new_body and self._body_bytes and self._body_bytes + size > self.max_body_bytes:
            full = f"{self._body_bytes >> 20} MiB of requests wait for memory (--media-memory): try again later"
            return Failure(503, full, "queue_full", RETRY_AFTER_S)
        waiter = _Waiter(-priority, arrival, arrival) if turn is None else _Waiter(-math.inf, turn, arrival)
        since = clock.monotonic() - outcome.media_waited_s
        try:
            async with asyncio.timeout(self._timeout_s - outcome.media_waited_s if self._timeout_s > 0 else None):
                with self._counting(id(outcome), size):
                    await self._wait_as(waiter, may_leave)
        except TimeoutError:
            return WAITING_TIMEOUT
        outcome.media_waited_s = max(outcome.media_waited_s, clock.monotonic() - since)
        outcome.was_held |= arrival < self._held_before
        if outcome.media_turn is None:
            outcome.media_turn = next(self._arrivals)
        return waiter.refusal

    async def _wait_as(self, waiter: _Waiter, may_leave: Callable[[], bool]) -> None:
        insort(self._waiting, waiter)
        try:
            while waiter.refusal is None and (self._waiting[0] is not waiter or not may_leave()):
                waiter.woken.clear()
                if self._waiting[0] is waiter:
                    self._refuse_excess()
                    await asyncio.sleep(POLL_INTERVAL_S)
                else:
                    await waiter.woken.wait()
        finally:
            if waiter.refusal is None:
                del self._waiting[bisect_left(self._waiting, waiter)]
            for first in self._waiting[:1]:
                first.woken.set()

    def _refuse_excess(self) -> None:
        """Apply --max-queued-requests. Prompts that hold features already stay."""
        if not self._any_serves():
            self._held_before = next(self._arrivals)
        for last in reversed(self._waiting[-REFUSALS_PER_POLL:]):
            is_displaced = self._waiting[0].arrival > last.arrival
            stays = last.negated_priority == -math.inf or (last.arrival < self._held_before and not is_displaced)
            if stays or not self._sheds(-last.negated_priority, len(self) - 1):
                return
            last.refusal = DISPLACED if is_displaced else QUEUE_FULL
            self._waiting.pop().woken.set()

    @contextmanager
    def _counting(self, key: int, size: int) -> Iterator[None]:
        if not self._prompts[key]:
            self._body_bytes += size
        self._prompts[key] += 1
        try:
            yield
        finally:
            self._prompts[key] -= 1
            if not self._prompts[key]:
                del self._prompts[key]
                self._body_bytes -= size
