"""Turns requests with an ``Idempotency-Key`` into resumable streams, which a client can resume after a disconnect.

The endpoint of such a request runs in its own task (`streams.resumable.run`), and each HTTP response reads what that
task has sent. A repeated request does not run again: the client gets the same response, from the start or after the
event that ``Last-Event-ID`` names. Requests without the header pass through unchanged.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common.body_limit import next_piece
from sglang_kevlar.http_common.error_formats import refusal
from sglang_kevlar.http_common.request_ids import RID_HEADER
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.retention import MEMORY_FULL, REQUEST_OVERHEAD_BYTES, Gone, NoCapacityError
from sglang_kevlar.streams.resumable.run import AlreadyAnsweredError, Reader, Run, SupersededError
from sglang_kevlar.streams.resumable.sse import BadEventIdError, digest_of, parse_id

KEY_HEADER = b"idempotency-key"
_KEY = re.compile(r"[\x20-\x7e]{1,255}")
#: a quoted string, as RFC 8941 defines it
_QUOTED = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*)"')
#: Maximum number of lookups for a request that changes frontends during the lookup.
MAX_LOOKUPS = 3
#: ``Retry-After`` when there is no capacity for another resumable stream.
RETRY_AFTER_S = 5


class ResumableStreamMiddleware:
    """The ASGI middleware that serves requests with an ``Idempotency-Key``."""

    def __init__(self, app: ASGIApp, runs: ResumableStreams, routes: Sequence[BaseRoute]) -> None:
        """``routes`` are the generation endpoints. The header has no effect on other endpoints."""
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
        # If the endpoint raises, Starlette responds outside all middleware, and the error format (`framing_of`) is
        # derived from this entry.
        scope["endpoint"] = endpoint["endpoint"]
        try:
            await self._serve(scope, receive, send)
        except RefusedError as refused:
            await refusal(endpoint, refused.failure)(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Raises RefusedError."""
        headers = Headers(scope=scope)
        key, principal = key_of(headers["idempotency-key"]), principal_of(headers)
        # The body of a known request is only compared by digest, and need not be buffered again.
        is_new = self._runs.find(principal, key) is None
        body = _Body(scope)
        if not await self._read(receive, body, is_new or self._runs.elsewhere is not None):
            return  # the client disconnected before sending the whole body
        for _ in range(MAX_LOOKUPS):
            try:
                response = await self._response(scope, receive, send, principal, key, body, is_new)
                await response(scope, receive, send)
                return
            except AlreadyAnsweredError:
                return
            except SupersededError:
                is_new = True
        raise RefusedError(503, "several frontends have started this request; retry", 1)

    def _endpoint(self, scope: Scope) -> Scope | None:
        for route in self._routes:
            match, child = route.matches(scope)
            if match is Match.FULL:
                return {**scope, **child}
        return None

    async def _response(
        self, scope: Scope, receive: Receive, send: Send, principal: str, key: str, body: _Body, is_new: bool
    ) -> Response:
        """Raises RefusedError and AlreadyAnsweredError."""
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
                raise RefusedError(404, "no request with this Idempotency-Key is known here, so it cannot be resumed")
            if not is_new:
                raise RefusedError(503, "the request with this Idempotency-Key has just failed; retry", 1)
            run = self._begin(principal, key, body)
            self._runs.serve(run, self.app, dict(scope), body.whole())
            return Reader(run, 0)
        run = attachable(found)
        if run.retained.digest != body.digest():
            raise RefusedError(422, "this Idempotency-Key was used with another request: path, query or body differ")
        if wanted is not None and wanted != run.stream_id:
            raise RefusedError(409, "this Idempotency-Key belongs to another stream than X-Kevlar-Request-Id names")
        await run.wait_for_event(last_id)
        return response_from(run, 0 if last_id is None else index_after(run, last_id), headers)

    def _begin(self, principal: str, key: str, body: _Body) -> Run:
        try:
            return self._runs.begin(principal, key, self._runs.new_id(), body.digest(), body.size)
        except NoCapacityError as error:
            raise RefusedError(503, f"cannot make this request resumable: {error}", RETRY_AFTER_S) from None

    async def _read(self, receive: Receive, body: _Body, keep: bool) -> bool:
        """Read the request body. Returns False if the client disconnected. Raises RefusedError if the body is too large
        or stalls, or memory is full."""
        requests, reserved = self._runs.requests, 0
        try:
            while True:
                message = await next_piece(receive, has_begun=body.size > 0)
                if message["type"] != "http.request":
                    return False
                piece = message.get("body", b"")
                if body.size + len(piece) > requests.memory - REQUEST_OVERHEAD_BYTES:
                    raise RefusedError(
                        413, "the request is larger than --stream-memory: send it without Idempotency-Key"
                    )
                if keep and not requests.reserve(len(piece)):
                    raise RefusedError(503, f"cannot make this request resumable: {MEMORY_FULL}", RETRY_AFTER_S)
                reserved += len(piece) if keep else 0
                body.add(piece, keep)
                if not message.get("more_body", False):
                    return True
        finally:
            # `ResumableStreams.begin` reserves the memory again, and no other task runs in between.
            requests.release(reserved)


