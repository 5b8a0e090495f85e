"""Ends a frontend after SIGTERM: requests that run have time to end. On new connections all are refused, and each older
one gets one more answer (`server.connections`)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence

from sglang.srt.managers.io_struct import AbortReq

from sglang_kevlar.config.plan import LAST_ANSWERS
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server import connections
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.message_validation import InvalidRequestError
from sglang_kevlar.server.middleware import end_unanswered
from sglang_kevlar.server.midstream_errors import RelayedResponses
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.run import Run

logger = logging.getLogger(__name__)

#: seconds in which clients may send their next request behind the last answer
_NEXT = 1.0
#: seconds after which a client should try again: by then another server may have taken this one's place
RETRY_AFTER = 5
_ENDING = Failure(503, "this server is shutting down", "shutdown", RETRY_AFTER)
_GOES_ON = Failure(
    503,
    "this server is shutting down, and another one goes on with the answer: ask again with the same Idempotency-Key",
    "shutdown",
    1,
)


def refuse_while_ending(ending: bool, outcome: RequestOutcome | None) -> None:
    """Raise Unsendable for a new request. Its client gets 503."""
    if not ending or outcome is None or not connections.is_late():
        return
    if outcome.kept is not None and outcome.kept.recorded is not None:
        return  # another frontend had accepted it, and has ended
    outcome.fail(_ENDING)
    raise InvalidRequestError(_ENDING.message)


class GracefulShutdown:
    """What a frontend still has to answer when it was told to end."""

    def __init__(
        self,
        failover: SglangFailover,
        kept: ResumableStreams,
        passed: Sequence[RelayedResponses],
        generating: Callable[[], int],
        seconds: float,
    ) -> None:
        """``passed``: answers of others. ``generating``: how many calls are under way,
        but for those in ``kept``. ``seconds``: --drain-timeout."""
        self._failover = failover
        self._kept = kept
        self._passed = passed
        self._generating = generating
        self._seconds = seconds
        #: runs with which other frontends go on
        self._left: list[Run] = []

    async def end(self) -> None:
        """Return when all requests have ended. Those that take too long end with an error that says why."""
        self._kept.drain()
        connections.close_after_next()
        for passing in self._passed:
            passing.refuse(_ENDING)
        if not await self._ended_within(self._seconds):
            await self._cut()
            await self._ended_within(LAST_ANSWERS / 2)
        self._leave()

    def tell(self) -> None:
        """Tell clients that other frontends go on, or that nobody does. To be called when the others have heard that
        this one ends, and no group answers it any more."""
        for run in self._left:
            run.goes_on_elsewhere = _GOES_ON
            run.wake()
        end_unanswered(_ENDING)

    async def _ended_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        said, last_seen = 0, -_NEXT
        while True:
            now = time.monotonic()
            requests = self._generating() + self._kept.needed_here + sum(map(len, self._passed))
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
        self._leave()
        why = f"the server was shut down, and the answer had not ended {self._seconds:g} s later: ask again"
        failure = Failure(503, why, "shutdown", RETRY_AFTER)
        for passing in self._passed:
            passing.cut(failure)
        left = {run.kept.rid for run in self._left}
        await self._failover.refuse_running(lambda entry: entry.rid not in left, failure)

    def _leave(self) -> None:
        """Compute nothing more of what other frontends go on with."""
        for run in self._kept.for_others:
            run.leave()
            self._failover.abort(AbortReq(rid=run.kept.rid))
            self._left.append(run)
