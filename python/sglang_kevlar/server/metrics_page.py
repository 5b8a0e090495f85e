"""Passes SGLang's ``/metrics`` through `PrometheusMetrics.page`. SGLang 1.0.2 renders it in another process."""

from __future__ import annotations

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.observability.metrics import MEDIA_TYPE, PrometheusMetrics


class MetricsPage:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp, metrics: PrometheusMetrics) -> None:
        self._app = app
        self._metrics = metrics

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix(scope.get("root_path", "")) if scope.get("method") == "GET" else ""
        if path.rstrip("/") != "/metrics":
            await self._app(scope, receive, send)
            return
        pieces: list[bytes] = []
        is_page = False

        async def rewrite(message: Message) -> None:
            nonlocal is_page
            if message["type"] == "http.response.start":
                is_page = message["status"] == 200
            if not is_page:
                await send(message)
            elif message["type"] == "http.response.body":
                pieces.append(message.get("body", b""))
                if not message.get("more_body", False):
                    await Response(self._metrics.page(b"".join(pieces)), media_type=MEDIA_TYPE)(scope, receive, send)

        # Without these, the page comes uncompressed and in the classic text format.
        headers = [header for header in scope["headers"] if header[0] not in (b"accept", b"accept-encoding")]
        await self._app({**scope, "headers": headers}, receive, rewrite)
