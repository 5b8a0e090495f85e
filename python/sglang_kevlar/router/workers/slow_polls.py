"""Tells a worker that responds slowly, as an overloaded one does, from one that does not respond."""

from __future__ import annotations

import asyncio
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.stall import SLOWNESS_FACTOR, SLOWNESS_MEMORY_S, QuietTime
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.model_info import MODEL_INFO_PATHS, ModelInfo

#: However slow a worker has been, a poll times out after this long. That bounds the delay in noticing its loss.
MAX_TIMEOUT_S = 5.0


class SlowPolls:
    """The polls of one worker. One that has timed out stays open, because its reply shows that the worker is alive."""

    def __init__(self, lease_s: float) -> None:
        """``lease_s``: for how much longer such a poll stays open."""
        self._lease_s = lease_s
        self._longest = QuietTime(SLOWNESS_MEMORY_S)
        self._open: asyncio.Task[tuple[int, Any]] | None = None
        #: how many polls the worker itself has answered, in time or not
        self.answers = 0
        #: how long the last of them took
        self.last_s = 0.0

    def timeout_s(self, usual_s: float) -> float:
        """The timeout for a worker that is as slow as this one has recently been."""
        return max(usual_s, min(MAX_TIMEOUT_S, SLOWNESS_FACTOR * self._longest.recent_s(clock.monotonic())))

    async def ask(self, http: WorkerHttp, timeout_s: float) -> tuple[int, Any]:
        """`WorkerHttp.ask` for ``/model_info``. Raises OSError."""
        if self._open is not None and not self._open.done():  # its connection may be dead, so use another one
            return await self._ask_and_time(http, timeout_s)
        poll = self._open = asyncio.ensure_future(self._ask_and_time(http, timeout_s + self._lease_s))
        poll.add_done_callback(lambda _: poll.cancelled() or poll.exception())  # nobody awaits a late one
        await asyncio.wait([poll], timeout=timeout_s)
        if not poll.done() or poll.cancelled():
            raise TimeoutError
        return poll.result()

    async def _ask_and_time(self, http: WorkerHttp, timeout_s: float) -> tuple[int, Any]:
        asked_at = clock.monotonic()
        status, content = await http.ask(*MODEL_INFO_PATHS, seconds=timeout_s)
        if ModelInfo.of(status, content) is not None:
            self.answers += 1
            self.last_s = clock.monotonic() - asked_at
            self._longest.note(self.last_s, clock.monotonic())
        return status, content

    def close(self) -> None:
        if self._open is not None:
            self._open.cancel()
