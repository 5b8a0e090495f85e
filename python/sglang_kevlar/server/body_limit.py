"""Limits the bodies of requests, which the server keeps in memory until they are answered.

Requests with an ``Idempotency-Key`` have a limit of their own (``--stream-memory``).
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

#: most bytes of one body, unless --max-payload-size says otherwise
MOST = 512 << 20
#: Bodies from this size on share the room below.
LARGE = 16 << 20
#: most bytes of all large bodies
MOST_TOGETHER = 4 << 30
#: seconds after which a client that found no room may try again
RETRY_AFTER = 5


async def pieces(receive: Receive) -> AsyncIterator[bytes]:
    """The request's body as it comes. It ends early if the client leaves."""
    more = True
    while more:
        message = await receive()
        yield message.get("body", b"")
        more = message["type"] == "http.request" and message.get("more_body", False)


def again(body: bytes, receive: Receive) -> Receive:
    """Like ``receive`` before the body was read."""
    pending: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def replay() -> Message:
        return pending.pop() if pending else await receive()

    return replay


class BodyBudget:
    """Counts bodies that are kept until their requests are answered."""

    def __init__(self, most: int = MOST) -> None:
        """``most``: bytes of one body."""
        self.most = most
        self._large = 0

    def take(self, size: int, counted: int) -> int:
        """A body has come to ``size`` bytes, of which so many are counted. Returns how many are counted now.

        A single body always finds room. Raises RefusedError.
        """
        if size > self.most:
            limit = f"{self.most} bytes" if self.most % (1 << 20) else f"{self.most >> 20} MiB"
            raise RefusedError(413, f"the request is larger than {limit}")
        if size < LARGE:
            return counted
        others = self._large - counted
        if others and others + size > MOST_TOGETHER:
            full = f"large requests take all of the {MOST_TOGETHER >> 30} GiB that they may: try again later"
            raise RefusedError(503, full, RETRY_AFTER)
        self._large = others + size
        return size

    def free(self, counted: int) -> None:
        self._large -= counted

    @asynccontextmanager
    async def read(self, receive: Receive) -> AsyncIterator[bytes]:
        """The whole body. Raises RefusedError."""
        body, counted = bytearray(), 0
        try:
            async for piece in pieces(receive):
                body += piece
                counted = self.take(len(body), counted)
            yield bytes(body)
        finally:
            self.free(counted)


class BodyLimit(BodyBudget):
    """An ASGI middleware, inside `OutcomeMiddleware`, which tells the client of a failure."""

    def __init__(self, app: ASGIApp, routes: Sequence[BaseRoute], most: int = MOST) -> None:
        """``routes`` are those of the endpoints that generate. Others take weights, which may be larger."""
        super().__init__(most)
        self.app = app
        self._routes = routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] not in ("POST", "PUT"):
            await self.app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        # A body that comes in chunks has no length in its header.
        length = int(given) if (given := headers.get("content-length", "")).isdigit() else None
        if (
            (length is not None and length < min(LARGE, self.most))
            or "idempotency-key" in headers
            or not any(route.matches(scope)[0] is Match.FULL for route in self._routes)
        ):
            await self.app(scope, receive, send)
            return
        size, said, counted = 0, length or 0, 0

        async def receive_counted() -> Message:
            """Raises HTTPException, which ends the endpoint."""
            nonlocal size, counted
            message: Message = {}
            if said <= self.most:
                message = await receive()
                size += len(message.get("body", b""))
            try:
                counted = self.take(max(size, said), counted)
            except RefusedError as refused:
                scope[SCOPE_KEY].fail(refused.failure)
                raise HTTPException(refused.failure.status, str(refused)) from refused
            return message

        try:
            await self.app(scope, receive_counted, send)
        finally:
            self.free(counted)
