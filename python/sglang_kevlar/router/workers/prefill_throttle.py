"""Throttles the prefill of migrated streams on an external worker.

When a worker crashes, the others recompute its requests. SGLang schedules prefill before decode, so hundreds of prompts
at once would stall the streams that these workers already have. Within a priority the shortest prompts go first, which
minimizes the wait for most clients.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools

#: Prompt tokens that one worker may prefill at once. A longer prompt runs alone.
MAX_PREFILL_TOKENS = 8192
#: After a prefill, running streams get as long to decode, up to this limit: the router cannot tell a long prefill from
#: a long wait in the worker's queue.
MAX_PAUSE_S = 0.25
#: A prefill without output after this long stops counting, and runs on: its worker may keep it queued for ever.
MAX_PREFILL_S = 600.0


class PrefillThrottle:
    def __init__(self) -> None:
        self._waiting: list[tuple[float, int, int, asyncio.Future[None]]] = []
        #: how many calls of `begin` have not returned
        self.waiting = 0
        self._numbers = itertools.count()
        self._admitted_tokens = 0
        self._paused = False

    async def begin(self, tokens: int, priority: float = 0) -> None:
        """Wait until the worker may prefill this many tokens. The caller must call `end` afterwards."""
        admission: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (-priority, tokens, next(self._numbers), admission))
        self._admit()
        self.waiting += 1
        try:
            await admission
        except asyncio.CancelledError:
            if admission.done() and not admission.cancelled():
                self.end(tokens)
            raise
        finally:
            self.waiting -= 1

    def end(self, tokens: int, pause: float = 0.0) -> None:
        """The prefill has finished or was abandoned. ``pause``: seconds during which no other prefill may start."""
        self._admitted_tokens -= tokens
        if pause > 0 and self._waiting and not self._paused:
            self._paused = True
            asyncio.get_running_loop().call_later(pause, self._resume)
        self._admit()

    def _resume(self) -> None:
        self._paused = False
        self._admit()

    def _admit(self) -> None:
        while self._waiting and not self._paused:
            _, tokens, _, admission = self._waiting[0]
            if self._admitted_tokens and self._admitted_tokens + tokens > MAX_PREFILL_TOKENS:
                return
            heapq.heappop(self._waiting)
            if not admission.done():  # its request may have been aborted
                self._admitted_tokens += tokens
                admission.set_result(None)
