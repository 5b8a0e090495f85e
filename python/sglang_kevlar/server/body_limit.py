"""Limits the size of request bodies, which stay in memory until the response is complete.

Requests with an ``Idempotency-Key`` have a separate limit (``--stream-memory``).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.server.outcome import SCOPE_KEY

#: default size limit of one body (--max-payload-size)
MAX_BODY_BYTES = 512 << 20
#: Bodies of at least this size count against the shared budget below.
LARGE_BODY_BYTES = 16 << 20
#: budget for all large bodies together
LARGE_BODIES_BUDGET_BYTES = 4 << 30
#: Retry-After for a request that exceeds the shared budget
RETRY_AFTER_S = 5


async def pieces(receive: Receive) -> AsyncIterator[bytes]:
    """Yield the chunks of the request's body. Stops early if the client disconnects."""
    more = True
    while more:
        message = await receive()
        yield message.get("body", b"")
        more = message["type"] == "http.request" and message.get("more_body", False)


def again(body: bytes, receive: Receive) -> Receive:
    """Wrap ``receive`` so that it replays a body that was already read."""
    pending: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def replay() -> Message:
        return pending.pop() if pending else await receive()

    return replay


class BodyBudget:
    """Accounts for the bodies of in-flight requests."""

    def __init__(self, most: int = MAX_BODY_BYTES) -> None:
        """``most``: size limit of one body, in bytes."""
        self.most = most
        self._large = 0

    def take(self, size: int, counted: int) -> int:
        """Account for a body that has grown to ``size`` bytes, ``counted`` of which are already charged to the budget.

        Returns the bytes charged now. A large body always fits if it is the only one. Raises RefusedError.
        """
        if size > self.most:
            limit = f"{self.most} bytes" if self.most % (1 << 20) else f"{self.most >> 20} MiB"
            raise RefusedError(413, f"the request is larger than {limit}")
        if size < LARGE_BODY_BYTES:
            return counted
        others = self._large - counted
        if others and others + size > LARGE_BODIES_BUDGET_BYTES:
            full = f"the {LARGE_BODIES_BUDGET_BYTES >> 30} GiB budget for large requests is in use: try again later"
            raise RefusedError(503, full, RETRY_AFTER_S)
        self._large = others + size
        return size

    def free(self, counted: int) -> None:
        self._large -= counted

    @asynccontextmanager
    async def read(self, receive: Receive) -> AsyncIterator[bytes]:
        """The whole body. Raises RefusedError."""
        body, counted = bytearray(), 0

        async def receive_or_refuse() -> Message:
            if (message := await receive())["type"] == "http.disconnect":
                raise RefusedError(400, "the client disconnected before the end of the request's body")
            return message

        try:
            async for piece in pieces(receive_or_refuse):
                body += piece
                counted = self.take(len(body), counted)
            whole = bytes(body)
            del body  # otherwise both copies last as long as the response
            yield whole
        finally:
            self.free(counted)


class BodyLimit(BodyBudget):
    """ASGI middleware. It runs inside `OutcomeMiddleware`, which reports a rejection to the client."""

    def __init__(self, app: ASGIApp, routes: Sequence[BaseRoute], most: int = MAX_BODY_BYTES) -> None:
        """``routes``: the generation endpoints. Other endpoints accept weights, which may exceed the limit."""
        super().__init__(most)
        self.app = app
        self._routes = routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] not in ("POST", "PUT"):
            await self.app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        # A chunked body has no Content-Length.
        length = int(given) if (given := headers.get("content-length", "")).isdigit() else None
        if (
            (length is not None and length < min(LARGE_BODY_BYTES, self.most))
            or "idempotency-key" in headers
            or not any(route.matches(scope)[0] is Match.FULL for route in self._routes)
        ):
            await self.app(scope, receive, send)
            return
        size, declared, counted = 0, length or 0, 0

        async def receive_counted() -> Message:
            """Raises HTTPException, which ends the endpoint."""
            nonlocal size, counted
            message: Message = {}
            if declared <= self.most:
                message = await receive()
                size += len(message.get("body", b""))
            try:
                counted = self.take(max(size, declared), counted)
            except RefusedError as refused:
                scope[SCOPE_KEY].fail(refused.failure)
                raise HTTPException(refused.failure.status, str(refused)) from refused
            return message

        try:
            await self.app(scope, receive_counted, send)
        finally:
            self.free(counted)
