"""A reader-writer lock: inference calls run concurrently, and a weight update runs alone.

SGLang's lock is held until the client has read the end of a response. A client that stops reading but keeps its
connection open would block an update forever, and all new requests behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from sglang_kevlar.core.in_flight import Call, InFlight

#: how often an update checks whether calls are still running
POLL_INTERVAL_S = 0.02


class UpdateLock:
    """Replaces SGLang's `RWLock`."""

    def __init__(
        self,
        call: Callable[[], Call | None],
        in_flight: Mapping[str, InFlight],
        weights_are_lost: Callable[[], bool],
        is_paused: Callable[[], bool],
    ) -> None:
        """
        Args:
            call: returns the call that is acquiring the lock.
            in_flight: the requests of all calls.
            weights_are_lost: whether all calls are waiting for an update, so that none blocks it.
            is_paused: whether the groups are paused. No call ends then, so an update that waits for them proceeds, as
                one does that arrives during the pause.
        """
        self._call = call
        self._in_flight = in_flight
        self._weights_are_lost = weights_are_lost
        self._is_paused = is_paused
        self._calls: set[Call | None] = set()
        #: how many updates are waiting or in progress; new calls wait for them
        self._updates = 0
        self._update = asyncio.Lock()
        self._updated = asyncio.Event()
        #: whether calls may begin although an update has the lock (`suspended`)
        self._is_suspended = False

    async def is_locked(self) -> bool:
        return self._update.locked() or self._runs()

    @property
    @asynccontextmanager
    async def reader_lock(self) -> AsyncIterator[None]:
        call = self._call()
        while self._updates and not self._is_suspended:
            await self._updated.wait()
        self._calls.add(call)
        try:
            yield
        finally:
            self._calls.discard(call)

    @property
    @asynccontextmanager
    async def writer_lock(self) -> AsyncIterator[None]:
        self._updates += 1
        self._updated.clear()
        try:
            async with self._update:
                await self._exclude_calls()
                yield
        finally:
            self._updates -= 1
            if not self._updates:
                self._is_suspended = False
                self._updated.set()

    @asynccontextmanager
    async def suspended(self) -> AsyncIterator[None]:
        """Let calls run while the update that has the lock waits for a group's restart, which may take minutes."""
        if self._update.locked():
            self._is_suspended = True
            self._updated.set()
        yield
        if self._is_suspended:
            await self._exclude_calls()

    async def _exclude_calls(self) -> None:
        self._is_suspended = False
        if self._updates:
            self._updated.clear()
        while self._runs() and not self._is_paused():
            await asyncio.sleep(POLL_INTERVAL_S)

    def _runs(self) -> bool:
        calls = () if self._weights_are_lost() else self._calls
        return any(call is None or call.runs(self._in_flight) for call in calls)
