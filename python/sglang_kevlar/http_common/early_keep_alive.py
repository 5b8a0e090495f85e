"""Starts the response of a stream that is still silent after --stream-keep-alive, so that it can get keep-alives.

That fixes the status at 200, so a later refusal comes as an error event, which SDKs do not retry. It is therefore done
only with --early-keep-alive, and for Codex, which retries a turn whose stream has failed. It is never done in a fleet,
whose router retries a request only if it gets a status for it.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import msgspec
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common.error_formats import Framing
from sglang_kevlar.http_common.keep_alive import filler_for, is_codex
from sglang_kevlar.http_common.midstream_errors import StartedResponse
from sglang_kevlar.pod_protocol.carried_record import RECORD_HEADER

#: the routes that stream; this middleware runs before a request is routed
_FRAMING_OF_PATH = {
    "/generate": Framing.NATIVE,
    "/invocations": Framing.OPENAI,
    "/v1/completions": Framing.OPENAI,
    "/v1/chat/completions": Framing.OPENAI,
    "/v1/responses": Framing.RESPONSES,
    "/v1/messages": Framing.ANTHROPIC,
    "/api/chat": Framing.OLLAMA,
    "/api/generate": Framing.OLLAMA,
}


class _Body(msgspec.Struct):
    stream: bool | None = None


class EarlyKeepAlive:
    """An ASGI middleware. It goes inside CORS, and outside everything that holds a request."""

    def __init__(self, app: ASGIApp, args: KevlarArgs) -> None:
        self.app = app
        self._interval_s = 0.0 if args.in_fleet else args.stream_keep_alive
        self._for_all = args.early_keep_alive

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (framing := self._framing(scope)) is None:
            await self.app(scope, receive, send)
            return
        with contextlib.closing(_WaitingResponse(scope, receive, send, framing, self._interval_s)) as response:
            await self.app(scope, response.receive, response.send)

    def _framing(self, scope: Scope) -> Framing | None:
        """None unless the response may be started early."""
        if not self._interval_s or scope.get("method") != "POST" or not (self._for_all or is_codex(scope["headers"])):
            return None
        # A resumable stream needs its id among the headers, and its client can reconnect. A router that asks for a
        # record needs the headers too.
        if any(name in (b"idempotency-key", RECORD_HEADER) for name, _ in scope["headers"]):
            return None
        return _FRAMING_OF_PATH.get(scope["path"].removeprefix(scope.get("root_path", "")))


class _WaitingResponse(StartedResponse):
    def __init__(self, scope: Scope, receive: Receive, send: Send, framing: Framing, interval_s: float) -> None:
        super().__init__(scope, receive, send, framing)
        self._interval_s = interval_s
        #: the request's body, which is parsed only if the timer fires
        self._chunks: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None
        self._starting: asyncio.Task[None] | None = None

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.request" and self.start is None:
            self._chunks.append(message.get("body", b""))
            if not message.get("more_body", False):
                self._timer = asyncio.get_running_loop().call_later(self._interval_s, self._on_silence)
        return message

    async def send(self, message: Message) -> None:
        if self._timer is not None:
            self.close()
        if self._starting is not None:
            await self._starting
        await super().send(message)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._chunks = None, []

    def _on_silence(self) -> None:
        body, self._chunks = b"".join(self._chunks), []
        with contextlib.suppress(ValueError, RecursionError):
            stream = msgspec.json.decode(body, type=_Body, strict=False).stream
            if stream or (stream is None and self._framing is Framing.OLLAMA):
                self._starting = asyncio.get_running_loop().create_task(self._start_stream())

    async def _start_stream(self) -> None:
        kind = b"application/x-ndjson" if self._framing is Framing.OLLAMA else b"text/event-stream; charset=utf-8"
        start = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", kind)]}
        filler = filler_for(start, self._scope["headers"])
        assert filler is not None
        with contextlib.suppress(OSError, RuntimeError):  # the client has disconnected, which the endpoint will notice
            await super().send(start)
            await self._send({"type": "http.response.body", "body": filler[0], "more_body": True})


def install(app: Any, args: KevlarArgs) -> None:
    """Add the middleware to SGLang's application. Call after `server.app_limits.install`."""
    is_cors_first = app.user_middleware[0].cls is CORSMiddleware
    app.user_middleware.insert(int(is_cors_first), Middleware(EarlyKeepAlive, args=args))
