"""--max-concurrent-requests: the slots, and the queue for them, which has the hold queue's order and gauges."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence

from sglang_kevlar.core import clock
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.interfaces import RequestEvents
from sglang_kevlar.core.settings import FailoverSettings


class RequestSlots:
    def __init__(self, settings: FailoverSettings, groups: ConnectedGroups, events: RequestEvents) -> None:
        self._args, self.groups, self._events = settings, groups, events
        #: 0 whenever a request waits
        self.free = settings.max_concurrent_requests
        self.queue = HoldQueue(settings)
        #: by name in the queue: what `acquire` returns
        self._results: dict[str, asyncio.Future[bool | Failure]] = {}
        #: by the same names: the request's HTTP headers
        self.waiting_headers: dict[str, Sequence[tuple[bytes, bytes]]] = {}
        self._numbers = itertools.count()

    async def acquire(self, priority: float, headers: Sequence[tuple[bytes, bytes]] = ()) -> bool | Failure:
        """Wait for a slot. False: the queue is full, or a request of higher priority has displaced this one. A
        failure comes from `refuse_waiting`."""
        if self.free:
            self.free -= 1
            return True
        if len(self.queue) >= self._args.queue_size:
            if (displaced := self.queue.displaced_by(priority)) is None:
                return False
            self._settle(displaced.rid, False)
        name = f"\0slot {next(self._numbers)}"
        result: asyncio.Future[bool | Failure] = asyncio.get_running_loop().create_future()
        self._results[name] = result
        self.waiting_headers[name] = headers
        self.queue.hold(name, clock.monotonic(), redirected=False, priority=priority)
        self._events.held(name)
        try:
            return await asyncio.shield(result)
        except asyncio.CancelledError:
            if not result.done():
                self._settle(name, False)
            elif result.result() is True:
                self.release()
            raise

    def release(self) -> None:
        if (first := self.queue.first()) is None:
            self.free += 1
        else:
            self._settle(first.rid, True)

    def refuse_waiting(self, failure: Failure) -> None:
        for held in list(self.queue):
            self._settle(held.rid, failure)

    def _settle(self, name: str, result: bool | Failure) -> None:
        self.queue.remove(name)
        del self.waiting_headers[name]
        self._events.gone(name)
        self._results.pop(name).set_result(result)
