"""Lets a server compute moved prompts a few at a time.

When a server dies, its prompts are computed again by the others. SGLang computes prompts before it goes on with
answers, so hundreds of them at once would stop the streams that the other servers have. The shortest come first: most
clients then wait least.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools

#: how many tokens of prompts one server may have to compute at the same time; a longer prompt has it for itself
AT_ONCE = 8192
#: The others' streams get as much time as the prompts took, times this.
PAUSE = 1.0


class PrefillThrottle:
    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._computing = 0
        self._pauses = False

    async def begin(self, tokens: int) -> None:
        """Wait until the server may compute a prompt of so many tokens. `end` must follow."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (tokens, next(self._numbers), turn))
        self._admit()
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled():
                self.end(tokens)
            raise

    def end(self, tokens: int, pause: float = 0.0) -> None:
        """The prompt is computed, or will not be. ``pause``: seconds in which no other may begin."""
        self._computing -= tokens
        if pause > 0 and self._waiting and not self._pauses:
            self._pauses = True
            asyncio.get_running_loop().call_later(pause, self._resume)
        self._admit()

    def _resume(self) -> None:
        self._pauses = False
        self._admit()

    def _admit(self) -> None:
        while self._waiting and not self._pauses:
            tokens, _, turn = self._waiting[0]
            if self._computing and self._computing + tokens > AT_ONCE:
                return
            heapq.heappop(self._waiting)
            if not turn.done():  # its request may have been aborted
                self._computing += tokens
                turn.set_result(None)
