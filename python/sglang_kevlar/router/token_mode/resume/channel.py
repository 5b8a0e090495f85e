"""Token mode's channel to an external worker: turns SGLang's messages into ``/generate`` requests, and back."""

from __future__ import annotations

import asyncio
import copy
import itertools
import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import (
    AbortReq,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    FreezeGCReq,
    GetInternalStateReq,
    GetInternalStateReqOutput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
)
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.core import clock
from sglang_kevlar.core.faults import Fault
from sglang_kevlar.core.group_source import CannotSendError, Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.prefix_index import block_hashes
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.shared.media import has_linked_media
from sglang_kevlar.router.token_mode.resume import batches
from sglang_kevlar.router.token_mode.resume.body import asked, explicit
from sglang_kevlar.router.token_mode.resume.continuation import Segment, next_segment, within_limit
from sglang_kevlar.router.token_mode.resume.events import BadEventError, Event, EventReader, Failed, Meta
from sglang_kevlar.router.token_mode.resume.messages import ApproximateOutput, LinkedMediaOutput, WorkerFieldsOutput
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.token_mode.resume.response import DivergedError, Row, WorkerResponse
from sglang_kevlar.router.token_mode.resume.wire_ids import WireIds
from sglang_kevlar.router.workers import faults
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.faults import FaultError, ResendError
from sglang_kevlar.router.workers.http import EVENT_AND_CHUNK_END, JSON_HEADER, ServerConnection, message_of, parsed
from sglang_kevlar.router.workers.pd_pairs import PrefillRefusedError, PrefillRequest, Prompt
from sglang_kevlar.router.workers.senders import is_document
from sglang_kevlar.router.workers.worker_channel import CONTROL_TIMEOUT_S, WorkerChannel, WorkerEpoch
from sglang_kevlar.runtime.monitor.loads import together
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.worker.messages import StartedReqOutput, resume_of

logger = logging.getLogger(__name__)

#: Stream interval in tokens for non-streaming clients, on workers whose events are cumulative. SGLang itself reports
#: such requests as often.
NON_STREAMING_INTERVAL_TOKENS = 50
_CONTROL = (FlushCacheReqInput, GetInternalStateReq, FreezeGCReq)


@dataclass(eq=False)
class TokenModeChannels:
    """Opens token mode's channels, and has what they share."""

    #: called once the first worker is ready
    make_model: Callable[[], Model]
    #: returns the client's request for the id of an attempt
    original: Callable[[str], ClientRequest]
    #: `SglangFailover.token_sink`
    token_sink: Callable[[Channel, str], FastPathWriter | None]
    #: whether to fail a response that would resume only approximately
    exact_only: bool
    #: returns whether the channel's worker has a copy of an attempt's KV
    has_kv: Callable[[Channel, str], bool] = lambda channel, wire_rid: False

    @cached_property
    def model(self) -> Model:
        return self.make_model()

    def renew_model(self) -> None:
        """Rebuild the `Model` after the router's settings changed, which may change the tokens that end reasoning."""
        self.model = self.make_model()

    def open(self, epoch: WorkerEpoch) -> ExternalWorkerChannel:
        return ExternalWorkerChannel(epoch, self)


class _DirectReader:
    """Takes the events that only add text to a response. Its state is in one object, and not in the cells of a closure:
    with many streams, each object that a token touches is a miss in the CPU's cache."""

    __slots__ = ("_channel", "_is_aligned", "_reader", "_response", "sink")

    def __init__(self, channel: WorkerChannel, reader: EventReader, response: WorkerResponse) -> None:
        self._channel, self._reader, self._response = channel, reader, response
        #: None until the client's fast path is open
        self.sink: FastPathWriter | None = None
        #: whether the last read has ended with an event and its HTTP chunk
        self._is_aligned = False

    def take_read(self, read: bytes) -> bool:
        """Nearly every read is one chunk with the next tokens, which needs no HTTP parser. Several chunks are no valid
        JSON."""
        was_aligned, self._is_aligned = self._is_aligned, read.endswith(EVENT_AND_CHUNK_END)
        return was_aligned and self._is_aligned and self.take_event(read[read.find(b"\n") + 1 : -2])

    def take_event(self, data: bytes) -> bool:
        sink, reader = self.sink, self._reader
        if sink is None or (event := reader.plain(data)) is None or not self._response.give(event, sink):
            return False
        reader.passed(event)
        self._channel.tokens += len(event.output_ids)
        return True


