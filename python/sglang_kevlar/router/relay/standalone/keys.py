"""Checks --api-key by SGLang's rules, for a router without SGLang. A test compares the decisions with SGLang's own."""

from __future__ import annotations

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.http_common.access import AdminRoutes, Keys, Need, sends
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.router.relay.route_table import ADAPTER_ENDPOINTS
from sglang_kevlar.router.relay.standalone import sglang_routes

#: Kubernetes' probes and Prometheus send no key.
_OPEN_PATHS = frozenset({"/health_generate", "/ready", FRONTEND_READY, "/metrics", "/metrics/"})
#: Of SGLang's admin routes, the router serves the changes of adapters and those that SGLang leaves to clients. It
#: refuses the others.
ADMIN_ROUTES = AdminRoutes(
    dict.fromkeys(sglang_routes.ADMIN_PATHS, Need.ADMIN_KEY_IF_SET)
    | {f"/{name}": Need.ADMIN for name in ADAPTER_ENDPOINTS}
)


def required_key(method: str, path: str, keys: Keys) -> str | None:
    """The key that a request must send; None if it needs none."""
    if method == "OPTIONS" or path in _OPEN_PATHS:
        return None
    takes_admin_key = keys.admin_key is not None and ADMIN_ROUTES.need_of(method, path) is not Need.CLIENT
    return keys.admin_key if takes_admin_key else keys.api_key


class KeyCheck:
    """An ASGI middleware, inside `http_common.access.AccessCheck`."""

    def __init__(self, app: ASGIApp, keys: Keys) -> None:
        self._app = app
        self._keys = keys

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            key = required_key(scope["method"], scope["path"].removeprefix(scope.get("root_path", "")), self._keys)
            if key is not None and not sends(dict(scope["headers"]), key):
                await JSONResponse({"error": "Unauthorized"}, 401)(scope, receive, send)
                return
        await self._app(scope, receive, send)
