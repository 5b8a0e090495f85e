"""Hints for routing that HTTP middleware passes to `server.failover`, past SGLang's endpoints."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.routing import KEYED_POLICIES

#: The headers of requests that belong on one worker, in order of precedence: those of sglang-router, sgl-router, Claude
#: Code and Codex.
_ROUTING_KEY_HEADERS = (b"x-smg-routing-key", b"x-session-id", b"x-claude-code-session-id", b"session-id")

#: see `routing_key_in`; SGLang reads only X-SMG-Routing-Key, and only in some of its endpoints
routing_key: ContextVar[str | None] = ContextVar("routing_key", default=None)
#: the group that was chosen for a request before the request was parsed
chosen_group: ContextVar[int | None] = ContextVar("chosen_group", default=None)


def routing_key_in(headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    values = dict(headers)
    return next((values[name].decode("latin-1") for name in _ROUTING_KEY_HEADERS if name in values), None)


def install(app: Starlette, args: KevlarArgs) -> None:
    """Set `routing_key` for each request, if the policy uses it."""
    if (args.decode_policy or args.policy) in KEYED_POLICIES:
        app.user_middleware.append(Middleware(_RoutingKeys))


class _RoutingKeys:
    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        routing_key.set(routing_key_in(scope.get("headers", ())))
        await self._app(scope, receive, send)
