"""One worker, as one attempt of a relayed request uses it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, NoReturn, TypeAlias

import msgspec

from sglang_kevlar.core.faults import Fault, FaultKind
from sglang_kevlar.core.marks import Marks
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.pod_protocol.carried_record import OTHER_MEDIA, OTHER_PROMPT, OTHER_WEIGHTS, RESUME_HEADER
from sglang_kevlar.router.relay import pd_requests
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.migration_report import MigrationReport
from sglang_kevlar.router.relay.prompt_estimate import PromptEstimate
from sglang_kevlar.router.relay.record import ASK_HEADER, CarriedRecord, without_lines
from sglang_kevlar.router.relay.resume import routes
from sglang_kevlar.router.relay.resume.stream import OtherPromptError, OtherWeightsError, WorkerRefusedError
from sglang_kevlar.router.relay.worker_events import FaultGate, WholeEvents
from sglang_kevlar.router.shared.output_limit import lower_output_limit
from sglang_kevlar.router.workers import faults
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.faults import ResendError
from sglang_kevlar.router.workers.http import JSON_HEADER, ServerConnection, message_of, parsed
from sglang_kevlar.router.workers.pd_pairs import PrefillRefusedError, PrefillRequest, Prompt
from sglang_kevlar.router.workers.senders import is_document
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.worker_channel import CONTROL_TIMEOUT_S, NATIVE_PATH, WorkerChannel

Exchange: TypeAlias = AbstractAsyncContextManager[tuple[int, ServerConnection]]
RecordExchange: TypeAlias = AbstractAsyncContextManager[ServerConnection]

#: the routes whose requests can name a DP rank
_GENERATION_PATHS = ("/generate", "/v1/completions", "/v1/chat/completions")
#: routes that run no model, so that a decode worker serves them without a prefill worker
_TOKENIZER_PATHS = ("/v1/tokenize", "/tokenize", "/v1/detokenize", "/detokenize", "/v1/messages/count_tokens")
#: A resume from a record keeps a pod's event loop as busy as a prompt of so many tokens does.
_RESUME_COST_TOKENS = 1000
#: The Responses API sends these before the request is queued.
_OPENING_EVENTS = (b"event: response.created\n", b"event: response.in_progress\n")
#: In the events of the native routes. It cannot match inside a JSON string.
_WEIGHT_VERSION = re.compile(rb'"weight_version": ?("(?:[^"\\]|\\.)*")')


class WorkerClient:
    """Implements `resume.stream.Worker`, and sends the client's own request (`forward`)."""

    def __init__(
        self,
        channel: WorkerChannel,
        rid: str,
        http: HttpRequest,
        prompt: PromptEstimate,
        on_sending: Callable[[], None] = lambda: None,
        is_current: Callable[[], bool] = lambda: True,
    ) -> None:
        """
        Args:
            channel: of the worker.
            rid: the attempt's wire id.
            http: the client's request, whose headers go with every request to the worker.
            prompt: the size of the client's prompt.
            on_sending: called when the worker may have got a request that generates.
            is_current: false once the attempt is fenced.
        """
        self._channel, self._rid, self._http, self._prompt = channel, rid, http, prompt
        self._on_sending, self._is_current = on_sending, is_current
        #: the connections that carry a response now
        self._connections: set[ServerConnection] = set()
        self._reads = True
        #: Until the first output the attempt holds the prefill throttle, so it reads that output even for a slow
        #: client.
        self._has_output = False
        self.event_end = b"\n\n"
        #: Whether the worker may still have an earlier try. SGLang would then refuse the client's ``rid``.
        self.has_earlier_try = False
        #: the prefill of the last request; empty unless this is a decode worker
        self.prefill = Prompt()
        #: reads the events of `stream`; None unless the request has migrated
        self.migration: MigrationReport | None = None
        #: gets the marks in the events of `stream`, which a resume would drop when it rebuilds them for the client
        self.on_marks: Callable[[Marks], None] = lambda marks: None
        #: gets an event that reports an abort, before the core decides whether the client gets it
        self.on_abort: Callable[[bytes], None] = lambda event: None

    @property
    def facts(self) -> ServerFacts:
        return self._channel.server

    def set_reading(self, reads: bool) -> None:
        """Pause or continue reading the worker's output, for a slow client."""
        self._reads = reads
        self._channel.paused.discard(self._rid) if reads else self._channel.paused.add(self._rid)
        for connection in self._connections:
            connection.set_reading(reads)

    def on_first_output(self) -> None:
        self._channel.prompt_tokens.pop(self._rid, None)
        self._channel.prefilled(self._rid)
        if not self._has_output:
            self._has_output = True
            if not self._reads:
                self.set_reading(False)

    async def give_events(
        self,
        connection: ServerConnection,
        path: str,
        take: Callable[[bytes], bool | None],
        has_output: Callable[[], bool],
        on_gate: Callable[[FaultGate], None] = lambda _: None,
        record: CarriedRecord | None = None,
    ) -> bool:
        """Pass a stream's whole events to ``take``, until that returns True. Returns whether it did.

        ``record`` gets the lines that are between the events.
        An event that reports a fault is passed on only if the core decides so. Raises ResendError, FaultError, OSError.
        """
        channel = self._channel
        #: runs while the stream is read on, because the client may have to get the rest of it
        deciding: asyncio.Task[bool] | None = None

        async def decide(fault: Fault) -> bool:
            is_over = True
            try:
                if await channel.recover(self._rid, fault):
                    raise ResendError
                is_over = bool(gate.release())
                return is_over
            finally:
                if is_over:
                    connection.close()

        def on_fault(fault: Fault, event: bytes) -> None:
            nonlocal deciding
            if fault.kind is FaultKind.ABORT:
                self.on_abort(event)
            deciding = asyncio.get_running_loop().create_task(decide(fault))

        def feed_without_record(data: bytes) -> bool | None:
            assert record is not None
            events = record.strip(data)
            return gate.feed(events) if events else None

        gate = FaultGate(path, channel.pairs is not None, take, on_fault, has_output)
        on_gate(gate)
        try:
            with channel.partial_events.buffer() as partial:
                feed = gate.feed if record is None else feed_without_record
                ended = await connection.give(WholeEvents(self.event_end, feed, partial, channel.partial_events).feed)
            return bool(ended or (gate.flush() if deciding is None else await deciding))
        except OSError:
            if deciding is None or not await deciding:
                raise
            return True
        finally:
            if deciding is not None:
                deciding.cancel()
            gate.close()

    async def check_status(self, status: int, content: Any) -> None:
        """Returns if the client should get this response. Raises ResendError."""
        fault = faults.of_status(status, message_of(content, status), False, self._channel.pairs is not None)
        if fault is not None and await self._channel.recover(self._rid, fault):
            raise ResendError

    # ---- the client's own request --------------------------------------------------------------------------------

    def forward(self, body: bytes, is_idempotent: bool, outputs: Callable[[], int], asks_record: bool) -> Exchange:
        """Send the client's request with this ``body``. See `_exchange`."""
        http, headers = self._http, self._http.header_lines(self._channel.http.key is not None)
        if asks_record:
            headers += ASK_HEADER
        if not runs_model(http.method, http.path):
            self._channel.questions.add(self._rid)
        return self._exchange(http.method, http.path, http.target, headers, body, is_idempotent, outputs)

    @asynccontextmanager
    async def forward_with_record(
        self, body: bytes, record: CarriedRecord, outputs: Callable[[], int]
    ) -> AsyncIterator[ServerConnection]:
        """Send the client's request again, and yield the connection with the rest of the stream that has ``record``.

        Raises WorkerRefusedError, OtherPromptError or OtherWeightsError before the block, and what `_exchange` and
        `check_status` raise.
        """
        http, (resume_headers, lines) = self._http, record.resume_request()
        headers = http.header_lines(self._channel.http.key is not None) + resume_headers
        self._channel.tokens_to_encode += _RESUME_COST_TOKENS
        exchange = self._exchange(http.method, http.path, http.target, headers, body, True, outputs, lines)
        async with exchange as (status, connection):
            self._check_refusal_cause(dict(connection.headers).get(RESUME_HEADER))
            if status == 500:  # the record may be the cause, and other methods need none
                raise WorkerRefusedError(status, message_of(parsed(await connection.read()), status))
            await self._expect_stream(http.path, status, connection)
            if self._channel.expects_label(self._rid):  # replayed events have the first worker's label
                await self._check_polled_label(connection)
            yield connection

    async def wait_for_output(self, connection: ServerConnection) -> None:
        """Wait for the first event of `forward_with_record`, and leave it in the connection.

        Raises WorkerRefusedError if that event reports a fault, and ConnectionError if none comes.
        """
        found: list[Fault | None] = []
        gate = FaultGate(
            self._http.path,
            is_decode_worker=self._channel.pairs is not None,
            take=lambda _: found.append(None),
            on_fault=lambda fault, _: found.append(fault),
            has_output=lambda: False,
        )

        def has_event(data: bytes) -> bool:
            if events := without_lines(data):
                gate.feed(events)
            return bool(found)

        with self._channel.partial_events.buffer() as partial:
            await connection.peek(WholeEvents(self.event_end, has_event, partial, self._channel.partial_events).feed)
        if found and (fault := found[0]) is not None:
            raise WorkerRefusedError(fault.status, fault.message)
        if not found or (connection.is_lost and not connection.is_complete):
            raise ConnectionError(f"the stream of {self._channel.http.url} has ended early")

    def _check_refusal_cause(self, cause: bytes | None) -> None:
        """Raises if the worker has proven a difference."""
        url = self._channel.http.url
        if cause == OTHER_WEIGHTS:
            raise OtherWeightsError(f"{url} has other weights for it")
        if cause == OTHER_PROMPT:
            raise OtherPromptError(f"{url} renders another prompt than it began with, from another template or media")
        if cause == OTHER_MEDIA and self._prompt.has_linked_media:
            raise OtherPromptError(f"{url} has got other media from their URL or path than it began with")

    # ---- the requests of a resume --------------------------------------------------------------------------------

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        status, content = await self._channel.ask(path, body, self._own_headers(), CONTROL_TIMEOUT_S)
        if status == 500:  # templates and parsers raise for what they do not expect, which is no fault of the worker
            raise WorkerRefusedError(status, message_of(content, status))
        if status != 200:
            await self._refused(status, content)
        return content

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        outputs = 0
        read_usage = None if is_probe or self.migration is None else self.migration.reader(path, body)

        def take_if_current(events: bytes) -> bool | None:
            nonlocal outputs
            if not self._is_current():
                raise ConnectionAbortedError("the attempt is fenced")
            if outputs or _has_output(events):
                if not outputs:
                    if (version := _WEIGHT_VERSION.search(events)) is not None:
                        self._channel.check_label(self._rid, parsed(version[1]))
                    self.on_first_output()
                outputs += 1
                self._channel.tokens += 1
                if read_usage is not None:
                    read_usage(events)
                if not is_probe and (marks := response_marks.of_worker_events(events)):
                    self.on_marks(marks)
            return take(events) or None

        headers, encoded = JSON_HEADER + self._own_headers(), msgspec.json.encode(body)
        while True:
            exchange = self._exchange(b"POST", path, path.encode(), headers, encoded, True, lambda: outputs)
            try:
                async with exchange as (status, connection):
                    await self._expect_stream(path, status, connection)
                    if path != NATIVE_PATH and self._channel.expects_label(self._rid):
                        await self._check_polled_label(connection)
                    if await self.give_events(connection, path, take_if_current, lambda: outputs > 0):
                        connection.close()  # which aborts the request
                return
            except ResendError:
                if outputs:  # only a new resume knows what the client lacks now
                    raise

    async def _expect_stream(self, path: str, status: int, connection: ServerConnection) -> None:
        if status != 200 or is_document(connection):
            await self._channel.check_sender(path, status, content := await connection.read())
            await self._refused(status, parsed(content))

    async def _check_polled_label(self, connection: ServerConnection) -> None:
        """For a stream whose events have no weight version: hold its first output back, and ask the worker."""
        channel = self._channel
        with channel.partial_events.buffer() as partial:
            await connection.peek(WholeEvents(self.event_end, _has_output, partial, channel.partial_events).feed)
        channel.check_label(self._rid, await channel.poll_label())

    async def _refused(self, status: int, content: Any) -> NoReturn:
        if self._is_current():  # the core knows no fault of a planned attempt
            await self.check_status(status, content)
        raise WorkerRefusedError(status, message_of(content, status))

    def _own_headers(self) -> bytes:
        """The client's headers for a request whose body the router writes."""
        return ClientRequest(headers=self._http.headers).header_lines(self._channel.http.key is not None)

    # ---- any request that generates ------------------------------------------------------------------------------

    def _within_output_limit(self, body: bytes) -> bytes:
        limit = self._channel.output_limits.get(self._rid)
        if limit is None or not isinstance(fields := parsed(body), dict):
            return body
        lower_output_limit(fields, limit)
        return msgspec.json.encode(fields)

    @asynccontextmanager
    async def _exchange(
        self,
        method: bytes,
        path: str,
        target: bytes,
        headers: bytes,
        body: bytes,
        is_idempotent: bool,
        outputs: Callable[[], int],
        before_body: bytes | bytearray = b"",
    ) -> AsyncIterator[tuple[int, ServerConnection]]:
        """Like `WorkerHttp.exchange`, with a DP rank and a prefill worker if this worker needs them.

        ``outputs``: how many events with output have arrived. Until the first one, a failed prefill interrupts the
        block. Raises OSError, and the errors of `PdPairs.prompt`.
        """
        channel, prompt = self._channel, self._prompt
        channel.prompt_tokens[self._rid] = prompt.tokens
        if prompt.has_media:
            channel.with_media.add(self._rid)
        channel.tokens_to_encode += prompt.tokens
        headers += channel.attempt_header(self._rid)
        rank = channel.choose_rank(prompt.tokens, lambda: prompt.blocks) if path in _GENERATION_PATHS else None
        pairs = channel.pairs if runs_model(method, path) else None
        given, has_rid = self._http.fields, "rid" in self._http.fields and is_idempotent
        drops_rid = has_rid and self.has_earlier_try
        body = self._within_output_limit(body)
        fields = None if rank is None and pairs is None and not drops_rid else parsed(body)
        async with AsyncExitStack() as stack:
            if isinstance(fields, dict):
                if drops_rid:
                    fields.pop("rid", None)
                if rank is not None and fields.get(channel.server.dp_rank_field) is None:
                    fields[channel.server.dp_rank_field] = rank
                if pairs is not None:
                    if (why := pd_requests.why_refused(fields)) is not None:
                        raise PrefillRefusedError(400, why)
                    prefill = PrefillRequest(path, fields, prompt.tokens, prompt.blocks, self._own_headers())
                    paired = pairs.prompt(channel.lifecycle, prefill, lambda: not outputs())
                    self.prefill = await stack.enter_async_context(paired)
                    fields = {**fields, **self.prefill.meeting}
                body = msgspec.json.encode(fields)
            if routes.is_resumable(path):
                rank = (fields if isinstance(fields, dict) else given).get(channel.server.dp_rank_field)
                stack.enter_context(channel.watching(self._rid, outputs, _streams_each_token(self._http), rank))
            # If an idle connection breaks, the client sends the request again, with an id that the worker may have.
            reuses_connection = is_idempotent and not has_rid
            exchange = channel.http.exchange(
                method, target, headers, body, self._on_sending, reuses_connection, before_body=before_body
            )
            status, connection = await stack.enter_async_context(exchange)
            self._connections.add(connection)
            if self._has_output and not self._reads:
                connection.set_reading(False)
            try:
                yield status, connection
            finally:
                self._connections.remove(connection)
                connection.set_reading(True)  # it may carry another request next


def runs_model(method: bytes, path: str) -> bool:
    return method in (b"POST", b"PUT") and path not in _TOKENIZER_PATHS


def _has_output(events: bytes) -> bool:
    return not events.startswith(_OPENING_EVENTS) or events.count(b"\nevent: ") > 1


def _streams_each_token(request: HttpRequest) -> bool:
    """False if the worker may generate for long without an event."""
    fields = request.fields
    sampling = fields.get("sampling_params")
    return (
        request.is_streamed
        and (sampling is None or (isinstance(sampling, dict) and sampling.get("stream_interval") in (None, 1)))
        and not fields.get("tools")  # a tool-call parser may hold back a whole call, or a whole message
        and not fields.get("ignore_eos")  # special tokens have no text, and so no event in a chat
        and fields.get("stream_reasoning") is not False
        and not (fields.get("thinking") or fields.get("reasoning") or fields.get("background"))  # may be hidden
    )
