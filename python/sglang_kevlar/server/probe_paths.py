"""The paths at which sglang-router answers whether it lives and serves, for probes that were made for it.

They stand for paths of ours that upstream's key check lets through, so the change is made in front of that check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

#: This path says whether this frontend takes requests, even when no group serves. It begins with /ready, so upstream's
#: key check lets it through, and --admin-port leaves it on the clients' port.
FRONTEND_READY = "/ready/frontend"

_SAME = {"/liveness": FRONTEND_READY, "/readiness": "/ready"}
#: Who restarts a router for its servers' sake ends the requests that wait for one. Upstream's servers say at this path
#: whether they generate.
_AT_ROUTERS = {**_SAME, "/health": FRONTEND_READY}


class ProbePaths:
    def __init__(self, app: ASGIApp, paths: Mapping[str, str]) -> None:
        self._app = app
        self._paths = paths

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        root = scope.get("root_path", "")
        if scope["type"] == "http" and (path := self._paths.get(scope["path"].removeprefix(root))) is not None:
            scope = {**scope, "path": root + path, "raw_path": (root + path).encode()}
        await self._app(scope, receive, send)


def install(app: Any, only_routes: bool) -> None:
    """``only_routes``: the frontend is a router, and has no worker groups but plain servers."""
    build, paths = app.build_middleware_stack, _AT_ROUTERS if only_routes else _SAME
    app.build_middleware_stack = lambda: ProbePaths(build(), paths)
