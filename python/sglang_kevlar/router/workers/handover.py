"""The router's side of `pod_protocol.handover`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from http import HTTPStatus

from sglang_kevlar.core import clock
from sglang_kevlar.core.drain import RETRY_INTERVAL_S, Drainer
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.pod_protocol.handover import PATH, SEND_TIMEOUT_S
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp

logger = logging.getLogger(__name__)

#: between two checks whether the worker is still needed, or has another holder
POLL_INTERVAL_S = 0.25
#: The worker bounds its own wait. This is for one that does not respond at all.
CALL_TIMEOUT_S = SEND_TIMEOUT_S + 1.0


class WorkerHandover:
    def __init__(
        self, lifecycle: GroupLifecycle, http: WorkerHttp, drainer: Drainer, poll_report: Callable[[], Awaitable[None]]
    ) -> None:
        """``poll_report``: brings `GroupLifecycle.sibling` up to date."""
        self._lifecycle = lifecycle
        self._http = http
        self._drainer = drainer
        self._poll_report = poll_report
        self.is_sending = False
        self._is_open = False
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> bool:
        if self._task is None or self._task.done():
            self.is_sending = True
            self._task = asyncio.ensure_future(self._run())
        return self._is_open

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        """An idle worker is called too, for the next turns of its conversations."""
        await self._hand_over()
        while self._drainer.is_due(self._lifecycle):
            await asyncio.sleep(RETRY_INTERVAL_S)
            if self._is_needed():
                await self._hand_over()

    async def _hand_over(self) -> None:
        async with AsyncExitStack() as calls:
            try:
                status, connection = await self._wait_for_holder(calls)
            except OSError as error:  # the worker may be gone at any moment, so its requests are better off elsewhere
                logger.warning("%s does not hand over: %s %s", self._http.url, type(error).__name__, error)
                status, connection = None, None
            finally:
                self.is_sending = False
            if status not in (HTTPStatus.OK, None) and self._lifecycle.ending:
                return  # it would not stay for a stream that the others refuse
            self._is_open = True
            try:
                await self._drainer.migrate_away(self._lifecycle.group)
                while self._is_needed() and not (status == HTTPStatus.OK and _has_ended(connection)):
                    await asyncio.sleep(POLL_INTERVAL_S)
            finally:
                self._is_open = False

    async def _wait_for_holder(self, calls: AsyncExitStack) -> tuple[int, ServerConnection]:
        """Call the worker until its KV is with a holder that stays. Raises OSError.

        In a rolling update the holder may be leaving too. The worker soon chooses another one, which lacks everything.
        """
        deadline = clock.monotonic() + SEND_TIMEOUT_S
        while True:
            holder = self._holder()
            async with asyncio.timeout(CALL_TIMEOUT_S):
                call = self._http.stream(PATH, may_use_reserve=True)
                status, connection = await calls.enter_async_context(call)
            calls.callback(connection.close)
            await self._poll_report()
            is_with_holder = holder == self._holder() and (not holder or await self._stays(holder))
            if is_with_holder or status != HTTPStatus.OK or clock.monotonic() >= deadline:
                return status, connection
            await calls.aclose()
            await asyncio.sleep(POLL_INTERVAL_S)

    def _holder(self) -> str:
        return "" if self._lifecycle.sibling is None else self._lifecycle.sibling.holder

    async def _stays(self, server: str) -> bool:
        """Whether that server takes requests. It is asked, because it may have got SIGTERM together with this one."""
        for channel in self._drainer.groups.channels.values():
            lifecycle, theirs = channel.lifecycle, channel.handover
            if isinstance(theirs, WorkerHandover) and lifecycle.sibling and lifecycle.sibling.server == server:
                await theirs._poll_report()
                return lifecycle.serves and not lifecycle.ending
        return False

    def _is_needed(self) -> bool:
        """Whether the worker has requests that should leave, or may get a stream back."""
        drainer, lifecycle = self._drainer, self._lifecycle
        has_requests = drainer.groups.router.requests_on(lifecycle.group) > 0
        return drainer.is_due(lifecycle) and (has_requests or drainer.may_get_streams_back(lifecycle))


def _has_ended(connection: ServerConnection | None) -> bool:
    return connection is None or connection.is_complete or connection.is_lost
