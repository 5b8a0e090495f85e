"""The liveness and readiness paths of sglang-router and sgl-router, for probes that were configured for them.

They are aliases of paths that are exempt from SGLang's key check, so they are rewritten ahead of that check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

#: This path says whether this frontend takes requests, even when no group serves. SGLang's key check lets it
#: through (`http_api`), and --admin-port leaves it on the clients' port.
FRONTEND_READY = "/ready/frontend"

ALIASES = {"/liveness": FRONTEND_READY, "/readiness": "/ready"}
#: On a router, /health ignores the workers: restarting the router because they are down would drop the requests that
#: wait for a worker. On an SGLang server, /health reports whether it generates.
ROUTER_ALIASES = {**ALIASES, "/health": FRONTEND_READY, "/healthz": FRONTEND_READY, "/readyz": "/ready"}


class ProbePaths:
    def __init__(self, app: ASGIApp, paths: Mapping[str, str]) -> None:
        self._app = app
        self._paths = paths

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        root = scope.get("root_path", "")
        if scope["type"] == "http" and (path := self._paths.get(scope["path"].removeprefix(root))) is not None:
            scope = {**scope, "path": root + path, "raw_path": (root + path).encode()}
        await self._app(scope, receive, send)


def install(app: Any, aliases: Mapping[str, str]) -> None:
    build = app.build_middleware_stack
    app.build_middleware_stack = lambda: ProbePaths(build(), aliases)
