"""Frontend-wide limits: concurrent requests, request timeout and allowed CORS origins.

The limits and their status codes are those of sglang-router. They apply to generated and relayed requests alike, so the
middleware wraps both.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import Any

import msgspec
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.request_slots import RequestSlots
from sglang_kevlar.http_common import client_connection
from sglang_kevlar.http_common.error_formats import refusal
from sglang_kevlar.http_common.midstream_errors import StartedResponse
from sglang_kevlar.observability.metrics import NoMetrics

#: Retry-After for a request that the concurrency limit rejects
RETRY_AFTER_S = 1
#: After its timeout, a client that is behind has this long to read up to the error.
READ_GRACE_S = 1.0
#: Of a request that waits for a slot, so much is read to find its priority. A larger one has the default priority.
PRIORITY_BODY_BYTES = 4 << 20
#: Without priorities so much is read, to notice a client that leaves. The HTTP server buffers as much anyway.
WATCHED_BODY_BYTES = 64 << 10
_DISCONNECT: Message = {"type": "http.disconnect"}


class Limits:
    """The ASGI middleware for --max-concurrent-requests and --request-timeout-secs."""

    def __init__(
        self, app: ASGIApp, args: KevlarArgs, operators: frozenset[str], metrics: NoMetrics, slots: RequestSlots
    ) -> None:
        """``operators``: admin paths, which are exempt from the limits."""
        self.app = app
        self._args = args
        self._operators = operators
        self._metrics = metrics
        self._slots = slots
        #: how many requests are being read for their priority
        self._reading = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST" or self._is_admin(scope):
            return await self.app(scope, receive, send)
        if self._args.max_concurrent_requests < 0:
            return await self._run_with_timeout(scope, receive, send)
        if self._slots.free:
            await self._slots.acquire(0)
        else:
            request = _QueuedRequest(receive)
            if (full := await self._wait_for_slot(scope, request)) is not None:
                if not request.has_left:
                    self._metrics.refused(full.kind)
                    await refusal(scope, full)(scope, receive, send)
                return None
            receive = request.receive
        try:
            await self._run_with_timeout(scope, receive, send)
        finally:
            self._slots.release()

    def _is_admin(self, scope: Scope) -> bool:
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        return path in self._operators or path.startswith("/kevlar/")

    async def _wait_for_slot(self, scope: Scope, request: _QueuedRequest) -> Failure | None:
        """Returns the failure if the request is refused, the wait times out, or the client leaves."""
        args = self._args
        try:
            async with asyncio.timeout(args.queue_timeout_secs) as deadline:
                priority = await self._priority_of(request)
                watch = asyncio.create_task(request.watch(deadline))
                try:
                    result = await self._slots.acquire(priority, scope["headers"])
                    if isinstance(result, Failure):
                        return result
                    if result:
                        return None
                finally:
                    watch.cancel()
        except TimeoutError:
            text = f"the request has waited {args.queue_timeout_secs:g} s for others to end: try again later"
            return Failure(408, text, "queue_full", RETRY_AFTER_S)
        text = f"{args.max_concurrent_requests} requests run, and {len(self._slots.queue)} wait: try again later"
        return Failure(429, text, "queue_full", RETRY_AFTER_S)

    async def _priority_of(self, request: _QueuedRequest) -> int:
        rules, given = self._slots.groups.queue_rules, None
        if rules.priority_sign and self._reading < self._args.queue_size:
            self._reading += 1
            try:
                with suppress(msgspec.MsgspecError, RecursionError, UnicodeError):
                    given = msgspec.json.decode(await request.read(PRIORITY_BODY_BYTES), type=_Priority).priority
            finally:
                self._reading -= 1
        return rules.priority_of(given)

    async def _run_with_timeout(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not self._args.request_timeout_secs:
            await self.app(scope, receive, send)
            return
        seconds = self._args.request_timeout_secs
        response = _TimedResponse(seconds, scope, receive, send)
        with closing(_StalledClientGuard(scope, seconds + READ_GRACE_S)):
            try:
                await self.app(scope, response.receive, response.send)
            except Exception:
                if not response.is_late:
                    raise
            if response.is_late and not response.complete:
                self._metrics.refused("timeout")
                await response.fail(Failure(504, f"the request has taken longer than {seconds:g} s", "timeout"))


class _Priority(msgspec.Struct):
    priority: float | str | None = None


class _QueuedRequest:
    """What was received of a request while it waited for a slot. The endpoint gets it from `receive`."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        #: None while there is nothing to pass on
        self._body: bytearray | None = None
        self._is_complete = self.has_left = False

    async def read(self, limit_bytes: int) -> bytes:
        """The body; empty if it is larger."""
        while not self._is_complete and len(self._body or b"") <= limit_bytes:
            await self._take()
        return bytes(self._body) if self._body and len(self._body) <= limit_bytes else b""

    async def watch(self, wait: asyncio.Timeout) -> None:
        """End ``wait`` when the client leaves. A disconnect shows only after the whole body."""
        while not self.has_left and (self._is_complete or len(self._body or b"") <= WATCHED_BODY_BYTES):
            await self._take()
        if self.has_left and not wait.expired():
            wait.reschedule(asyncio.get_running_loop().time())

    async def _take(self) -> None:
        message = await self._receive()
        self._body = self._body or bytearray()
        self._body += message.get("body", b"")
        self._is_complete, self.has_left = not message.get("more_body"), message["type"] == "http.disconnect"

    async def receive(self) -> Message:
        body, self._body = self._body, None
        if body is None or self.has_left:
            return await self._receive()
        return {"type": "http.request", "body": bytes(body), "more_body": not self._is_complete}


class _StalledClientGuard:
    """Closes the connection of a client that does not read. The request would wait in ``send``, and keep its slot."""

    def __init__(self, scope: Scope, seconds: float) -> None:
        #: uvicorn's request cycle; other HTTP servers do not expose their connection
        self._cycle: Any = getattr(scope.get(client_connection.SCOPE_KEY), "cycle", None)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check)

    def _check(self) -> None:
        if hasattr(self._cycle, "flow") and self._cycle.flow.write_paused:
            self._cycle.transport.abort()
        else:
            self._timer = asyncio.get_running_loop().call_later(READ_GRACE_S, self._check)

    def close(self) -> None:
        self._timer.cancel()


class _TimedResponse(StartedResponse):
    """A response with a deadline. On expiry the endpoint sees a client disconnect, and aborts the request as usual."""

    def __init__(self, seconds: float, scope: Scope, receive: Receive, send: Send) -> None:
        super().__init__(scope, receive, send)
        self._deadline = asyncio.get_running_loop().time() + seconds
        #: whether the endpoint was told of the expiry; needed because a timer may fire slightly early
        self._expired = False

    @property
    def is_late(self) -> bool:
        return self._expired or asyncio.get_running_loop().time() >= self._deadline

    async def receive(self) -> Message:
        if self.is_late:
            return _DISCONNECT
        try:
            async with asyncio.timeout_at(self._deadline):
                return await self._receive()
        except TimeoutError:
            self._expired = True
            return _DISCONNECT

    async def send(self, message: Message) -> None:
        if not self.is_late:
            await super().send(message)


def cors_options(args: KevlarArgs) -> dict[str, Any]:
    """Only listed origins may send cookies, or any page could use a browser's login at a proxy in front of us."""
    return {"allow_origins": args.cors_allowed_origins or ["*"], "allow_credentials": bool(args.cors_allowed_origins)}
