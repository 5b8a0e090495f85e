"""Spreads bursts of work over several iterations of the event loop, so that other streams get their tokens.

One iteration runs every callback that is ready, however many there are.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class PerIterationLimiter:
    """Lets ``per_iteration`` actions run in one loop iteration. The others wait, in arrival order."""

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = self._left = per_iteration
        self._waiting: deque[Callable[[], object]] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self, act: Callable[[], object]) -> None:
        """Call ``act`` now, or in a later iteration."""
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
            self._waiting.append(act)

    async def passed(self) -> None:
        """Wait for an iteration that has budget left."""
        entered = asyncio.Event()
        self.enter(entered.set)
        await entered.wait()

    def _next_iteration(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._loop:
            return
        self._left = self._per_iteration
        if self._waiting:
            loop.call_soon(self._next_iteration, loop)
        while self._waiting and self._left:
            self._left -= 1
            self._waiting.popleft()()
