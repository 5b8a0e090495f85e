"""Spreads bursts of work over several iterations of the event loop, so that other streams get their tokens.

One iteration runs every callback that is ready, however many there are.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable


class PerIterationLimiter:
    """Lets ``per_iteration`` actions run in one loop iteration. The others wait, by cost and then by arrival."""

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = self._left = per_iteration
        self._waiting: list[tuple[int, int, Callable[[], object]]] = []
        self._arrivals = itertools.count()
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self, act: Callable[[], object], cost: int = 0) -> None:
        """Call ``act`` now, or in a later iteration. ``cost``: of the whole job that it is a step of, in any unit."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # an offline engine is closing a response outside its loop, so no stream waits
            act()
            return
        if loop is not self._loop:  # a test or a program may have one loop after the other
            self._loop, self._left = loop, self._per_iteration
            self._waiting.clear()
        if self._left == self._per_iteration:
            loop.call_soon(self._next_iteration, loop)
        if self._left:
            self._left -= 1
            act()
        else:
            heapq.heappush(self._waiting, (cost, next(self._arrivals), act))

    async def passed(self, cost: int = 0) -> None:
        """Wait for an iteration that has budget left."""
        entered = asyncio.Event()
        self.enter(entered.set, cost)
        await entered.wait()

    def _next_iteration(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._loop:
            return
        self._left = self._per_iteration
        if self._waiting:
            loop.call_soon(self._next_iteration, loop)
        while self._waiting and self._left:
            self._left -= 1
            _, _, act = heapq.heappop(self._waiting)
            act()
