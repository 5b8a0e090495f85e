"""Checks --api-key and --admin-api-key by SGLang's rules. A test compares the decisions with SGLang's own."""

from __future__ import annotations

import hmac

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.router.relay.standalone import sglang_routes
from sglang_kevlar.server.probe_paths import FRONTEND_READY

#: Kubernetes' probes and Prometheus send no key.
_OPEN_PATHS = frozenset({"/health_generate", "/ready", FRONTEND_READY, "/metrics", "/metrics/"})
_OWN_ADMIN_PREFIXES = ("/workers", "/kevlar/groups/", "/kevlar/audit")


def required_key(method: str, path: str, api_key: str | None, admin_api_key: str | None) -> str | None:
    """The key that a request must send; None if it needs none."""
    if method == "OPTIONS" or path in _OPEN_PATHS:
        return None
    is_admin = path.startswith(_OWN_ADMIN_PREFIXES) or sglang_routes.is_admin_path(path)
    return (admin_api_key if is_admin else None) or api_key or None


class KeyCheck:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp, api_key: str | None, admin_api_key: str | None) -> None:
        self._app = app
        self._keys = api_key, admin_api_key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            key = required_key(scope["method"], scope["path"].removeprefix(scope.get("root_path", "")), *self._keys)
            if key is not None and not _sends(scope, key):
                await JSONResponse({"error": "Unauthorized"}, 401)(scope, receive, send)
                return
        await self._app(scope, receive, send)


def _sends(scope: Scope, key: str) -> bool:
    authorization = next((value for name, value in scope["headers"] if name == b"authorization"), b"")
    scheme, _, token = authorization.partition(b" ")
    return scheme.lower() == b"bearer" and hmac.compare_digest(token, key.encode())
