"""Bounds how long the preprocessing of one request can hold up others, without ending a request that is only slow.

A request that seems stuck first stops counting against any limit, and runs on. Only much later does it get an error.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.thread_pools import STUCK_AFTER_S

#: Until a request has ended, it holds its body, and weight updates wait for it.
TIMEOUT_S = 3600.0


class PreprocessingTimeoutError(Exception):
    def __init__(self) -> None:
        super().__init__(f"the preprocessing of the request has not finished within {TIMEOUT_S:g} s")
        self.failure = Failure(504, str(self), "timeout")


@contextlib.asynccontextmanager
async def deadline() -> AsyncIterator[asyncio.Timeout]:
    """Raises PreprocessingTimeoutError after `TIMEOUT_S`. A TimeoutError of the work itself passes unchanged."""
    try:
        async with asyncio.timeout(TIMEOUT_S) as timeout:
            yield timeout
    except TimeoutError:
        if timeout.expired():
            raise PreprocessingTimeoutError from None
        raise


class Preprocessing:
    """The requests that are being preprocessed.

    A request's time begins again whenever an earlier one succeeds, because it may only have queued behind that one.
    """

    def __init__(self) -> None:
        #: when the time of each request began, by its timeout; the earliest request comes first
        self._since: dict[asyncio.Timeout, float] = {}

    @property
    def active(self) -> int:
        """How many there are, without those that seem stuck."""
        stuck_before = clock.monotonic() - STUCK_AFTER_S
        return sum(since > stuck_before for since in self._since.values())

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Preprocess one request in this context. Raises PreprocessingTimeoutError."""
        async with deadline() as timeout:
            self._since[timeout] = clock.monotonic()
            try:
                yield
                self._restart_those_after(timeout)
            finally:
                del self._since[timeout]

    def _restart_those_after(self, finished: asyncio.Timeout) -> None:
        timeouts = list(self._since)
        for timeout in timeouts[timeouts.index(finished) + 1 :]:
            if not timeout.expired():
                self._since[timeout] = clock.monotonic()
                timeout.reschedule(asyncio.get_running_loop().time() + TIMEOUT_S)
