"""Spreads work that comes all at once over several turns of the event loop, so that other streams get their tokens.

The loop does all that is ready in one turn, however much that is.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class PerTickLimiter:
    """Lets so many pass in one turn of the event loop. The others wait, and pass in the order in which they came."""

    def __init__(self, at_once: int) -> None:
        self._at_once = self._left = at_once
        self._waiting: deque[Callable[[], object]] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self, act: Callable[[], object]) -> None:
        """Call ``act`` now, or in a later turn."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # an offline engine ends what is left of an answer, and no stream waits for that
            act()
            return
        if loop is not self._loop:  # a test or a program may have one loop after the other
            self._loop, self._left = loop, self._at_once
            self._waiting.clear()
        if self._left == self._at_once:
            loop.call_soon(self._next_turn, loop)
        if self._left:
            self._left -= 1
            act()
        else:
            self._waiting.append(act)

    async def passed(self) -> None:
        """Wait for a turn in which one more may pass."""
        entered = asyncio.Event()
        self.enter(entered.set)
        await entered.wait()

    def _next_turn(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._loop:
            return
        self._left = self._at_once
        if self._waiting:
            loop.call_soon(self._next_turn, loop)
        while self._waiting and self._left:
            self._left -= 1
            self._waiting.popleft()()
