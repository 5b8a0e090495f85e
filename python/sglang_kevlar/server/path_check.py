"""Refuses a path with a control character, before any layer looks the path up.

Starlette 1.10 also matches a route if a newline follows it. Our middleware compares paths literally, and so would treat
``/flush_cache%0A`` as an unknown route, while the endpoint of ``/flush_cache`` runs.
"""

from __future__ import annotations

import re

from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.error_formats import refusal

CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f]")
_REFUSED = Failure(400, "the request's path contains a control character", "invalid")


class PathCheck:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_refused = scope["type"] == "http" and CONTROL_CHARACTER.search(scope["path"])
        await (refusal(scope, _REFUSED) if is_refused else self._app)(scope, receive, send)
