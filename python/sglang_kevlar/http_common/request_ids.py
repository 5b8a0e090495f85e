"""Propagates a request id for tracing across services, as sglang-router does.

The id comes from a request header, or is generated here. It is added to the response, and to a request that is relayed
to an external worker.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import Any

from starlette.middleware import Middleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core import traced_rids

#: the header with the id of a resumable stream
RID_HEADER = b"x-kevlar-request-id"

HEADER = b"x-request-id"
#: the headers that are searched for an id by default
DEFAULT_HEADERS = ("x-request-id", "x-correlation-id", "x-trace-id", "request-id")
#: the routes whose responses do not show SGLang's ``rid``, and whose requests take one string for it
_PATHS_WITHOUT_RID: tuple[str, ...] = ("/v1/messages", "/api/chat", "/api/generate")
_PATHS_WITHOUT_RID += ("/v1/embeddings", "/v1/rerank", "/v1/score", "/v1/classify")


class RequestIds:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp, headers: Sequence[str] = ()) -> None:
        """``headers``: the headers that may carry an id, in order of preference. If empty, the default headers."""
        self.app = app
        self._headers = [name.lower().encode("latin-1", "replace") for name in headers or DEFAULT_HEADERS]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        sent = dict(scope["headers"])
        request_id = (
            next((sent[name] for name in self._headers if sent.get(name)), None) or os.urandom(16).hex().encode()
        )
        scope["headers"] = _with_id(scope["headers"], request_id)

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": _with_id(message.get("headers", ()), request_id)}
            await send(message)

        await self.app(scope, receive, send_with_id)


def _with_id(headers: Iterable[tuple[bytes, bytes]], request_id: bytes) -> list[tuple[bytes, bytes]]:
    return [*(each for each in headers if each[0].lower() != HEADER), (HEADER, request_id)]


def traced_rid(path: str, headers: Iterable[tuple[bytes, bytes]]) -> str | None:
    """A rid by which the log names a request as its client knows it. None leaves the choice to SGLang."""
    given = dict(headers).get(HEADER) if path.endswith(_PATHS_WITHOUT_RID) else None
    return traced_rids.new_rid(given) if given else None


def install(app: Any, headers: Sequence[str] = ()) -> None:
    """Add the middleware outermost. See `RequestIds` for ``headers``."""
    app.user_middleware.insert(0, Middleware(RequestIds, headers=headers))
