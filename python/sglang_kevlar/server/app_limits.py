"""Applies the limits of `http_common` to SGLang's application: on bodies, connections, requests and origins."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.core.request_slots import RequestSlots
from sglang_kevlar.http_common import body_limit, connection_limit
from sglang_kevlar.http_common.body_limit import MAX_BODY_BYTES, BodyBudget, declared_length, next_piece
from sglang_kevlar.http_common.limits import Limits, cors_options
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.outcome import SCOPE_KEY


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
        length = declared_length(scope)
        if (
            (length is not None and length < min(body_limit.LARGE_BODY_BYTES, self.most))
            or "idempotency-key" in Headers(scope=scope)
            or not any(route.matches(scope)[0] is Match.FULL for route in self._routes)
        ):
            await self.app(scope, receive, send)
            return
        size = counted = 0
        is_complete = False

        async def receive_counted() -> Message:
            """Raises HTTPException, which ends the endpoint."""
            nonlocal size, counted, is_complete
            if is_complete:  # the endpoint waits for a disconnect
                return await receive()
            try:
                if length and not size:  # before the first read, at which the HTTP server sends 100 Continue
                    self.check(length)
                message = await next_piece(receive, has_begun=size > 0)
                is_complete = not message.get("more_body", False)
                size += len(message.get("body", b""))
                counted = self.take(size, counted)
            except RefusedError as refused:
                scope[SCOPE_KEY].fail(refused.failure)
                raise HTTPException(refused.failure.status, str(refused)) from refused
            return message

        try:
            await self.app(scope, receive_counted, send)
        finally:
            self.free(counted)


def install(app: Any, args: KevlarArgs, metrics: NoMetrics, slots: RequestSlots) -> None:
    """Add the middleware to SGLang's application. Call once that has all its routes and other middleware."""
    from sglang.srt.utils.auth import AuthLevel

    from sglang_kevlar.upstream.adapter import http_api

    operators = frozenset(route.path for route in app.routes if http_api.auth_level(route) is not AuthLevel.NORMAL)
    connection_limit.configure(operators, metrics.refused)
    for middleware in app.user_middleware:
        if middleware.cls is BodyLimit:
            middleware.kwargs["most"] = args.max_payload_size
        if middleware.cls is CORSMiddleware:
            middleware.kwargs.update(cors_options(args))
    if args.max_concurrent_requests > 0 or args.request_timeout_secs:
        app.user_middleware.insert(0, Middleware(Limits, args=args, operators=operators, metrics=metrics, slots=slots))
    # CORS goes outermost, so that rejections and responses of external workers get its headers too.
    app.user_middleware.sort(key=lambda each: each.cls is not CORSMiddleware)
