"""Ends a frontend after SIGTERM: requests that run have time to end. On new connections all are refused, and each older
one gets one more answer (`server.connections`)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence

from sglang.srt.managers.io_struct import AbortReq

from sglang_kevlar.config.plan import FINAL_RESPONSES_TIMEOUT_S
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server import connections
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.message_validation import InvalidRequestError
from sglang_kevlar.server.middleware import end_unanswered
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.plugin import ServerPlugin

logger = logging.getLogger(__name__)

#: seconds in which clients may send their next request behind the last answer
_NEXT = 1.0
#: seconds after which a client should try again: by then another server may have taken this one's place
RETRY_AFTER = 5
_ENDING = Failure(503, "this server is shutting down", "shutdown", RETRY_AFTER)


def refuse_while_ending(ending: bool, outcome: RequestOutcome | None) -> None:
    """Raise Unsendable for a new request. Its client gets 503."""
    if not ending or outcome is None or not connections.is_late():
        return
    if outcome.kept is not None and outcome.kept.recorded is not None:
        return  # another frontend had accepted it, and has ended
    outcome.fail(_ENDING)
    raise InvalidRequestError(_ENDING.message)


class GracefulShutdown:
    """Drains the requests of a frontend that was told to shut down."""

    def __init__(
        self, failover: SglangFailover, plugins: Sequence[ServerPlugin], generating: Callable[[], int], seconds: float
    ) -> None:
        """``generating`` returns how many calls are in flight, without those that ``plugins`` count.
        ``seconds``: --drain-timeout."""
        self._failover = failover
        self._plugins = plugins
        self._passed = [each for plugin in plugins if (each := plugin.relayed_responses()) is not None]
        self._generating = generating
        self._seconds = seconds
        #: ids of the requests that other frontends resume
        self._handed_over: set[str] = set()

    async def end(self) -> None:
        """Return when all requests have ended. Those that take too long end with an error that says why."""
        for plugin in self._plugins:
            plugin.begin_drain()
        connections.close_after_next()
        for passing in self._passed:
            passing.refuse(_ENDING)
        if not await self._ended_within(self._seconds):
            await self._cut()
            await self._ended_within(FINAL_RESPONSES_TIMEOUT_S / 2)
        self._hand_over()
        for plugin in self._plugins:
            await plugin.end_drain()

    def tell(self) -> None:
        """Tell clients that other frontends go on, or that nobody does. To be called when the others have heard that
        this one ends, and no group answers it any more."""
        for plugin in self._plugins:
            plugin.on_stopped()
        end_unanswered(_ENDING)

    async def _ended_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        said, last_seen = 0, -_NEXT
        while True:
            now = time.monotonic()
            requests = self._generating() + sum(map(len, self._passed))
            requests += sum(plugin.count_draining() for plugin in self._plugins)
            if requests:
                last_seen = now
            elif not connections.are_open() or now - last_seen >= _NEXT:
                return True
            if now > deadline:
                return not requests
            if requests not in (0, said):
                logger.info("draining: %d requests remain", requests)
            said = requests
            await asyncio.sleep(0.1)

    async def _cut(self) -> None:
        self._hand_over()
        why = f"the server was shut down, and the answer had not ended {self._seconds:g} s later: ask again"
        failure = Failure(503, why, "shutdown", RETRY_AFTER)
        for passing in self._passed:
            passing.cut(failure)
        await self._failover.refuse_running(lambda entry: entry.rid not in self._handed_over, failure)

    def _hand_over(self) -> None:
        """Stop computing the requests that other frontends resume."""
        for plugin in self._plugins:
            for rid in plugin.hand_over():
                self._failover.abort(AbortReq(rid=rid))
                self._handed_over.add(rid)
