"""One attempt of a relayed request: forwards the request to a worker, or resumes its stream there."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.dispatcher import UNKNOWN_ADAPTER
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.faults import Fault, FaultKind
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.marks import why_truncated
from sglang_kevlar.core.weights_identity import Match
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.http_common.midstream_errors import is_stream
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.metrics import NoFailover
from sglang_kevlar.observability.stalls import STALL_MIN_S, StallDetector
from sglang_kevlar.pod_protocol.carried_record import RECORD_HEADER
from sglang_kevlar.router.relay import pd_requests
from sglang_kevlar.router.relay.direct_path import DirectPath
from sglang_kevlar.router.relay.http_request import response_headers
from sglang_kevlar.router.relay.migration_report import MigrationReport
from sglang_kevlar.router.relay.mode_report import ModeReport
from sglang_kevlar.router.relay.record import CarriedRecord
from sglang_kevlar.router.relay.request import RelayedRequest
from sglang_kevlar.router.relay.resume import routes
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    OtherPromptError,
    OtherWeightsError,
    RelayedStream,
    ResumeSettings,
    WorkerRefusedError,
)
from sglang_kevlar.router.relay.resume.transcript import TranscriptLostError
from sglang_kevlar.router.relay.worker_client import RecordExchange, WorkerClient, runs_model
from sglang_kevlar.router.relay.worker_events import ERROR_EVENT, ERROR_EVENTS, FaultGate, fault_in_body
from sglang_kevlar.router.shared.media import UNCHECKED_MEDIA
from sglang_kevlar.router.workers import faults
from sglang_kevlar.router.workers.faults import FaultError, ResendError
from sglang_kevlar.router.workers.http import ServerConnection, parsed
from sglang_kevlar.router.workers.pd_pairs import PrefillRefusedError
from sglang_kevlar.router.workers.worker_channel import NATIVE_PATH, ChannelTask, WorkerChannel

logger = logging.getLogger(__name__)

#: A request that is not streamed shows no first token. It counts as prefilled once its worker answers a poll after
#: this time. A worker whose scheduler has crashed answers none, but keeps its connections open for some seconds.
PRESUMED_PREFILL_S = 2.0
#: A response that is not streamed is buffered up to this size, so that it can be requested again until it is complete.
MAX_BUFFERED_BYTES = 16 << 20
#: SGLang's limits on the output of a request that has none. Other routes generate to the end of the context.
_DEFAULT_OUTPUT_LIMITS = {"/generate": 128, "/v1/completions": 16, "/api/chat": 2048, "/api/generate": 2048}


@dataclass(frozen=True)
class RelayContext:
    """What all attempts of a router share."""

    failover: Failover[Any]
    events: FailoverEvents
    latency: RollingLatency
    stalls: StallDetector
    modes: ModeReport
    settings: ResumeSettings


class RelayAttempt(ChannelTask):
    """It is also the `resume.stream.Client` of its stream."""

    def __init__(self, context: RelayContext, request: RelayedRequest, attempt: Attempt) -> None:
        self.rid = attempt.wire_rid
        self._context, self._request, self._attempt = context, request, attempt
        self._entry, self._response = request.entry, request.response
        self._channel: WorkerChannel
        self._worker: WorkerClient
        #: whether the client has got an error from this worker
        self._is_refusal = False
        #: whether this worker supports a shorter context than others do or did
        self._is_on_short_worker = False
        #: whether the response is one document that is too large to buffer
        self._is_large_body = False
        #: see `RelayedRequest.withhold_output`
        self._is_withheld = False
        self._has_had_turn = False

    def _is_current(self) -> bool:
        """False once the attempt is fenced, or the request has ended."""
        return self._entry.attempt is self._attempt

    async def run(self, channel: WorkerChannel) -> None:
        request = self._request
        self._channel = channel
        self._is_on_short_worker = self._context.failover.groups.limits.is_short(channel.server.limits)
        worker = WorkerClient(channel, self.rid, request.job.http, request.prompt, self._on_sending, self._is_current)
        self._worker = worker
        channel.paths[self.rid] = request.job.http.path
        if request.job.http.path == NATIVE_PATH:
            worker.on_abort = request.withheld_abort.keep_event
        try:
            await self._serve()
        finally:
            del self._worker  # break the reference cycle, which would keep the body until the next garbage collection

    async def _serve(self) -> None:
        request, channel, worker = self._request, self._channel, self._worker
        if self._entry.redirects:
            report = MigrationReport(self._context.events, self._entry, request.job.http.path, channel.server)
            request.migration = worker.migration = report
        previous, request.task = request.task, asyncio.current_task()
        try:
            if previous is not None:
                await asyncio.wait([previous])  # it is cancelled, and must let go of the stream first
            self._response.on_congestion = self._update_reading
            self._update_reading()
            if request.delivered_tokens and not request.target_compares_weights:
                await channel.confirm_weights(self.rid)
            if self._entry.redirects and not self._has_had_turn:
                await self._wait_for_turn()
            await self._run_with_resends()
        except (CannotResumeError, TranscriptLostError) as why:
            may_return = isinstance(why, CannotResumeError) and request.origin is not None
            if may_return or isinstance(why, OtherWeightsError):
                await channel.recover(self.rid, faults.not_resumed(str(why)))
            cause = "its worker was lost" if request.origin is None else "it has left its worker"
            self._refuse(Failure(502, f"{cause}, and it cannot be resumed: {why}", "not_continuable"))
        except PrefillRefusedError as refused:
            self._refuse(Failure(refused.status, str(refused), "invalid"))
        except Exception as error:  # otherwise the client would wait forever
            if self._is_current():
                self._context.failover.dispatcher.fail(self._entry.rid, error)
        finally:
            self._response.on_congestion = lambda: None

    async def _wait_for_turn(self) -> None:
        """Wait until the worker may resume one more migrated stream."""
        request, channel = self._request, self._channel
        self._has_had_turn = True
        needs_prefill = request.kv_holder != channel.group
        tokens = request.prompt.tokens + request.events if needs_prefill else self._throttled_tokens_at_holder()
        if request.events and tokens:
            await channel.admit_migrated(self.rid, tokens, request.job.http.fields.get("priority"))

    def _throttled_tokens_at_holder(self) -> int:
        """A stream that has stalled already waits in the pod, which paces its replays."""
        return 0

    def _update_reading(self) -> None:
        self._worker.set_reading(not (self._response.is_congested or self._is_withheld))

    async def _run_with_resends(self) -> None:
        """Returns when the request has ended. If it leaves this worker, the task is cancelled."""
        channel, request = self._channel, self._request
        while self._is_current():
            is_repeated = self._entry.resends > 0 or self._entry.moves > 0
            self._worker.has_earlier_try = is_repeated and channel.group in request.sent_to
            request.sent_to.add(channel.group)
            try:
                return await (self._resume() if self._response.has_started else self._forward())
            except ResendError:
                continue
            except (OSError, FaultError) as error:
                fault = faults.of_error(error, channel.http.url)
            if self._response.has_started and request.stream is not None and request.stream.is_complete:
                return self._finish()
            if not await channel.recover(self.rid, fault):
                if fault.kind is FaultKind.QUEUE_FULL:
                    return self._refuse(Failure(503, fault.message, "queue_full", RETRY_AFTER_S))
                return self._refuse(Failure(fault.status, fault.message, "internal"))

    def _on_sending(self) -> None:
        if not self._is_current():
            return
        journal, entry, job = self._context.failover.journal, self._entry, self._request.job
        if not job.is_idempotent:
            journal.forbid_resume(entry, "a request to a route that the router does not know is not sent twice")
        if job.reason is not None:
            self._channel.accepted(self.rid, self._on_started)

    def _on_started(self) -> None:
        if self._is_current():
            self._context.failover.journal.mark_started(self._entry, recomputed_tokens=0)

    # ---- the client has nothing yet ------------------------------------------------------------------------------

    async def _forward(self) -> None:
        request, http, facts = self._request, self._request.job.http, self._channel.server
        request.forget_stream()
        request.stream, request.record, request.first_facts = None, None, facts
        presumed_prefill = None
        if http.is_streamed and http.method in (b"POST", b"PUT"):
            request.stream = routes.open_stream(http.path, http.body, http.fields, facts, self._context.settings)
        else:
            presumed_prefill = asyncio.get_running_loop().call_later(
                PRESUMED_PREFILL_S, self._channel.on_next_answer.append, self._presume_prefilled
            )
        body = http.body if request.stream is None else request.stream.first_body
        if asks_record := request.stream is not None and facts.writes_records:
            request.record = CarriedRecord(self._context.settings.budget)
        try:
            exchange = self._worker.forward(body, request.job.is_idempotent, lambda: request.events, asks_record)
            async with exchange as (status, connection):
                streams = self._is_stream(status, connection)
                needs_prefill = status == 200 and pd_requests.wants_prompt_logprobs(http.path, http.fields)
                prefilled = await self._worker.prefill.computed() if needs_prefill else None
                if http.method == b"HEAD":
                    self._start(status, connection, b"")
                    connection.close()  # the parser would wait for a body
                elif streams and status == 200 and request.stream is not None:
                    await self._forward_stream(connection, request.stream, prefilled)
                elif prefilled is not None:
                    whole = pd_requests.response_with_prompt_logprobs(await connection.read(), prefilled)
                    connection.headers[:] = [(b"content-type", b"application/json")]  # the length has changed
                    await self._respond(status, connection, whole)
                else:
                    await self._forward_opaque(status, connection, streams)
        finally:
            if presumed_prefill is not None:
                presumed_prefill.cancel()
        self._finish()

    def _is_stream(self, status: int, connection: ServerConnection) -> bool:
        """Restores the ``Content-Type`` of a stream, if a proxy has removed it."""
        if is_stream({"headers": connection.headers}):
            return True
        stream = self._request.stream
        if stream is None or status != 200:
            return False
        if any(name in (b"content-type", b"content-length") for name, _ in connection.headers):
            return _has_record(connection)  # which must not reach the client
        content_type = b"application/x-ndjson" if stream.event_end == b"\n" else b"text/event-stream"
        connection.headers.append((b"content-type", content_type))
        return True

    async def _forward_stream(self, connection: ServerConnection, stream: RelayedStream, prefilled: Any) -> None:
        """Forward a stream from its start, or from where its record ends.

        ``prefilled``: the prefill worker's response, if the events lack its log-probs.
        """
        channel, entry, attempt, response = self._channel, self._entry, self._attempt, self._response
        forward, write, record = stream.forward, self._write, self._request.record
        report = self._report_reader(stream)

        def take(events: bytes) -> None:
            if entry.attempt is not attempt:
                return
            if record is not None:
                record.count(events)
            if report is not None:
                events = report(events)
            if events := forward(events):
                if not response.has_started:
                    self._start(200, connection, events)
                write(events)
            # A worker opens a response, and refuses it, without its scheduler.
            if (entry.had_token or stream.has_tokens) and not self._is_refusal:
                channel.tokens += 1

        def complete_and_take(events: bytes) -> None:
            take(pd_requests.events_with_prompt_logprobs(events, prefilled))

        direct: DirectPath | None = None

        def open_direct_path(gate: FaultGate) -> None:
            nonlocal direct
            if self._why_truncated():
                gate.marks += response_marks.LENGTH_HINTS
                if stream.sends_faults_with_done:  # the direct path would not look for marks
                    return
            if stream.is_verbatim and prefilled is None and report is None:
                direct = DirectPath(self._request, attempt, channel, self._context.latency, forward, gate)
                connection.bypass = direct.copy if record is None else direct.copy_without_record
                self._request.unrecorded_events = direct.count_unrecorded

        def withhold_output(is_withheld: bool) -> None:
            self._is_withheld = is_withheld
            if self._is_current():
                self._update_reading()
                if direct is not None:
                    direct.flush()

        self._request.withhold_output = None if record is None else withhold_output
        # A refusal that the router expects is returned as the worker sends it, without the headers of relay mode.
        if stream.has_early_headers and not response.is_open and self._request.job.reason != "refused":
            response.open(self._headers(connection))
        self._worker.event_end = stream.event_end
        consumer = take if prefilled is None else complete_and_take
        try:
            await self._worker.give_events(
                connection, stream.path, consumer, lambda: entry.had_token, open_direct_path, record
            )
        finally:
            self._request.unrecorded_events = int
            self._request.withhold_output = None
            # The transcript of a request that has ended is freed.
            if direct is not None and self._context.failover.journal.get(entry.rid) is entry:
                direct.flush()
        if not stream.is_complete:
            raise ConnectionError("the stream ended before its last event")

    def _report_reader(self, stream: RelayedStream) -> Callable[[bytes], bytes] | None:
        """What passes a worker's events through the report of a migration; None if that needs none of them."""
        migration, record = self._worker.migration, self._request.record
        if migration is None:
            return None
        if record is not None and self._response.has_started:
            record.on_counts = migration.counts_reader()
            return None  # the worker itself writes the counts into ``meta_info``
        read_usage = migration.reader(stream.path, stream.request)

        def read_and_mark(events: bytes) -> bytes:
            read_usage(events)
            return migration.marked_events(events)

        return read_and_mark

    async def _forward_opaque(self, status: int, connection: ServerConnection, streams: bool) -> None:
        """Forward a response that cannot be resumed. Unless it is a stream, it is held back until it is complete."""
        buffered = bytearray()
        shows_progress = status == 200 and runs_model(self._request.job.http.method, self._request.job.http.path)

        def take(chunk: bytes) -> None:
            if shows_progress and streams:
                self._channel.tokens += 1
            if not self._is_current():
                return
            if not self._response.has_started:
                buffered.extend(chunk)
                if (status != 200 or not streams) and len(buffered) <= MAX_BUFFERED_BYTES:
                    return
                why = "relay mode cannot resume a response of this route"
                self._context.failover.journal.forbid_resume(self._entry, why)
                chunk = bytes(buffered)
                self._is_large_body = not streams
                if status == 200 and self._is_large_body and self._entry.marks:
                    chunk = response_marks.in_body(chunk, self._entry.marks)
                    connection.headers[:] = [each for each in connection.headers if each[0] != b"content-length"]
                self._start(status, connection, chunk)
                buffered.clear()
            self._write(chunk)

        self._request.stream = None
        await connection.give(take)
        if not self._response.has_started:
            await self._respond(status, connection, bytes(buffered))

    async def _respond(self, status: int, connection: ServerConnection, body: bytes) -> None:
        """Give the client a whole response, unless it reports a fault. Raises ResendError, FaultError."""
        channel, path = self._channel, self._request.job.http.path
        await channel.check_sender(path, status, body)
        if status == 200 and runs_model(self._request.job.http.method, path):
            channel.tokens += 1
        fault: Fault | None = None
        if status == 404 and path.startswith("/v1/responses"):
            fault = Fault(FaultKind.NOT_STORED, status, "another worker may have stored the response")
        elif status != 200:
            await self._worker.check_status(status, parsed(body))
        elif routes.is_resumable(path):
            fault = fault_in_body(body, path, channel.pairs is not None)
        as_sent = body
        if fault is not None and fault.kind is FaultKind.ABORT and path == NATIVE_PATH:
            body = self._request.withheld_abort.keep_body(body)
        if fault is not None and await channel.recover(self.rid, fault):
            raise ResendError
        if self._is_current():
            self._send_whole(status, connection, body, as_sent)

    def _send_whole(self, status: int, connection: ServerConnection, body: bytes, as_sent: bytes) -> None:
        """``as_sent``: this worker's response, which ``body`` may replace."""
        if status == 200 and (migration := self._worker.migration) is not None:
            migration.read_body(as_sent)
            body = migration.marked(body)
        if self._is_on_short_worker:
            self._mark_if_truncated(body)
        if status == 200 and self._entry.marks:
            body = response_marks.in_body(body, self._entry.marks)
        if body is not as_sent:
            connection.headers[:] = [
                (name, b"%d" % len(body) if name.lower() == b"content-length" else value)
                for name, value in connection.headers
            ]
        self._start(status, connection, b"")
        self._response.finish(body)
        self._note_progress()

    def _start(self, status: int, connection: ServerConnection, first_chunk: bytes) -> None:
        self._is_refusal = status >= 400 or first_chunk.startswith(ERROR_EVENT)
        self._response.start(status, self._headers(connection))

    def _headers(self, connection: ServerConnection) -> list[tuple[bytes, bytes]]:
        """Counts the response, unless the client has its headers already."""
        headers = [*response_headers(connection.headers, self._channel.http.url)]
        if self._request.record is not None and self._request.stream is not None:  # the stream becomes shorter
            headers = [header for header in headers if header[0] != b"content-length"]
        reason = None if self._response.is_open else self._request.job.reason
        if reason is not None and not (reason == "refused" and self._is_refusal):  # then both modes agree
            headers += self._context.modes.relayed(reason, self._why_unprotected(connection))
        return headers

    def _why_unprotected(self, connection: ServerConnection) -> NoFailover | None:
        if self._entry.non_resumable_reason is not None:
            return "route"
        stream, facts = self._request.stream, self._channel.server
        why = None if stream is None or self._is_refusal else stream.why_unprotected(facts)
        record = self._request.record
        will_have_record = record is not None and not record.is_dropped and _has_record(connection)
        if why is not None and will_have_record and self._context.settings.all_write_records():
            return None
        return None if why == "replay" and facts.info.get("enable_deterministic_inference") else why

    def _presume_prefilled(self) -> None:
        if self._is_current() and not self._entry.had_token:
            self._channel.prefilled(self.rid)
            self._context.failover.journal.presume_progress(self._entry)

    # ---- the client has part of a stream -------------------------------------------------------------------------

    async def _resume(self) -> None:
        stream = self._request.stream
        assert stream is not None, "other responses that have started are not resumed"
        if not stream.is_complete:
            self._check_model()
            self._worker.event_end = stream.event_end
            self._worker.on_marks = partial(self._context.failover.journal.add_marks, self._entry)
            if not await self._resume_from_record(stream):
                has_same_adapter = self._request.compare_adapter(self._channel.lifecycle) is Match.EQUAL
                if self._entry.redirects and not has_same_adapter:
                    self._context.failover.journal.add_mark(self._entry, "unknown_weights", UNKNOWN_ADAPTER)
                if self._request.has_linked_media:
                    self.mark_approximate(UNCHECKED_MEDIA)
                await stream.resume(self._worker, self)
        self._finish()

    def _check_model(self) -> None:
        """Raises CannotResumeError if this worker does not serve the model that has begun the stream."""
        assert self._request.first_facts is not None
        if difference := self._channel.server.difference(self._request.first_facts):
            raise CannotResumeError(f"{self._channel.http.url} serves another model: {difference}")

    def _rest_of_stream(self, stream: RelayedStream, record: CarriedRecord) -> RecordExchange:
        request, earlier_events = self._request, self._request.events
        return self._worker.forward_with_record(stream.first_body, record, lambda: request.events - earlier_events)

    async def _resume_from_record(self, stream: RelayedStream) -> bool:
        """Have the worker continue the stream as if its connection had never broken. Returns False if it cannot."""
        request, record = self._request, self._request.record
        if record is None:
            return False
        if record.is_usable and self._channel.server.writes_records:
            try:
                async with self._rest_of_stream(stream, record) as connection:
                    request.proven_difference = ""
                    await self._forward_stream(connection, stream, None)
                return True
            except OtherPromptError as why:
                request.proven_difference = str(why)
            except WorkerRefusedError as why:
                await self._on_record_refused(str(why))
        if request.proven_difference:
            await self._on_proven_difference(request.proven_difference)
        request.refused_by -= {self._channel.lifecycle}  # it has refused only the record
        record.drop()  # it will lack the events of any other method
        return False

    async def _on_record_refused(self, why: str) -> None:
        """This worker cannot judge the record. Returns if the stream should resume here by another method."""
        request, origin = self._request, self._request.origin
        logger.warning(
            "Request %s cannot resume from its record on %s: %s", self._entry.rid, self._channel.http.url, why
        )
        may_return = origin is not None and origin.is_ready and not origin.is_stalled
        needs_record = request.has_linked_media or not request.is_exact_without_record
        # The next worker may have other files for the adapter, which would end a stream that this one can resume.
        is_safe_to_leave = may_return or request.adapter is None
        if needs_record and is_safe_to_leave and not request.proven_difference:
            if origin is not None and not may_return:
                request.refused_by |= {origin}  # another method is better than a wait there
            await self._channel.recover(self.rid, faults.not_resumed(why, groups_differ=True))

    async def _on_proven_difference(self, why: str) -> None:
        """Try other workers, and then the one that the stream has left. Raises OtherPromptError if none takes it."""
        request, origin = self._request, self._request.origin
        logger.warning("Request %s does not resume on %s: %s", self._entry.rid, self._channel.http.url, why)
        await self._channel.recover(self.rid, faults.not_resumed(why, groups_differ=True))
        # A planned move must not end a stream. Even its origin refuses one whose template renders at random.
        has_left_by_choice = origin is not None and origin.is_ready and not request.has_linked_media
        if not has_left_by_choice:
            raise OtherPromptError(why)
        self.mark_approximate(why)

    @property
    def redirects(self) -> int:
        return self._entry.redirects

    def write(self, events: bytes) -> None:
        if events and self._is_current():
            self._write(events)

    def mark_approximate(self, why: str) -> None:
        if self._context.settings.exact_only:
            raise CannotResumeError(f"{why} (--moved-answers exact)")
        earlier = self._entry.marks.get("approximate")
        if why != earlier:
            self._context.events.approximate(self._entry.rid, why, first=earlier is None)
            self._context.failover.journal.add_mark(self._entry, "approximate", why)

    # ---- output and end ------------------------------------------------------------------------------------------

    def _write(self, events: bytes) -> None:
        request, entry, now = self._request, self._entry, clock.monotonic()
        if self._is_on_short_worker:
            self._mark_if_truncated(events)
        if entry.marks and not self._is_large_body:
            events = response_marks.in_events(events, entry.marks)
        if events.startswith(ERROR_EVENTS):
            self._context.events.failed(entry.rid)
        self._response.write(events, now)
        since = request.waits_since
        if entry.had_token and not entry.is_progress_presumed:
            if now - since > STALL_MIN_S and not self._has_generated_after(since):
                self._context.stalls.on_output(self._channel.lifecycle, entry.rid, since, now, 1, False)
        elif request.stream is None or request.stream.has_tokens:
            self._note_progress()
        else:
            return
        if not self._is_large_body:
            self._context.latency.tokens(now, now - since, 1, not request.events)
        request.waits_since = now
        request.events += 1

    def _has_generated_after(self, last_event_at: float) -> bool:
        """Whether the worker has reported later tokens, which its parser has held back."""
        tokens_since = self._context.events.tokens_since(self._attempt.group, self._attempt.epoch)
        return tokens_since > last_event_at + STALL_MIN_S / 2

    def _mark_if_truncated(self, output: bytes) -> None:
        if (why := self._why_truncated()) and response_marks.ends_by_length(output):
            self._context.failover.journal.add_mark(self._entry, "truncated", why)

    def _why_truncated(self) -> str:
        """If the response ends by its length: why that is early. Empty if the request's own limit comes first."""
        request, limits = self._request, self._channel.server.limits
        if not self._is_on_short_worker or not runs_model(request.job.http.method, request.job.http.path):
            return ""
        limit = request.max_new_tokens or _DEFAULT_OUTPUT_LIMITS.get(request.job.http.path)
        # SGLang 1.0 refuses a limit that does not fit, and 0.5 lowers it by itself.
        is_lowered = self._channel.server.is_before_1_0 and request.prompt.tokens + (limit or 0) > limits.max_req_len
        is_early = limit is None or is_lowered or self.rid in self._channel.output_limits
        return why_truncated(limits.max_req_len) if is_early else ""

    def _note_progress(self) -> None:
        self._worker.on_first_output()
        self._context.failover.journal.mark_progress(self._entry)
        self._note_served(has_ended=False)
        if self._worker.migration is not None:
            last_output_at = self._request.waits_since if self._request.events else None
            self._worker.migration.on_resumed(last_output_at, self._take_held_back_s())
            self._context.failover.dispatcher.pump()  # suspects wait until the migrated streams have resumed

    def _take_held_back_s(self) -> float | None:
        """For how long the worker has kept its first token from the router; None if that is unknown."""
        if not self._request.job.http.is_streamed:
            return None
        if (record := self._request.record) is None:
            return 0.0
        held_back_s, record.held_back_s = record.held_back_s, 0.0
        return held_back_s

    def _finish(self) -> None:
        if self._is_current():
            if self._is_refusal:
                self._context.events.failed(self._entry.rid)
            self._response.finish()
            self._note_served(has_ended=True)
            self._context.failover.dispatcher.close(self._entry)
            self._context.failover.dispatcher.pump()

    def _refuse(self, failure: Failure) -> None:
        if self._is_current():
            named = replace(failure, message=f"request {self._entry.rid}: {failure.message}")
            self._context.failover.dispatcher.refuse(self._request, named)

    def _note_served(self, has_ended: bool) -> None:
        """If another worker has failed the request, this shows that the request was not the cause."""
        budget = self._request.budget
        if budget is not None and not budget.has_passed_on and not self._is_refusal:
            self._context.failover.retries.on_served(self._request, has_ended)


def _has_record(connection: ServerConnection) -> bool:
    return any(name == RECORD_HEADER for name, _ in connection.headers)
