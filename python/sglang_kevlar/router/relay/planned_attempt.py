"""The attempt of a planned move (`core.planned_moves`): resumes a stream from its record while its origin runs on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from sglang_kevlar.core.stall import LONG_STALL_S
from sglang_kevlar.router.relay.attempt import RelayAttempt
from sglang_kevlar.router.relay.record import CarriedRecord
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, RelayedStream
from sglang_kevlar.router.relay.worker_client import RecordExchange
from sglang_kevlar.router.workers.faults import FaultError
from sglang_kevlar.router.workers.http import ServerConnection
from sglang_kevlar.router.workers.pd_pairs import PrefillRefusedError

#: How long a client waits for the target's first token. The expected time of a prefill is added.
ACCEPT_TIMEOUT_S = LONG_STALL_S
#: At the holder of its KV, a stream takes this share of its output in the prefill throttle, and at least so many
#: tokens. So 32 short streams are replayed at once, or four of 8,000 tokens.
REPLAY_SHARE = 0.25
MIN_REPLAY_TOKENS = 256


class PlannedAttempt(RelayAttempt):
    #: the target's response, from its first token until `_rest_of_stream` takes it
    _accepted: RecordExchange | None = None

    async def _serve(self) -> None:
        try:
            async with AsyncExitStack() as exchange:
                self._accepted = _within(exchange, await self._take_over(exchange))
                await super()._serve()
        except (CannotResumeError, PrefillRefusedError) as refusal:
            self._drop(str(refusal), may_try_others=True)
        except (OSError, FaultError) as error:
            self._drop(str(error) or "that group has sent no token in time", may_try_others=False)
        finally:
            self._drop("its attempt there was cancelled", may_try_others=False)

    def _throttled_tokens_at_holder(self) -> int:
        """A stream waits in the router, where its client still gets the origin's tokens."""
        return max(MIN_REPLAY_TOKENS, int(REPLAY_SHARE * self._request.events))

    def _drop(self, why: str, may_try_others: bool) -> None:
        """Give the move up. This does nothing once the move is committed or dropped."""
        self._context.failover.drainer.planned.drop(self._request, self._attempt, why, may_try_others)

    async def _take_over(self, exchange: AsyncExitStack) -> ServerConnection:
        """Returns the connection with the rest of the stream, once this attempt is the current one.

        Raises CannotResumeError if the target refuses, and OSError or FaultError if it fails.
        """
        origin, own = self._request.task, asyncio.current_task()
        assert origin is not None and own is not None

        def cancel(_: object) -> None:
            own.cancel()

        origin.add_done_callback(cancel)  # the stream has ended there, or fails over
        try:
            await self._wait_for_turn()  # the client gets its tokens meanwhile
            return await self._ask_target(exchange)
        finally:
            origin.remove_done_callback(cancel)

    async def _ask_target(self, exchange: AsyncExitStack) -> ServerConnection:
        request, channel = self._request, self._channel
        stream, record, withhold_output = request.stream, request.record, request.withhold_output
        if stream is None or record is None or withhold_output is None or not record.is_usable:
            raise CannotResumeError("it has no record any more")
        self._check_model()
        self._worker.event_end = stream.event_end
        self._worker.has_earlier_try = channel.group in request.sent_to
        request.sent_to.add(channel.group)
        prefill_s = (request.prompt.tokens + request.events) * channel.lifecycle.prefill_time.usual_token_s
        withhold_output(True)
        try:
            is_unchanged = _watch(record)
            async with asyncio.timeout(ACCEPT_TIMEOUT_S + prefill_s):
                connection = await exchange.enter_async_context(super()._rest_of_stream(stream, record))
                await self._worker.wait_for_output(connection)
            if not await self._context.failover.drainer.planned.commit(request, self._attempt, is_unchanged):
                raise CannotResumeError("the move is no longer certain to help")
            return connection
        finally:
            withhold_output(False)

    def _rest_of_stream(self, stream: RelayedStream, record: CarriedRecord) -> RecordExchange:
        accepted, self._accepted = self._accepted, None
        return accepted or super()._rest_of_stream(stream, record)


def _watch(record: CarriedRecord) -> Callable[[], bool]:
    """A function that returns whether the record is still as it is now."""
    point = record.point
    return lambda: record.point == point


@asynccontextmanager
async def _within(exchange: AsyncExitStack, connection: ServerConnection) -> AsyncIterator[ServerConnection]:
    """End an exchange that has begun with the block."""
    async with exchange:
        yield connection
