"""Lets a request be followed by its id through several programs, as sglang-router does.

The id comes from a header of the request, or is made here. The answer has it, and so has what a plain server gets that
answers alone.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from typing import Any

from starlette.middleware import Middleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs

#: the header with the id of a resumable stream
RID_HEADER = b"x-kevlar-request-id"

HEADER = b"x-request-id"
#: where ids are looked for if no header is named
USUAL = ("x-request-id", "x-correlation-id", "x-trace-id", "request-id")


class RequestIds:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp, headers: Sequence[str] = ()) -> None:
        """``headers``: names in which clients send ids, the first choice first. Empty: the usual ones."""
        self.app = app
        self._headers = [name.lower().encode("latin-1", "replace") for name in headers or USUAL]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        sent = dict(scope["headers"])
        number = next((sent[name] for name in self._headers if sent.get(name)), None) or uuid.uuid4().hex.encode()
        scope["headers"] = _with_id(scope["headers"], number)

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": _with_id(message.get("headers", ()), number)}
            await send(message)

        await self.app(scope, receive, send_with_id)


def _with_id(headers: Iterable[tuple[bytes, bytes]], number: bytes) -> list[tuple[bytes, bytes]]:
    return [*(each for each in headers if each[0].lower() != HEADER), (HEADER, number)]


def install(app: Any, args: KevlarArgs) -> None:
    """Add the middleware around all others, at routers and where an operator names headers."""
    if args.only_routes or args.request_id_headers:
        app.user_middleware.insert(0, Middleware(RequestIds, headers=args.request_id_headers))
