"""Adds what SGLang-Kevlar's router asks for to the reply of ``/v1/loads``, which the router polls anyway."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.pod_protocol.sibling_report import REPORT_HEADER


class ReportInLoads:
    """An ASGI middleware. It changes only a successful reply, so the route's check of the API key applies."""

    def __init__(self, app: ASGIApp, field: str, report: Callable[[], Awaitable[object]]) -> None:
        self._app = app
        self._field = field
        self._report = report

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_asked = scope.get("path", "").endswith("/v1/loads") and REPORT_HEADER in dict(scope["headers"])
        if not is_asked:
            return await self._app(scope, receive, send)
        start: Message = {}
        body = bytearray()

        async def send_with_report(message: Message) -> None:
            if message["type"] == "http.response.start":
                start.update(message)
                return
            body.extend(message.get("body", b""))
            if message.get("more_body"):
                return
            if start["status"] == 200 and body.startswith(b'{"'):
                body[:1] = msgspec.json.encode({self._field: await self._report()})[:-1] + b","
                MutableHeaders(scope=start)["content-length"] = str(len(body))
            await send(start)
            await send({**message, "body": bytes(body)})

        return await self._app(scope, receive, send_with_report)
