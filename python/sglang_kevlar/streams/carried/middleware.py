"""Adds the record to the streams of a router that asks for it, and resumes a stream from its record."""

from __future__ import annotations

import asyncio
import logging
import secrets
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from starlette.exceptions import HTTPException
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure, RefusedError
from sglang_kevlar.http_common import client_connection
from sglang_kevlar.http_common.body_limit import BodyBudget, declared_length, next_piece
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.http_common.error_formats import refusal as error_response
from sglang_kevlar.http_common.midstream_errors import is_stream
from sglang_kevlar.pod_protocol.carried_record import (
    MAX_RECORD_BYTES,
    OTHER_WEIGHTS,
    RECORD_HEADER,
    REFUSED,
    REFUSED_STATUS,
    RESUME_HEADER,
    VERSION,
    ResumePoint,
)
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome
from sglang_kevlar.streams.carried import draws
from sglang_kevlar.streams.carried.lines import BadRecordError, Binding, Lines, request_digest
from sglang_kevlar.streams.carried.record import AdapterIdentity, CarriedProgress, refusal
from sglang_kevlar.streams.carried.replay import Replay
from sglang_kevlar.streams.resumable.middleware import KEY_HEADER
from sglang_kevlar.streams.resumable.progress import RestoreError

logger = logging.getLogger(__name__)

#: how long a resume waits for the end of the one that it replaces
REPLACE_TIMEOUT_S = 2.0
#: The record of this route gets a checkpoint after so many events (`streams.carried.replay`).
CHECKPOINT_PATH = "/generate"
CHECKPOINT_EVENTS = 32


class _Resume(NamedTuple):
    connection: client_connection.ClientConnection | None
    has_ended: asyncio.Event


class CarriedRecordMiddleware:
    """An ASGI middleware. It runs inside the key check and the limits on requests, and outside `BodyLimit`."""

    def __init__(
        self,
        app: ASGIApp,
        key: bytes,
        adapter_identity: AdapterIdentity,
        failover: SglangFailover,
        routes: Sequence[BaseRoute],
    ) -> None:
        """``key``: the secret of the cluster key. ``routes``: the generation endpoints."""
        self._app = app
        self._key = key
        self._adapter_identity = adapter_identity
        self._failover = failover
        self._routes = routes
        #: for the records that are being read
        self._budget = BodyBudget(MAX_RECORD_BYTES)
        #: the streams that this frontend has resumed and still runs, by the ids of their records
        self._resumed: dict[str, _Resume] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        draws.current.set(None)  # a connection's next request may inherit the context of the last one
        headers = dict(scope.get("headers", ()))
        if RECORD_HEADER not in headers or not any(route.matches(scope)[0] is Match.FULL for route in self._routes):
            return await self._app(scope, receive, send)
        # A stream with an Idempotency-Key is recorded for its client instead.
        may_record = headers[RECORD_HEADER] == VERSION.encode() and KEY_HEADER not in headers
        if RESUME_HEADER not in headers:
            if not may_record:
                return await self._app(scope, receive, send)
            await self._serve(scope, _Request(scope, receive), send, Lines(self._key), None)
            return None
        try:
            if not may_record:
                raise BadRecordError("it has another version, or the request has an Idempotency-Key")
            await self._resume(scope, _Request(scope, receive), send, headers[RESUME_HEADER])
        except BadRecordError as error:
            await _refuse(refusal(str(error)), REFUSED, scope, receive, send)
        except RefusedError as refused:
            await own_refusal(refused.failure)(scope, receive, send)

    async def _resume(self, scope: Scope, request: _Request, send: Send, header: bytes) -> None:
        """Raises BadRecordError and RefusedError."""
        try:
            point = ResumePoint.parse(header)
        except ValueError as error:
            raise BadRecordError(str(error)) from None
        if point.record_bytes > MAX_RECORD_BYTES:
            raise BadRecordError(f"it is larger than {MAX_RECORD_BYTES >> 20} MiB")
        lines = Lines(self._key)
        history = await lines.read(await request.read_record(point.record_bytes, self._budget))
        binding = request.binding = history.binding
        assert binding is not None, "the first line has it"
        await self._end_earlier_resume(binding.record_id)
        resume = self._resumed[binding.record_id] = _Resume(scope.get(client_connection.SCOPE_KEY), asyncio.Event())
        try:
            if not await self._serve(scope, request, send, lines, Replay(history, point, may_join=True)):
                logger.info("A stream on %s is replayed again, one output at a time", scope["path"])
                request.rewind()
                await self._serve(scope, request, send, lines, Replay(history, point, may_join=False))
        finally:
            del self._resumed[binding.record_id]
            resume.has_ended.set()

    async def _end_earlier_resume(self, record_id: str) -> None:
        """A resumed request goes ahead of new ones, which one record must not do for many copies of its request.

        The earlier copy ends, because a proxy may have closed only the router's side of it. Raises BadRecordError.
        """
        earlier = self._resumed.get(record_id)
        if earlier is not None and earlier.connection is not None:
            earlier.connection.abort()
            with suppress(TimeoutError):
                await asyncio.wait_for(earlier.has_ended.wait(), REPLACE_TIMEOUT_S)
        if record_id in self._resumed:
            raise BadRecordError("its stream is running here already")

    async def _serve(self, scope: Scope, request: _Request, send: Send, lines: Lines, replay: Replay | None) -> bool:
        """Returns False, and has sent nothing, if the proof has failed with joined outputs."""
        progress = CarriedProgress(self._failover, self._adapter_identity, lines, replay)
        # The restore's events must not be held back for a first token, because they are checked when it ends.
        scope[SCOPE_KEY] = RequestOutcome(carried=progress, first_token=replay is not None)
        request.on_new_binding = progress.bind
        draws.current.set(progress.draws)
        response = _Response(scope, request.receive, send, progress)
        try:
            await self._app(scope, request.receive, response.send)
        finally:
            progress.close()
        return not response.needs_exact_replay


