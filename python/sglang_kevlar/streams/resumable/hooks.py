"""The `RequestHooks` that record a stream's outputs, and restore the record of a lost frontend or a lost server."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from sglang.srt.managers.io_struct import AbortReq

from sglang_kevlar.cluster import wire
from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded, RestoreError
from sglang_kevlar.upstream.adapter import outputs_api

#: how many requests of a batch are placed or ended in one event loop iteration
REQUESTS_PER_ITERATION = 16
#: bounds the outputs that all restores deliver in one iteration: a lost server leaves hundreds of streams at once
_restore_steps = PerIterationLimiter(16)


class ResumableStreamHooks(RequestHooks):
    def __init__(self, failover: SglangFailover) -> None:
        self._failover = failover
        self._dispatcher = failover.dispatcher

    def place(self, request: InFlight) -> bool:
        """A request that a lost frontend had accepted goes ahead of new ones, after its record is restored."""
        assert isinstance(request, SglangRequest)
        progress = _progress_of(request)
        if progress is None or not progress.add_request(request) or (recorded := progress.recorded) is None:
            return False
        if not recorded.request_count:
            self._dispatcher.place_first(request)
        elif recorded.requests is None:
            self._failover.spawn(self._resume([request], recorded, None))
        else:
            recorded.requests.append(request)
            if len(recorded.requests) == recorded.request_count:
                self._failover.spawn(self._restore(recorded.requests, progress, recorded))
        return True

    def on_outputs(self, batch: Any, rows: Mapping[int, InFlight]) -> None:
        recorded = {
            row: progress
            for row, request in rows.items()
            if (progress := _progress_of(request)) is not None and progress.is_recorded
            if progress.unrecordable is None and not progress.add_short(batch, row)
        }
        if recorded:
            messages.write(batch, recorded, {row: rows[row].takeover_state() for row in recorded})

    async def _restore(self, requests: list[SglangRequest], progress: Progress, recorded: Recorded) -> None:
        """Give the endpoint each recorded output when it asks for the next one. Then let groups resume the requests.

        ``requests`` grows meanwhile, by those of a batch that have no output in the record.
        """
        failure = progress.refusal_before_restore(requests)
        try:
            if failure is None and await self._restore_outputs(requests, progress, recorded):
                failure = progress.refusal_after_restore()
        except (RestoreError, wire.NotEncodableError) as problem:
            failure = progress.refusal_of_restore(requests[0].entry.rid, str(problem))
        recorded.requests = None
        await self._resume(requests, recorded, failure)

    async def _restore_outputs(self, requests: Sequence[SglangRequest], progress: Progress, recorded: Recorded) -> bool:
        """Returns whether the endpoint has handled them all. Raises what `Progress.read` does."""
        if recorded.outputs:
            await recorded.wanted()
        for step, output in enumerate(progress.outputs_to_restore()):
            await _restore_steps.passed(len(recorded.outputs) - step)  # the streams resume one after the other
            async with self._failover.lock:
                for message in output:
                    if recorded.left:
                        return False
                    number, batch, state = progress.read(message)
                    if not self._is_in_flight(requests[number]):  # it was aborted
                        recorded.leave()
                        return False
                    await self._restore_message(requests[number], progress, batch, state)
            await recorded.wanted()
        return not recorded.left

    async def _restore_message(
        self, request: SglangRequest, progress: Progress, batch: Any, state: TakeoverState
    ) -> None:
        entry = request.entry
        batch.rids[0] = entry.rid
        self._failover.journal.take_over(entry, outputs_api.tokens(batch, 0), state)
        progress.on_restored(batch, request)
        if state.is_shown:
            batch.customized_info = {}  # see `OutputMixin.deliver`
        assert request.outcome is not None
        request.outcome.first_token = True
        request.ended = batch.finished_reasons[0] is not None
        await self._failover.clients.deliver(batch)
        if request.ended:
            self._dispatcher.close(entry)

    async def _resume(self, requests: Sequence[SglangRequest], recorded: Recorded, failure: Failure | None) -> None:
        """Place the requests that have not ended in the restore, or end them as the record or ``failure`` says."""
        dispatcher = self._dispatcher
        if failure is None and recorded.failure is not None:
            failure = Failure(*recorded.failure)  # type: ignore[arg-type]
        for chunk in range(0, len(requests), REQUESTS_PER_ITERATION):
            async with self._failover.lock:
                for request in filter(self._is_in_flight, requests[chunk : chunk + REQUESTS_PER_ITERATION]):
                    if failure is not None:
                        dispatcher.refuse(request, failure)
                    elif recorded.ended or recorded.left or request.abort_requested:
                        dispatcher.end_aborted(request, AbortReq(rid=request.entry.rid))
                    else:
                        self._failover.journal.end_takeover(request.entry)
                        request.waits_since = clock.monotonic()
                        dispatcher.detector.on_arrival(request)  # a record does not clear a suspect
                        dispatcher.place_first(request)
            await asyncio.sleep(0)

    def _is_in_flight(self, request: SglangRequest) -> bool:
        return self._dispatcher.in_flight.get(request.entry.rid) is request


def _progress_of(request: InFlight) -> Progress | None:
    outcome = request.outcome
    # This runs for each output row, so the type is not checked: only this package sets the two fields.
    return outcome.kept or outcome.carried if isinstance(outcome, RequestOutcome) else None  # type: ignore[return-value]
