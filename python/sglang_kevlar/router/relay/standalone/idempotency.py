"""Handles the headers of resumable streams, which a router without SGLang does not have."""

from __future__ import annotations

import logging

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.http_common.request_ids import RID_HEADER

logger = logging.getLogger(__name__)

#: on the response to a request with an Idempotency-Key, with the value ``false``
RESUMABLE_HEADER = b"x-kevlar-resumable"
_KEY_HEADER = b"idempotency-key"
_RECONNECT_HEADERS = frozenset({b"last-event-id", RID_HEADER})
_WHY = "this router is in relay mode, and resumable streams need token mode"


class NoResumableStreams:
    """An ASGI middleware. A request with an ``Idempotency-Key`` is served as one without, and its response says so."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._has_warned = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = dict(scope.get("headers", ()))
        if _KEY_HEADER not in headers:
            await self._app(scope, receive, send)
            return
        if not self._has_warned:
            self._has_warned = True
            logger.warning("Ignoring the Idempotency-Key of requests: %s. This is logged once.", _WHY)
        if not _RECONNECT_HEADERS.isdisjoint(headers):  # a new response would repeat what the client has
            await own_refusal(Failure(404, f"the stream cannot be resumed: {_WHY}", "invalid"))(scope, receive, send)
            return

        async def send_marked(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", ()), (RESUMABLE_HEADER, b"false")]}
            await send(message)

        # A worker that obeyed the key would keep generating for a client that has left.
        scope["headers"] = [header for header in scope["headers"] if header[0] != _KEY_HEADER]
        await self._app(scope, receive, send_marked)
