"""Keeps requests with an ``Idempotency-Key``, so that a client that lost its connection can read on.

The endpoint of such a request runs in a task of its own (`kept.run`), and each HTTP response reads what that task has
sent. If a client sends the same request again, the request does not run again: the client gets the same answer, from
the start, or from behind the event that ``Last-Event-ID`` names. Requests without the header pass through unchanged.
"""

from __future__ import annotations

import hashlib
import json
import re
import uuid
from collections.abc import Sequence
from typing import Any

import msgspec
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.server.error_formats import refusal
from sglang_kevlar.server.request_ids import RID_HEADER
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.retention import (
    MEMORY_FULL,
    REQUEST_OVERHEAD_BYTES,
    Gone,
    NoCapacityError,
    RidTakenError,
)
from sglang_kevlar.streams.resumable.run import AlreadyAnsweredError, MovedAwayError, Reader, Run
from sglang_kevlar.streams.resumable.sse import RID, BadEventIdError, digest_of, parse_id

KEY_HEADER = b"idempotency-key"
_KEY = re.compile(r"[\x20-\x7e]{1,255}")
#: a quoted string, as RFC 8941 defines it
_QUOTED = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*)"')
#: How often to look for a request that moves from one frontend to another meanwhile.
TRIES = 3
#: seconds that a client is told to wait when there is no room to keep its request
RETRY_AFTER = 5


class _Named(msgspec.Struct):
    """Of a request's body: its id, if the client chose one."""

    rid: Any = None


class ResumableStreamMiddleware:
    """The ASGI middleware that answers requests with an ``Idempotency-Key``."""

    def __init__(self, app: ASGIApp, runs: ResumableStreams, routes: Sequence[BaseRoute]) -> None:
        """``routes`` are those of the endpoints that generate. The header has no effect on other endpoints."""
        self.app = runs.endpoints = app
        self._runs = runs
        self._routes = routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST" or KEY_HEADER not in dict(scope["headers"]):
            await self.app(scope, receive, send)
            return
        endpoint = self._endpoint(scope)
        if endpoint is None:
            await self.app(scope, receive, send)
            return
        # If the endpoint raises an error, Starlette answers outside of all middleware, and reads the form of the error
        # (`framing_of`) from this.
        scope["endpoint"] = endpoint["endpoint"]
        try:
            await self._answer(scope, receive, send)
        except RefusedError as refused:
            await refusal(endpoint, refused.failure)(scope, receive, send)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Raises RefusedError."""
        headers = Headers(scope=scope)
        key, principal = key_of(headers["idempotency-key"]), principal_of(headers)
        # If the request is here already, its body is only compared by its digest, and need not be kept again.
        is_new = self._runs.find(principal, key) is None
        body = _Body(scope)
        if not await self._read(receive, body, is_new or self._runs.elsewhere is not None):
            return  # the client left before it had sent its whole request
        for _ in range(TRIES):
            try:
                response = await self._response(scope, receive, send, principal, key, body, is_new)
                await response(scope, receive, send)
                return
            except AlreadyAnsweredError:
                return
            except MovedAwayError:
                is_new = True
        raise RefusedError(503, "several frontends have begun this request: try again", 1)

    def _endpoint(self, scope: Scope) -> Scope | None:
        for route in self._routes:
            match, child = route.matches(scope)
            if match is Match.FULL:
                return {**scope, **child}
        return None

    async def _response(
        self, scope: Scope, receive: Receive, send: Send, principal: str, key: str, body: _Body, is_new: bool
    ) -> Response:
        """Raises RefusedError, and Answered."""
        headers, others = Headers(scope=scope), self._runs.elsewhere
        wanted, last_id = headers.get(RID_HEADER.decode()), headers.get("last-event-id")
        # There is no await between the last `find` and `_begin`. So if a client sends the same request twice at once,
        # the second one finds the run of the first.
        found = self._runs.find(principal, key)
        if others is not None:
            search = (found, (principal, key), None, principal, last_id, wanted is not None or last_id is not None)
            found = await others.find(*search, scope, body.whole(), receive, send)
        if found is None:
            if wanted is not None or last_id is not None:
                raise RefusedError(
                    404, "no request with this Idempotency-Key is kept here: it cannot be taken up again"
                )
            if not is_new:
                raise RefusedError(503, "the request with this Idempotency-Key has just failed: try again", 1)
            run = self._begin(principal, key, body)
            self._runs.serve(run, self.app, dict(scope), body.whole())
            return Reader(run, 0)
        run = attachable(found)
        await run.come_to(last_id)
        if run.kept.digest != body.digest():
            raise RefusedError(422, "this Idempotency-Key was used with another request: path, query or body differ")
        if wanted is not None and wanted != run.kept.rid:
            raise RefusedError(409, f"this Idempotency-Key belongs to request {run.kept.rid}, not {wanted[:128]}")
        return rest_of(run, 0 if last_id is None else index_behind(run, last_id), headers)

    def _begin(self, principal: str, key: str, body: _Body) -> Run:
        rid = _rid(body.whole())
        try:
            return self._runs.begin(principal, key, rid, body.digest(), body.size)
        except NoCapacityError as error:
            raise RefusedError(503, f"cannot keep this request: {error}", RETRY_AFTER) from None
        except RidTakenError:
            raise RefusedError(409, f"request {rid} is kept under another Idempotency-Key") from None

    async def _read(self, receive: Receive, body: _Body, keep: bool) -> bool:
        """Read the request's body. Returns False if the client left. Raises RefusedError if the body is too large."""
        requests, reserved = self._runs.requests, 0
        try:
            while True:
                message = await receive()
                if message["type"] != "http.request":
                    return False
                piece = message.get("body", b"")
                if body.size + len(piece) > requests.memory - REQUEST_OVERHEAD_BYTES:
                    raise RefusedError(
                        413, "the request is larger than --stream-memory: send it without Idempotency-Key"
                    )
                if keep and not requests.reserve(len(piece)):
                    raise RefusedError(503, f"cannot keep this request: {MEMORY_FULL}", RETRY_AFTER)
                reserved += len(piece) if keep else 0
                body.add(piece, keep)
                if not message.get("more_body", False):
                    return True
        finally:
            # `ResumableStreams.begin` reserves the memory again, and no other task runs in between.
            requests.release(reserved)


