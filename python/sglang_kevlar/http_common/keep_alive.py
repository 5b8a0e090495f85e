"""Keeps proxies from cutting a stream that stalls, as while its request waits for a worker group to restart.

Common proxies close a connection after 50 to 60 s of silence. The bytes that are sent instead must be ignored by every
client, so they depend on the stream's format and on the client.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from starlette.types import Message, Send

from sglang_kevlar.core import clock
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.http_common.request_ids import RID_HEADER
from sglang_kevlar.pod_protocol.carried_record import KEEP_ALIVE_LINE, RECORD_HEADER

#: An outage stalls all streams at once, so the keep-alives of one event loop iteration are limited.
MAX_PER_TICK = 64

_limiter = PerIterationLimiter(MAX_PER_TICK)


def _is_sdk(request_headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Whether the client is an SDK of OpenAI or Anthropic. Programs often replace the SDK's User-Agent."""
    return any(
        name == b"x-stainless-lang" or (name == b"user-agent" and value.startswith((b"OpenAI/", b"Anthropic/")))
        for name, value in request_headers
    )


def is_codex(request_headers: Iterable[tuple[bytes, bytes]]) -> bool:
    return any(name == b"originator" and value.startswith(b"codex") for name, value in request_headers)


def filler_for(start: Message, request_headers: Iterable[tuple[bytes, bytes]]) -> tuple[bytes, bytes] | None:
    """The keep-alive of the response that begins with ``start``, and how its events end. None if it is no stream."""
    headers = {name.lower(): value for name, value in start.get("headers", ())}
    content_type = headers.get(b"content-type", b"")
    if b"content-length" in headers or b"content-encoding" in headers:
        return None
    if RECORD_HEADER in headers:
        return KEEP_ALIVE_LINE, b"\n"
    if content_type.startswith(b"application/x-ndjson"):
        return b" ", b"\n"  # Ollama's clients parse every line as JSON, also an empty one
    if not content_type.startswith(b"text/event-stream"):
        return None
    if is_codex(request_headers):
        return b'data: {"type":"keepalive"}\n\n', b"\n\n"  # only a parsed event resets Codex's idle timeout
    # Blank lines are the default: SGLang's benchmark client parses a comment as JSON, and a client that splits at blank
    # lines drops the event after a comment. But SDKs take a blank line for an event without data: OpenAI's for Go
    # before 3.43.0 always, and others once an event had an id, as in a resumable stream.
    return b":\n" if RID_HEADER in headers or _is_sdk(request_headers) else b"\n\n", b"\n\n"


class KeepAlive:
    """Sends the messages of one response, and a keep-alive between two events after ``interval_s`` of silence."""

    __slots__ = (
        "_event_end",
        "_filler",
        "_interval_s",
        "_is_between_events",
        "_request_headers",
        "_send",
        "_task",
        "_timer",
        "written_at",
    )

    def __init__(self, send: Send, interval_s: float, request_headers: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """``interval_s``: 0 sends no keep-alive."""
        self._send = send
        self._request_headers = request_headers
        self._interval_s = interval_s
        self._filler = self._event_end = b""
        #: false while a message is being sent, and after a piece that ends within an event
        self._is_between_events = True
        #: None unless a stream is in progress
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        #: monotonic time of the last write; code that bypasses `send` to write to the connection must update it
        self.written_at = 0.0

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            await self._send(message)
            if self._interval_s and (found := filler_for(message, self._request_headers)) is not None:
                self._filler, self._event_end = found
                self.written_at = clock.monotonic()
                self._check_in(self._interval_s)
            return
        if not message.get("more_body", False):
            self.stop()
        if self._timer is None or not (body := message.get("body", b"")):
            await self._send(message)
            return
        self._is_between_events = False
        await self._send(message)
        self._is_between_events = body.endswith(self._event_end) or body == self._filler
        self.written_at = clock.monotonic()

    def stop(self) -> None:
        """Call when the response has ended, for any reason."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_in(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check)

    def _check(self) -> None:
        left_s = self.written_at + self._interval_s - clock.monotonic()
        self._check_in(left_s if left_s > 0 else self._interval_s)
        if left_s <= 0:
            _limiter.enter(self._begin_filler)

    def _begin_filler(self) -> None:
        if self._task is None or self._task.done():  # otherwise the client has not read the last one
            self._task = asyncio.get_running_loop().create_task(self._send_filler())

    async def _send_filler(self) -> None:
        if self._timer is not None and self._is_between_events:
            with contextlib.suppress(
                OSError, RuntimeError
            ):  # the client has disconnected, which the endpoint will notice
                await self._send({"type": "http.response.body", "body": self._filler, "more_body": True})