class _Request:
    """Takes the record from the front of a body. The rest goes to the endpoint, and is compared with the record."""

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._scope = scope
        self._receive = receive
        #: the start of the body, if it came in one message with the end of the record
        self._first: Message | None = None
        self._pieces: list[bytes] = []
        #: only of a resumed request
        self._body = b""
        #: of the record; None for a new request
        self.binding: Binding | None = None
        self.on_new_binding: Callable[[Binding], None] = lambda _: None

    async def read_record(self, size: int, budget: BodyBudget) -> bytearray:
        """Raises BadRecordError and RefusedError."""
        record, counted = bytearray(), 0
        try:
            while len(record) < size:
                message = await next_piece(self._receive, has_begun=bool(record))
                piece, missing = message.get("body", b""), size - len(record)
                if len(piece) < missing and not message.get("more_body", False):
                    raise BadRecordError("the body ends within it")
                record += piece[:missing]
                counted = budget.take(len(record), counted)
                self._first = {**message, "body": piece[missing:]}
        finally:
            budget.free(counted)
        if (length := declared_length(self._scope)) is not None:
            others = [header for header in self._scope["headers"] if header[0] != b"content-length"]
            self._scope["headers"] = [*others, (b"content-length", b"%d" % (length - size))]
        return record

    async def receive(self) -> Message:
        """Raises HTTPException, which ends the endpoint."""
        message, self._first = self._first or await self._receive(), None
        if message["type"] == "http.request":
            self._pieces.append(message.get("body", b""))
            if not message.get("more_body", False):
                self._on_whole_body()
        return message

    def rewind(self) -> None:
        """Let the endpoint read the body once more."""
        self._first = {"type": "http.request", "body": self._body}

    def _on_whole_body(self) -> None:
        scope = self._scope
        body = b"".join(self._pieces)
        digest = request_digest(_path_of(scope), scope.get("query_string", b""), body)
        self._pieces.clear()
        if self.binding is None:
            self.on_new_binding(Binding(digest, secrets.token_hex(8), datetime.now()))
        elif self.binding.digest != digest:
            scope[SCOPE_KEY].fail(refusal("it belongs to another request"))
            raise HTTPException(REFUSED_STATUS)
        else:
            self._body = body


