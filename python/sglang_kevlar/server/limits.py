"""Limits of a frontend as a whole: how many requests it has at the same time, how long one may take, and whose pages
may use it. They are those of sglang-router, with its status codes.

They hold for requests that generate and for those that pass through, so they go around both.
"""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.body_limit import BodyLimit
from sglang_kevlar.server.error_formats import refusal
from sglang_kevlar.server.midstream_errors import StartedResponse

#: seconds after which a client may try again that found no room
RETRY_AFTER = 1
_LEFT: Message = {"type": "http.disconnect"}


class Limits:
    """The ASGI middleware for --max-concurrent-requests and --request-timeout-secs."""

    def __init__(self, app: ASGIApp, args: KevlarArgs, operators: frozenset[str], metrics: NoMetrics) -> None:
        """``operators``: paths of requests that always find room."""
        self.app = app
        self._args = args
        self._operators = operators
        self._metrics = metrics
        self._room = None if args.max_concurrent_requests < 0 else asyncio.Semaphore(args.max_concurrent_requests)
        self._waiting = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST" or self._is_operators(scope):
            await self.app(scope, receive, send)
        elif self._room is None:
            await self._within_time(scope, receive, send)
        elif (full := await self._find_room(self._room)) is not None:
            self._metrics.refused(full.kind)
            await refusal(scope, full)(scope, receive, send)
        else:
            try:
                await self._within_time(scope, receive, send)
            finally:
                self._room.release()

    def _is_operators(self, scope: Scope) -> bool:
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        return path in self._operators or path.startswith("/kevlar/")

    async def _find_room(self, room: asyncio.Semaphore) -> Failure | None:
        """Wait for it. Returns why there is none."""
        args = self._args
        if room.locked() and self._waiting >= args.queue_size:
            text = f"{args.max_concurrent_requests} requests run, and {self._waiting} wait: try again later"
            return Failure(429, text, "queue_full", RETRY_AFTER)
        self._waiting += 1
        try:
            async with asyncio.timeout(args.queue_timeout_secs):
                await room.acquire()
        except TimeoutError:
            text = f"the request has waited {args.queue_timeout_secs:g} s for others to end: try again later"
            return Failure(408, text, "queue_full", RETRY_AFTER)
        finally:
            self._waiting -= 1
        return None

    async def _within_time(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not self._args.request_timeout_secs:
            await self.app(scope, receive, send)
            return
        seconds = self._args.request_timeout_secs
        answer = _TimedAnswer(seconds, scope, receive, send)
        try:
            await self.app(scope, answer.receive, answer.send)
        except Exception:
            if not answer.is_late:
                raise
        if answer.is_late and not answer.complete:
            self._metrics.refused("timeout")
            await answer.fail(Failure(504, f"the request has taken longer than {seconds:g} s", "timeout"))


class _TimedAnswer(StartedResponse):
    """When the time is over, the endpoint hears that the client has left, and ends the request as it always does
    then."""

    def __init__(self, seconds: float, scope: Scope, receive: Receive, send: Send) -> None:
        super().__init__(scope, receive, send)
        self._until = asyncio.get_running_loop().time() + seconds
        #: whether the endpoint has heard that the time is over, for which a timer may go off a moment early
        self._is_over = False

    @property
    def is_late(self) -> bool:
        return self._is_over or asyncio.get_running_loop().time() >= self._until

    async def receive(self) -> Message:
        if self.is_late:
            return _LEFT
        try:
            async with asyncio.timeout_at(self._until):
                return await self._receive()
        except TimeoutError:
            self._is_over = True
            return _LEFT

    async def send(self, message: Message) -> None:
        if not self.is_late:
            await super().send(message)


def install(app: Any, args: KevlarArgs, metrics: NoMetrics) -> None:
    """Add the middleware to upstream's application, when that has all its routes and other middleware."""
    from sglang.srt.utils.auth import AuthLevel

    from sglang_kevlar.upstream.adapter import http_api

    operators = frozenset(route.path for route in app.routes if http_api.auth_level(route) is not AuthLevel.NORMAL)
    for middleware in app.user_middleware:
        if middleware.cls is BodyLimit:
            middleware.kwargs["most"] = args.max_payload_size
        if middleware.cls is CORSMiddleware and args.cors_allowed_origins:
            middleware.kwargs["allow_origins"] = args.cors_allowed_origins
    if args.max_concurrent_requests > 0 or args.request_timeout_secs:
        app.user_middleware.insert(0, Middleware(Limits, args=args, operators=operators, metrics=metrics))
    # It says for all answers whose pages may read them: also for refusals, and those of plain servers.
    app.user_middleware.sort(key=lambda each: each.cls is not CORSMiddleware)
