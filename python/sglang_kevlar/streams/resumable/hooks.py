"""The `RequestHooks` of resumable streams: they record outputs, and replay a lost frontend's record."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang.srt.managers.io_struct import AbortReq

from sglang_kevlar.cluster import wire
from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.upstream.adapter import outputs_api


class ResumableStreamHooks(RequestHooks):
    def __init__(self, failover: SglangFailover) -> None:
        self._failover = failover
        self._dispatcher = failover.dispatcher

    def place(self, request: InFlight) -> bool:
        """A request that a lost frontend had accepted goes ahead of new ones, after its record is replayed."""
        assert isinstance(request, SglangRequest)
        if (progress := _progress_of(request)) is None:
            return False
        progress.count_request()
        if (recorded := progress.recorded) is None:
            return False
        if recorded.outputs or recorded.ended:
            self._failover.spawn(self._replay(request, progress, recorded))
        else:
            self._dispatcher.place_first(request)
        return True

    def on_outputs(self, batch: Any, rows: Mapping[int, InFlight]) -> None:
        recorded = {
            row: progress
            for row, request in rows.items()
            if (progress := _progress_of(request)) is not None and progress.is_recorded
            if progress.unrecordable is None
        }
        if recorded:
            messages.write(batch, recorded, {row: rows[row].takeover_state() for row in recorded})

    async def _replay(self, request: SglangRequest, progress: Progress, recorded: Recorded) -> None:
        """Give the endpoint each recorded output when it asks for the next one. Then let a group resume the request."""
        rid, dispatcher = request.entry.rid, self._dispatcher
        for output in recorded.outputs:
            await recorded.wanted()
            async with self._failover.lock:
                for message in output:
                    if dispatcher.in_flight.get(rid) is not request:
                        return
                    if recorded.left:
                        dispatcher.end_aborted(request, AbortReq(rid=rid))
                        return
                    await self._replay_message(request, progress, message)
            if dispatcher.in_flight.get(rid) is not request:
                return
        if recorded.outputs:
            await recorded.wanted()
        async with self._failover.lock:
            if dispatcher.in_flight.get(rid) is not request:
                return
            if recorded.failure is not None:
                dispatcher.refuse(request, Failure(*recorded.failure))  # type: ignore[arg-type]
            elif recorded.ended or recorded.left or request.abort_requested:
                dispatcher.end_aborted(request, AbortReq(rid=rid))
            else:
                self._failover.journal.end_takeover(request.entry)
                request.waits_since = clock.monotonic()
                dispatcher.place_first(request)

    async def _replay_message(self, request: SglangRequest, progress: Progress, message: Any) -> None:
        entry = request.entry
        try:
            batch, state = messages.read(message)
        except wire.NotEncodableError as problem:
            why = f"request {entry.rid}: the record from its lost frontend cannot be replayed: {problem}"
            self._dispatcher.refuse(request, Failure(500, why, "not_continuable"))
            return
        batch.rids[0] = entry.rid
        self._failover.journal.take_over(entry, outputs_api.tokens(batch, 0), state)
        assert request.outcome is not None
        state = request.takeover_state()
        if progress.is_recorded:
            messages.write(batch, {0: progress}, {0: state})
        if state.is_shown:
            batch.customized_info = {}  # see `OutputMixin.deliver`
        request.outcome.first_token = True
        request.ended = batch.finished_reasons[0] is not None
        await self._failover.clients.deliver(batch)
        if request.ended:
            self._dispatcher.close(entry)


def _progress_of(request: InFlight) -> Progress | None:
    outcome = request.outcome
    # This runs for each output row, so the type is not checked: only `Run.begin` sets `kept`.
    return outcome.kept if isinstance(outcome, RequestOutcome) else None  # type: ignore[return-value]