class _Response:
    """Puts the lines before the events. A resumed stream begins only when the restore has given the client's events."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, progress: CarriedProgress) -> None:
        self._scope = scope
        self._receive = receive
        self._send = send
        self._progress = progress
        self._has_checkpoints = _path_of(scope) == CHECKPOINT_PATH
        #: Only with checkpoints: how many events this server has written, and the size and CRC-32 of those of all.
        self._events = 0
        _, self._event_bytes, self._event_crc = ResumePoint() if progress.replay is None else progress.replay.point
        self.needs_exact_replay = False
        #: the messages of a resumed stream until it begins; None from then on, and for a new request
        self._held: list[Message] | None = None if progress.recorded is None else []
        self._streams = False
        self._is_refused = False
        self._is_at_line_start = True

    async def send(self, message: Message) -> None:
        if self._held is None:
            await self._send(self._with_record(message))
        elif not self._is_refused:
            await self._check(message, self._held)

    def _with_record(self, message: Message) -> Message:
        if message["type"] == "http.response.start":
            is_recorded = self._progress.unrecordable is None or self._progress.recorded is not None
            self._streams = message["status"] == 200 and is_stream(message) and is_recorded
            if self._streams:
                return {**message, "headers": [*message["headers"], (RECORD_HEADER, VERSION.encode())]}
        elif self._streams and (body := message.get("body", b"")):
            if self._has_checkpoints:
                self._count(body)
            lines = self._progress.take_lines(clock.monotonic()) if self._is_at_line_start else b""
            self._is_at_line_start = body.endswith(b"\n")
            return {**message, "body": lines + body}
        return message

    def _count(self, event: bytes) -> None:
        self._events += 1
        if self._events % CHECKPOINT_EVENTS == 0:
            self._progress.add_checkpoint(self._event_bytes, self._event_crc)
        self._event_bytes += len(event)
        self._event_crc = zlib.crc32(event, self._event_crc)

    async def _check(self, message: Message, held: list[Message]) -> None:
        progress = self._progress
        if (failure := self._scope[SCOPE_KEY].failure) is not None:
            return await self._end(failure)
        if message["type"] == "http.response.start":
            held.append(message)
            if message["status"] != 200:
                await self._release(held)
            return None
        assert progress.replay is not None
        has_more = message.get("more_body", False)
        try:
            new = progress.replay.compare(message.get("body", b""), has_more)
        except RestoreError as error:
            return await self._end(refusal(str(error)))
        if progress.replay.unproven_bytes:
            return None
        held.append({**message, "body": new})
        if progress.is_admitted or not has_more:
            await self._release(held)
        return None

    async def _release(self, held: list[Message]) -> None:
        self._held = None
        for message in held:
            await self.send(message)

    async def _end(self, failure: Failure) -> None:
        """Respond with an error. The endpoint then sees a disconnect, and what it still sends is dropped."""
        self._is_refused = True
        self._progress.close()
        replay = self._progress.replay
        if failure.kind == "not_continuable" and replay is not None and replay.has_joined:
            self.needs_exact_replay = True  # the endpoint ends too, because its restore aborts its requests
        elif failure.kind in ("not_continuable", "weights"):
            cause = OTHER_WEIGHTS if failure.kind == "weights" else self._progress.refusal_cause
            await _refuse(failure, cause, self._scope, self._receive, self._send)
        else:
            await error_response(self._scope, failure)(self._scope, self._receive, self._send)


def _path_of(scope: Scope) -> str:
    path: str = scope["path"]
    return path.removeprefix(scope.get("root_path", ""))


async def _refuse(failure: Failure, cause: bytes, scope: Scope, receive: Receive, send: Send) -> None:
    logger.warning("A stream on %s is not resumed: %s", scope["path"], failure.message)
    response = own_refusal(Failure(REFUSED_STATUS, failure.message, failure.kind))
    response.raw_headers.append((RESUME_HEADER, cause))
    await response(scope, receive, send)