class ExternalWorkerChannel(WorkerChannel):
    def __init__(self, epoch: WorkerEpoch, shared: TokenModeChannels) -> None:
        super().__init__(epoch)
        self._shared = shared
        self._wire_ids = WireIds()
        #: The id under which the worker currently knows each request.
        self._worker_rids: dict[str, str] = {}
        #: The last `WorkerFieldsOutput` of each request.
        self._fields: dict[str, dict[str, Any]] = {}
        self._rows: dict[str, Row] = {}

    def load(self) -> LoadSnapshot | None:
        try:
            loads = msgspec.convert(self.load_report, list[LoadSnapshot], strict=False)
        except msgspec.ValidationError:  # the report of another release
            return None
        return together(loads) if loads else None

    def refusal(self, message: Any) -> str | None:
        if isinstance(message, _CONTROL):
            return None
        return f"{self.http.url} is an external worker; send {type(message).__name__} to it directly"

    def resume_kind(self, request: InFlight) -> ResumeKind:
        if not isinstance(request, SglangRequest) or not isinstance(request.message, TokenizedGenerateReqInput):
            return ResumeKind.EXACT
        tokens = list(request.entry.delivered)
        try:
            body = asked(request.message, self._shared.original(request.attempt.wire_rid).parsed, self.server)
            segment = next_segment(request.message, body, tokens, self._shared.model, self.server)
        except (CannotResumeError, CannotSendError):
            return ResumeKind.UNSAFE
        except Exception:  # the request's own attempt would report that to its client
            logger.exception("Cannot tell how %s would resume request %r", self.http.url, request.entry.rid)
            return ResumeKind.UNSAFE
        if segment.offset < len(tokens) or (segment.approximate and self._shared.exact_only):
            return ResumeKind.UNSAFE
        return ResumeKind.APPROXIMATE if segment.approximate else ResumeKind.EXACT

    def send(self, message: Any) -> None:
        if self.closed:
            return
        if isinstance(message, TokenizedGenerateReqInput | TokenizedEmbeddingReqInput):
            generates = isinstance(message, TokenizedGenerateReqInput)
            client = self._shared.original(message.rid)
            original = client.parsed
            body = asked(message, original, self.server)
            if generates and self.server.repeats and original is not None and not original.stream:
                params = message.sampling_params = copy.copy(message.sampling_params)
                params.stream_interval = max(NON_STREAMING_INTERVAL_TOKENS, params.stream_interval or 0)
            prompt = message.input_ids or ()
            if generates and (rank := self.choose_rank(len(prompt), lambda: block_hashes([*prompt]))) is not None:
                body.setdefault(self.server.dp_rank_field, rank)
            self._start(message.rid, self._handle(message, body, client))
        elif isinstance(message, AbortReq):
            for rid in self._cancel(message):
                if (wire_rid := self._worker_rids.get(rid)) is not None:
                    self.abort_at_worker(wire_rid)
                self._rows.pop(rid, None)
                self._put_version(rid, self.lifecycle.identity.label or None)
                reason = message.finished_reason or {"type": "abort", "message": message.abort_message or "Aborted"}
                self.put(AbortReq(rid=rid, finished_reason=reason))
        elif isinstance(message, FlushCacheReqInput | GetInternalStateReq):
            self._spawn(self._control(message))
        else:
            super().send(message)

    # ---- one request ---------------------------------------------------------------------------------------------

    async def _handle(
        self,
        message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput,
        body: dict[str, Any],
        client: ClientRequest,
    ) -> None:
        rid = message.rid
        self.paths[rid] = client.path
        if has_linked_media(body):
            self.put(LinkedMediaOutput(rid))
        try:
            if isinstance(message, TokenizedGenerateReqInput):
                await self._generate(message, body, client)
            else:
                await self._embed(message, body, client)
        except Exception as error:  # otherwise the client would wait forever
            logger.exception("Cannot process the response of %s to request %r", self.http.url, rid)
            self._end(rid, 500, f"cannot process the response of {self.http.url}: {type(error).__name__}: {error}")
        finally:
            self._fields.pop(rid, None)
            self._release_id(rid)

    def _take_id(self, rid: str, client: ClientRequest, segment: int) -> str:
        self._release_id(rid)
        wire_rid = self._worker_rids[rid] = self._wire_ids.take(client.rid, rid, segment, clock.monotonic())
        return wire_rid

    def _release_id(self, rid: str) -> None:
        if (wire_rid := self._worker_rids.pop(rid, None)) is not None:
            self._wire_ids.release(wire_rid, clock.monotonic())

    async def _generate(self, message: TokenizedGenerateReqInput, body: dict[str, Any], client: ClientRequest) -> None:
        headers = client.header_lines(self.http.key is not None) + self.attempt_header(message.rid)
        rid, response = message.rid, WorkerResponse(message, self._shared.model)
        no_replay_reason = approximate = ""
        try:
            if response.tokens:
                await self.confirm_weights(rid)
            if response.tokens and not self._shared.has_kv(self, rid):
                await self.admit_migrated(rid, len(message.input_ids or ()) + len(response.tokens), message.priority)
            for number in range(1, 1_000_000):
                segment = next_segment(
                    message, body, response.tokens, self._shared.model, self.server, no_replay_reason
                )
                if segment.approximate and segment.approximate != approximate:
                    if self._shared.exact_only:
                        raise CannotResumeError(f"{segment.approximate} (--moved-answers exact)")
                    self.put(ApproximateOutput(rid, segment.approximate))
                    approximate = segment.approximate
                if (limit := self.output_limits.get(rid)) is not None:
                    segment = within_limit(segment, limit)
                response.begin(segment)
                wire_rid = self._take_id(rid, client, number)
                try:
                    if await self._run(response, segment, wire_rid, headers):
                        return
                    if segment.offset == 0:
                        no_replay_reason = "min_new_tokens with a grammar takes two requests"
                except DivergedError:
                    no_replay_reason = "a replay from the start produced different tokens"
                    self.abort_at_worker(wire_rid)
                except ResendError:
                    pass
                except PrefillRefusedError as refused:
                    self._end(rid, refused.status, str(refused))
                    return
                except (OSError, FaultError) as error:
                    if self.pairs is not None:
                        self.abort_at_worker(wire_rid)  # the decode worker may wait for KV that never comes
                    if not await self._recovers(rid, faults.of_error(error, self.http.url)):
                        return
        except CannotResumeError as why:
            await self.recover(rid, faults.not_resumed(str(why)))
            self._end(rid, 503, f"it cannot be resumed on another worker: {why}")

    async def _recovers(self, rid: str, fault: Fault) -> bool:
        """Whether to send the request again. Otherwise it has ended with ``fault``."""
        if not (resends := await self.recover(rid, fault)):
            self._end(rid, fault.status, fault.message)
        return resends

    async def _run(self, response: WorkerResponse, segment: Segment, wire_rid: str, headers: bytes) -> bool:
        """Run one segment. Returns whether the whole response has finished."""
        rid = response.message.rid
        self.prompt_tokens[rid] = len(response.message.input_ids or ()) + segment.offset
        if response.message.mm_inputs is not None:
            self.with_media.add(rid)
        # A response that no other worker could resume is requested unstreamed, so it can restart until it is complete.
        body = {**segment.body, "rid": wire_rid, "stream": response.message.stream}
        params = body["sampling_params"] = explicit(body["sampling_params"], self.server)
        is_streamed = body["stream"] and params.get("stream_interval") in (None, 1)
        with self.watching(rid, lambda: response.segment_tokens, is_streamed, body.get(self.server.dp_rank_field)):
            try:
                ended = await self._exchange(response, segment, body, headers)
            except BadEventError as why:
                what = f"{self.http.url} sent a response that is not in SGLang's format: {why}"
                raise FaultError(faults.malformed(what)) from None
        if isinstance(ended, bool):
            return ended
        if (fault := self._fault_in(rid, ended)) is not None and await self.recover(rid, fault):
            raise ResendError
        if isinstance(ended, Failed):
            self._end(rid, ended.code, ended.message)
            return True
        return bool(self._read(response, segment, ended))

    async def _exchange(
        self, response: WorkerResponse, segment: Segment, body: dict[str, Any], headers: bytes
    ) -> bool | Event | Failed:
        """Returns whether the whole response has finished, or the worker's error or abort, which is not yet handled."""
        rid = response.message.rid

        def take(data: bytes) -> bool | Event | Failed | None:
            if direct.take_event(data):
                return None
            for event in reader.feed(data):
                if rid in self.prompt_tokens and response.tokens and isinstance(event, Event) and event.output_ids:
                    self.check_label(rid, event.meta_info.weight_version)
                sink = direct.sink = direct.sink or self._shared.token_sink(self, rid)
                if sink is not None and isinstance(event, Event) and response.give(event, sink):
                    self.tokens += len(event.output_ids)
                    continue
                if isinstance(event, Failed) or self._fault_in(rid, event) is not None:
                    return event
                if (ended := self._read(response, segment, event)) is not None:
                    if ended and event.meta_info.finish_reason is None:
                        self.abort_at_worker(body["rid"])  # a stop condition matched that the worker cannot see
                    return ended
            if partial_event:
                self.partial_events.check(partial_event)
            return None

        on_accepted = partial(self.accepted, rid, partial(self.put, StartedReqOutput(rid=rid, recomputed_tokens=0)))
        async with (
            self._prompt(rid, body) as prompt,
            self._post({**body, **prompt.meeting}, headers, on_accepted) as (status, connection),
        ):
            whole = None
            if status != 200 or not body["stream"] or is_document(connection):
                await self.check_sender("/generate", status, whole := await connection.read())
                if status != 200:
                    return Failed(message_of(parsed(whole), status), status)
            if response.lacks_input_logprobs and (prefilled := await prompt.computed()) is not None:
                response.prefill_meta = msgspec.convert(prefilled["meta_info"], Meta)
            on_accepted()
            ended: bool | Event | Failed | None
            with self.partial_events.buffer() as partial_event:
                reader = EventReader(partial_event)
                direct = _DirectReader(self, reader, response)
                if whole is None:
                    connection.bypass = direct.take_read
                    ended = await connection.give(take)
                else:
                    ended = take(b"data: " + whole + b"\n\n")
            if ended is None:
                raise ConnectionError(f"{self.http.url} closed the response before it was complete")
            return ended

    def _post(
        self, body: Mapping[str, Any], headers: bytes, on_accepted: Callable[[], None]
    ) -> AbstractAsyncContextManager[tuple[int, ServerConnection]]:
        post = partial(self.http.exchange, b"POST", b"/generate", JSON_HEADER + headers, msgspec.json.encode(body))
        if body["stream"]:
            return post()
        # The status comes only at the end. So the request is a suspect of a crash once it is sent. And it gets a new
        # connection, because a reused one that broke would repeat it with an id that the worker still has.
        return post(on_sending=on_accepted, is_idempotent=False)

    def _fault_in(self, rid: str, event: Event | Failed) -> Fault | None:
        if isinstance(event, Failed):
            return faults.of_status(event.code, event.message, rid not in self.prompt_tokens, self.pairs is not None)
        reason = event.meta_info.finish_reason
        return (
            faults.of_finish_reason(reason, rid not in self.prompt_tokens, self.pairs is not None) if reason else None
        )

    def _read(self, response: WorkerResponse, segment: Segment, event: Event) -> bool | None:
        """Handle one event. Returns None while the segment continues, else whether the whole response has finished."""
        rid = response.message.rid
        self.tokens += len(event.output_ids)
        if rid in self.prompt_tokens:  # first event of this segment
            del self.prompt_tokens[rid]
            self.prefilled(rid)
            self._put_recomputed(response, segment, event.meta_info.cached_tokens)
        if (row := response.read(event)) is not None:
            self._put_fields(rid, event.worker_fields())
            self._add(row)
        ended = row is not None and row.reason is not None
        return ended if ended or event.meta_info.finish_reason is not None else None

    def _put_fields(self, rid: str, fields: dict[str, Any]) -> None:
        if fields != self._fields.get(rid):
            self._fields[rid] = fields
            if rid in self._rows:
                self._flush()  # the pending output belongs to the earlier fields
            self.put(WorkerFieldsOutput(rid, fields))

    def _put_version(self, rid: str, version: str | None) -> None:
        """Before a last output that has no tokens, and so no span with its weight version."""
        if version is not None:
            self.put(WorkerFieldsOutput(rid, {**self._fields.get(rid, {}), "weight_version": version}))

    def _prompt(self, rid: str, body: Mapping[str, Any]) -> AbstractAsyncContextManager[Prompt]:
        if self.pairs is None:
            return nullcontext(Prompt())
        tokens = list(body.get("input_ids") or ())
        prefill = PrefillRequest("/generate", body, len(tokens), block_hashes(tokens))
        return self.pairs.prompt(self.lifecycle, prefill, lambda: rid in self.prompt_tokens)

    def _put_recomputed(self, response: WorkerResponse, segment: Segment, cached: int) -> None:
        if resume_of(response.message) is not None:
            recomputed = max(0, len(response.message.input_ids or ()) + segment.offset - cached)
            self.put(StartedReqOutput(rid=response.message.rid, recomputed_tokens=recomputed))

    async def _embed(self, message: TokenizedEmbeddingReqInput, body: dict[str, Any], client: ClientRequest) -> None:
        if "text" not in body and "input_ids" not in body:
            body["input_ids"] = list(message.input_ids or ())
        rid = message.rid
        headers = client.header_lines(self.http.key is not None) + self.attempt_header(rid)
        for number in itertools.count(1):
            body["rid"] = self._take_id(rid, client, number)
            try:
                status, content = await self.ask("/encode", body, headers)
            except (OSError, FaultError) as error:
                fault: Fault | None = faults.of_error(error, self.http.url)
            else:
                if status == 200:
                    self.tokens += 1
                    response = content[0] if isinstance(content, list) else content
                    self._put_version(rid, response["meta_info"].get("weight_version"))
                    self.put(batches.embedding(rid, response))
                    return
                fault = faults.of_status(status, message_of(content, status))
            if fault is None:
                return self._end(rid, status, message_of(content, status))
            if not await self._recovers(rid, fault):
                return

    async def _control(self, message: Any) -> None:
        try:
            if isinstance(message, FlushCacheReqInput):
                status, _ = await self.http.ask("/flush_cache", body={}, seconds=CONTROL_TIMEOUT_S)
                self.put(FlushCacheReqOutput(success=status == 200))
            else:
                _, content = await self.http.ask("/server_info", seconds=CONTROL_TIMEOUT_S)
                self.put(GetInternalStateReqOutput(internal_state=content["internal_states"][0]))
        except (OSError, LookupError, TypeError):
            await self.is_alive()

    # ---- what the frontend reads ---------------------------------------------------------------------------------

    def _end(self, rid: str, status: int, message: str) -> None:
        self._put_version(rid, self.lifecycle.identity.label or None)
        self._add(batches.ended(rid, status, message))

    def _add(self, row: Row) -> None:
        """Batch the outputs of one loop iteration, usually one scheduler step of the worker, into one message."""
        if row.rid in self._rows:
            self._flush()
        elif not self._rows:
            asyncio.get_running_loop().call_soon(self._flush)
        self._rows[row.rid] = row

    def _flush(self) -> None:
        rows, self._rows = [*self._rows.values()], {}
        if rows:
            self.put(batches.batch_of(rows))

    def take_all(self) -> list[Any]:
        self._flush()
        return super().take_all()