class _Body:
    """A request body as it arrives: its digest, and its bytes if they must be buffered."""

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
        raise RefusedError(410, f"request {found.rid} is no longer retained: {found.reason}")
    if found.retained.closed is not None:
        raise RefusedError(410, f"request {found.retained.rid} cannot be resumed: {found.retained.closed}")
    return found


def index_after(run: Run, last_id: str) -> int:
    """The index of the first event after ``last_id``. Raises RefusedError."""
    log, rid = run.retained.log, run.retained.rid
    if run.start is not None and not run.numbered:
        raise RefusedError(
            400, f"the response of request {rid} has no events with ids: it can only be read from the start"
        )
    try:
        position = parse_id(last_id, run.stream_id)
    except BadEventIdError as error:
        raise RefusedError(400, f"Last-Event-ID: {error}") from None
    event = f"{position.tokens}.{position.number}"
    if log.last is None or position > log.last:
        raise RefusedError(409, f"Last-Event-ID: request {rid} has not reached event {event}")
    index = log.behind(position)
    if index is None:
        raise RefusedError(409, f"Last-Event-ID: request {rid} has no event {event}")
    return index


def response_from(run: Run, index: int, headers: Headers) -> Response:
    """The response for a client that has received all events before ``index``.

    If there are no further events, the status is 204, because a browser's EventSource reconnects after every end of a
    stream until it gets a 204. Clients that name the request by its id, as `sglang_kevlar.client` does, get an empty
    stream instead: they expect the same kind of response as before.
    """
    log, id_header = run.retained.log, RID_HEADER.decode()
    if run.numbered and log.complete and index == log.end and id_header not in headers:
        return Response(status_code=204, headers={id_header: run.stream_id, "cache-control": "no-store"})
    return Reader(run, index)


def key_of(header: str) -> str:
    """The key in an ``Idempotency-Key`` header. Raises RefusedError.

    The IETF's draft puts the key in quotes, and most clients send it without. Both forms name the same key: a request
    must not run twice because a proxy or a newer library writes the header in the other form.
    """
    quoted = _QUOTED.fullmatch(header)
    key = header.strip() if quoted is None else re.sub(r'\\(["\\])', r"\1", quoted[1])
    if not _KEY.fullmatch(key):
        raise RefusedError(400, "Idempotency-Key must be 1 to 255 printable ASCII characters")
    return key


def principal_of(headers: Headers) -> str:
    """Identifies the client by its API key, so that each API key has its own Idempotency-Keys. Empty without one."""
    scheme, _, key = headers.get("authorization", "").partition(" ")
    return hashlib.sha256(key.encode()).hexdigest() if scheme.lower() == "bearer" and key else ""
