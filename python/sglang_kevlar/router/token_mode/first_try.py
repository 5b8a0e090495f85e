"""Lets the router's own SGLang try a request, and holds back a refusal, which a worker has to confirm.

A worker may accept what the router refuses: the router knows neither its environment variables nor its state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.http_common.midstream_errors import is_stream
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome

_REFUSALS = (400, 404, 422)


class FirstTry:
    """One request to the router's own endpoints."""

    __slots__ = ("_chunks", "_has_read_all", "_headers", "_outcome", "_receive", "_send", "refusal")

    def __init__(self, receive: Receive, send: Send, headers: Callable[[], Sequence[tuple[bytes, bytes]]]) -> None:
        """``headers`` is called when a response is sent, and returns headers to add."""
        self._receive, self._send, self._headers = receive, send, headers
        self._outcome = RequestOutcome()
        self._chunks: list[bytes] = []
        self._has_read_all = False
        #: the held-back messages of a refusal; empty after any other response
        self.refusal: list[Message] = []

    async def run(self, app: ASGIApp, scope: Scope) -> None:
        self._has_read_all = not any(name in (b"content-length", b"transfer-encoding") for name, _ in scope["headers"])
        scope[SCOPE_KEY] = self._outcome
        await app(scope, self._receive_and_keep, self._send_or_hold)

    @property
    def body(self) -> bytes | None:
        """The request's body after a refusal; None if the endpoint has not read all of it."""
        return b"".join(self._chunks) if self._has_read_all else None

    async def release(self) -> None:
        """Send what was held back."""
        held, self.refusal = self.refusal, []
        for message in held:
            await self.send_with_headers(message)

    async def send_with_headers(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message.get("headers", ()), *self._headers()]}
        await self._send(message)

    async def _receive_and_keep(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.request":
            self._chunks.append(message.get("body", b""))
            self._has_read_all = not message.get("more_body", False)
        return message

    async def _send_or_hold(self, message: Message) -> None:
        outcome = self._outcome
        # ``outcome.failure`` marks Kevlar's own refusals, such as that of a request that would crash a worker.
        is_final = outcome.submitted or outcome.first_token or outcome.is_unsafe or outcome.failure is not None
        if message["type"] == "http.response.start":
            # SGLang refuses a streamed request with status 200 and an error event.
            if not is_final and (message["status"] in _REFUSALS or is_stream(message)):
                self.refusal.append(message)
                return
            self._chunks.clear()
        elif self.refusal:
            self.refusal.append(message)
            if is_final:
                await self.release()
            return
        await self.send_with_headers(message)
