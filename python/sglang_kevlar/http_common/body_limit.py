"""Limits the size of request bodies, which stay in memory until the response is complete.

Requests with an ``Idempotency-Key`` have a separate limit (``--stream-memory``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from starlette.types import Message, Receive, Scope

from sglang_cpu import cgroups
from sglang_kevlar.core.failure import RETRY_AFTER_S, RefusedError

#: default size limit of one body (--max-payload-size)
MAX_BODY_BYTES = 512 << 20
#: Bodies of at least this size count against the shared budget below.
LARGE_BODY_BYTES = 16 << 20
#: budget for all large bodies together
LARGE_BODIES_BUDGET_BYTES = 4 << 30
#: A router holds a body as bytes, parsed, and again as the request to a worker.
BODY_COPIES = 4
#: What Python adds for each parsed JSON value, and for each array or object. Token ids take ten times their JSON.
VALUE_BYTES, CONTAINER_BYTES = 64, 192
#: all bytes but those that separate values, or begin an array or an object
_NOT_COUNTED = bytes(byte for byte in range(256) if byte not in b",[{")
#: A neighbour in the cgroup may leave little memory at startup, which must not make ordinary requests fail for good.
MIN_MEMORY_BYTES = 64 << 20
#: How long a client may send nothing in the middle of a body, whose first part takes memory that others need.
BODY_SILENCE_TIMEOUT_S = 600.0


async def next_piece(receive: Receive, has_begun: bool) -> Message:
    """The next message of a body that is not complete yet. Raises RefusedError if the client has stopped sending."""
    if not has_begun:
        return await receive()
    try:
        async with asyncio.timeout(BODY_SILENCE_TIMEOUT_S):
            return await receive()
    except TimeoutError:
        raise RefusedError(408, f"no more of the request's body has come for {BODY_SILENCE_TIMEOUT_S:g} s") from None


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


def declared_length(scope: Scope) -> int | None:
    """The request's Content-Length. A chunked body has none."""
    given = next((value for name, value in scope["headers"] if name == b"content-length"), b"").strip()
    return int(given) if given.isdigit() else None


def body_length(request: Any) -> int:
    """Of a Starlette request that was read. A chunked body declares no length, and Starlette keeps no form."""
    return len(getattr(request, "_body", b"")) or declared_length(request.scope) or 0


def memory_for_bodies() -> int:
    """The bytes that a router may spend on bodies under its container's limit. Huge if there is no limit."""
    return max(MIN_MEMORY_BYTES, cgroups.free_memory() * 3 // 4)


def memory_of(piece: bytes) -> int:
    """An estimate of the memory that this piece of a JSON body takes until its response ends."""
    punctuation = piece.translate(None, _NOT_COUNTED)  # one pass, which is faster than a single `count` of the piece
    values = punctuation.count(b",")
    return BODY_COPIES * len(piece) + VALUE_BYTES * values + CONTAINER_BYTES * (len(punctuation) - values)


class BodyBudget:
    """Accounts for the bodies of in-flight requests."""

    def __init__(self, most: int = MAX_BODY_BYTES, memory: int | None = None) -> None:
        """``most``: size limit of one body, in bytes. ``memory``: limit of `memory_of` all bodies that `read` holds."""
        self.most = most
        self._large = 0
        self._memory, self._memory_used = memory, 0

    @property
    def unused_memory(self) -> int:
        """0 if the bodies' memory is not counted."""
        return 0 if self._memory is None else self._memory - self._memory_used

    def take(self, size: int, counted: int) -> int:
        """Account for a body that has grown to ``size`` bytes, ``counted`` of which are already charged to the budget.

        Returns the bytes charged now. A large body always fits if it is the only one. Raises RefusedError.
        """
        self.check(size, counted)
        if size < LARGE_BODY_BYTES:
            return counted
        self._large += size - counted
        return size

    def check(self, size: int, counted: int = 0) -> None:
        """As `take`, but nothing is charged: a length that is only declared must not keep other requests out."""
        if size > self.most:
            limit = f"{self.most} bytes" if self.most % (1 << 20) else f"{self.most >> 20} MiB"
            raise RefusedError(413, f"the request is larger than {limit}")
        others = self._large - counted
        if size >= LARGE_BODY_BYTES and others and others + size > LARGE_BODIES_BUDGET_BYTES:
            full = f"the {LARGE_BODIES_BUDGET_BYTES >> 30} GiB budget for large requests is in use: try again later"
            raise RefusedError(503, full, RETRY_AFTER_S)

    def _check_memory(self, needed: int, charged: int) -> None:
        """``needed``: by one body, of which ``charged`` is already counted as used. Raises RefusedError."""
        if self._memory is None:
            return
        # Not all of it, because the estimate is too low for a text that Python stores with four bytes a character.
        if needed > self._memory * 2 // 3:
            raise RefusedError(413, "the request is too large for the router's memory limit")
        if self._memory_used - charged + needed > self._memory:
            full = f"the router's {self._memory >> 20} MiB of memory for request bodies are in use: try again later"
            raise RefusedError(503, full, RETRY_AFTER_S)

    def free(self, counted: int) -> None:
        self._large -= counted

    @asynccontextmanager
    async def read(self, receive: Receive, declared: int | None = None) -> AsyncIterator[bytes]:
        """The whole body. ``declared``: its Content-Length. Raises RefusedError."""
        if declared:  # before the first read, at which the HTTP server sends 100 Continue
            self.check(declared)
            self._check_memory(BODY_COPIES * declared, 0)
        body, counted, charged = bytearray(), 0, 0

        async def receive_or_refuse() -> Message:
            if (message := await next_piece(receive, has_begun=charged > 0))["type"] == "http.disconnect":
                raise RefusedError(400, "the client disconnected before the end of the request's body")
            return message

        try:
            async for piece in pieces(receive_or_refuse):
                body += piece
                counted = self.take(len(body), counted)
                added = memory_of(piece)
                self._check_memory(charged + added, charged)
                charged += added
                self._memory_used += added
            whole = bytes(body)
            del body  # otherwise both copies last as long as the response
            yield whole
        finally:
            self._memory_used -= charged
            self.free(counted)