class _Body:
    """The body of a request as it arrives: its digest, and its bytes if they have to be kept."""

    def __init__(self, scope: Scope) -> None:
        self._digest = digest_of(scope["path"], scope.get("query_string", b""))
        self._pieces: list[bytes] = []
        self.size = 0

    def add(self, piece: bytes, keep: bool) -> None:
        self._digest.update(piece)
        self.size += len(piece)
        if keep:
            self._pieces.append(piece)

    def digest(self) -> bytes:
        return self._digest.digest()

    def whole(self) -> bytes:
        if len(self._pieces) > 1:
            self._pieces = [b"".join(self._pieces)]
        return self._pieces[0]


def attachable(found: Run | Gone) -> Run:
    """The run, if a client can still read it. Raises RefusedError if not."""
    if isinstance(found, Gone):
        raise RefusedError(410, f"request {found.rid} is not kept any more: {found.reason}")
    if found.kept.closed is not None:
        raise RefusedError(410, f"request {found.kept.rid} cannot be taken up again: {found.kept.closed}")
    return found


def index_behind(run: Run, last_id: str) -> int:
    """The index of the first event that a client lacks, when ``last_id`` is its last one. Raises RefusedError."""
    log, rid = run.kept.log, run.kept.rid
    if run.start is not None and not run.numbered:
        raise RefusedError(
            400, f"the response of request {rid} has no events with ids: it can only be read from the start"
        )
    try:
        position = parse_id(last_id, rid)
    except BadEventIdError as error:
        raise RefusedError(400, f"Last-Event-ID: {error}") from None
    if log.last is None or position > log.last:
        raise RefusedError(409, f"Last-Event-ID: request {rid} has not come to event {last_id[:200]}")
    index = log.behind(position)
    if index is None:
        raise RefusedError(409, f"Last-Event-ID: request {rid} has no event {last_id[:200]}")
    return index


def rest_of(run: Run, index: int, headers: Headers) -> Response:
    """The response to a client that has all events before ``index``.

    If there are no further events, the response has status 204, because a browser's EventSource connects again after
    every end of a stream until it gets a 204. Clients that name the request by its id, as `sglang_kevlar.client` does,
    get an empty stream instead: they expect the same kind of response as before.
    """
    log, rid = run.kept.log, RID_HEADER.decode()
    if run.numbered and log.complete and index == log.end and rid not in headers:
        return Response(status_code=204, headers={rid: run.kept.rid, "cache-control": "no-store"})
    return Reader(run, index)


def key_of(header: str) -> str:
    """The key in an ``Idempotency-Key`` header. Raises RefusedError.

    The IETF's draft puts the key in quotes, and most clients send it without. Both forms name the same key: a request
    must not run twice because a proxy or a newer library writes the header in the other form.
    """
    quoted = _QUOTED.fullmatch(header)
    key = header.strip() if quoted is None else re.sub(r'\\(["\\])', r"\1", quoted[1])
    if not _KEY.fullmatch(key):
        raise RefusedError(400, "Idempotency-Key: 1 to 255 printable ASCII characters")
    return key


def principal_of(headers: Headers) -> str:
    """Names the client by its API key, so that no client can read another's requests. Empty without an API key."""
    scheme, _, key = headers.get("authorization", "").partition(" ")
    return hashlib.sha256(key.encode()).hexdigest() if scheme.lower() == "bearer" and key else ""


def _rid(body: bytes) -> str:
    """The request id that the client chose, or a new one. Raises RefusedError.

    A body that is not JSON gets a new id, too, and the endpoint then refuses it.
    """
    try:
        # This skips all other fields, in a tenth of the time that reading a long prompt takes.
        rid = msgspec.json.decode(body, type=_Named).rid
    except (msgspec.DecodeError, RecursionError):
        try:  # Python's JSON may have NaN
            request = json.loads(body)
        except (ValueError, RecursionError):
            request = None
        rid = request.get("rid") if isinstance(request, dict) else None
    if not isinstance(rid, str):
        return uuid.uuid4().hex
    if not RID.fullmatch(rid):
        raise RefusedError(400, "rid: to be kept, 1 to 128 of the characters A-Z a-z 0-9 . _ : ~ @ + = -")
    return rid
