"""Lets calls run beside each other, and changes of the weights alone.

Upstream's lock waits until the client has read the end of an answer. One client that reads nothing more, and keeps its
connection, would hold up an update for ever, and all new requests behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from sglang_kevlar.core.in_flight import Call, InFlight

#: seconds between two looks whether calls still run
LOOK = 0.02


class UpdateLock:
    """Takes the place of upstream's `RWLock`."""

    def __init__(
        self, call: Callable[[], Call | None], in_flight: Mapping[str, InFlight], weights_are_lost: Callable[[], bool]
    ) -> None:
        """``call`` returns the one that begins. ``weights_are_lost``: then all calls wait for an update."""
        self._call = call
        self._in_flight = in_flight
        self._weights_are_lost = weights_are_lost
        self._calls: set[Call | None] = set()
        #: how many updates wait or are under way; new calls wait for them
        self._updates = 0
        self._update = asyncio.Lock()
        self._updated = asyncio.Event()

    @property
    def reader_lock(self) -> AbstractAsyncContextManager[None]:
        return self._run(self._call())

    @property
    def writer_lock(self) -> AbstractAsyncContextManager[None]:
        return self._change()

    async def is_locked(self) -> bool:
        return self._update.locked() or self._runs()

    @asynccontextmanager
    async def _run(self, call: Call | None) -> AsyncIterator[None]:
        while self._updates:
            await self._updated.wait()
        self._calls.add(call)
        try:
            yield
        finally:
            self._calls.discard(call)

    @asynccontextmanager
    async def _change(self) -> AsyncIterator[None]:
        self._updates += 1
        self._updated.clear()
        try:
            async with self._update:
                while self._runs():
                    await asyncio.sleep(LOOK)
                yield
        finally:
            self._updates -= 1
            if not self._updates:
                self._updated.set()

    def _runs(self) -> bool:
        calls = () if self._weights_are_lost() else self._calls
        return any(call is None or call.runs(self._in_flight) for call in calls)
