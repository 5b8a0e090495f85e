"""Ends a response with an error, however much of it the client has received."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from starlette.types import Message, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common import client_connection, connections
from sglang_kevlar.http_common.error_formats import Framing, error_event, failure_in, framing_of, refusal

#: content types of streams of events
STREAM_TYPES = (b"text/event-stream", b"application/x-ndjson")


def is_stream(start: Message) -> bool:
    """Whether the response that begins with this message is a stream of events."""
    for name, value in start.get("headers", ()):
        if name.lower() == b"content-type":
            return bool(value.startswith(STREAM_TYPES))
    return False


class StartedResponse:
    """Forwards a response to the client, and records the chunks that an error event needs.

    A stream may be started before its real response is known. That response's own start is then dropped, and if it is
    an error, it becomes an error event.
    """

    def __init__(self, scope: Scope, receive: Receive, send: Send, framing: Framing | None = None) -> None:
        """``framing``: by default that of the endpoint in ``scope``."""
        self._framing = framing
        self._scope = scope
        self._receive = receive
        self._send = send
        #: None until the response has started
        self.start: Message | None = None
        #: the start of an error response that came after the stream had started
        self._late_error: Message | None = None
        self._first = self._last = b""
        self.complete = False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            if self.start is not None:
                self._late_error = None if message["status"] == 200 and is_stream(message) else message
                return
            self.start = message
        elif self._late_error is not None:
            if (body := message.get("body", b"")) or not message.get("more_body", False):
                await self.fail(failure_in(self._late_error, body))
                self.complete = True
            return
        else:
            self.note_sent(message.get("body", b""))
            self.complete = not message.get("more_body", False)
        await self._send(message)

    def note_sent(self, chunk: bytes) -> None:
        """Record the last chunk, if it was written to the connection directly."""
        self._last = chunk or self._last
        self._first = self._first or self._last

    async def fail(self, failure: Failure, before: bytes = b"") -> None:
        """End the response with ``failure``. ``before``: extra lines of the error event in a stream."""
        if self.complete:
            return
        if (connection := self._scope.get(client_connection.SCOPE_KEY)) is not None:
            connection.failure_status = failure.status
        if self.start is None:
            await refusal(self._scope, failure)(self._scope, self._receive, self._send)
        elif is_stream(self.start):
            if self._last and not self._last.endswith(b"\n"):
                before = b"\n\n" + before  # the client has received a partial event
            event = error_event(self._framing or framing_of(self._scope), failure, self._first, self._last)
            await self._send({"type": "http.response.body", "body": before + event, "more_body": False})
        # Otherwise the HTTP server closes the connection, and the client sees a truncated response.


class RelayedResponses:
    """Responses that this process relays from other processes. They are cut off when it shuts down."""

    def __init__(self) -> None:
        self._open: dict[asyncio.Timeout, None] = {}
        #: the failure for new requests; None while they are accepted
        self._refused: Failure | None = None
        self._why: Failure | None = None

    def __len__(self) -> int:
        return len(self._open)

    async def run(
        self, scope: Scope, receive: Receive, send: Send, pass_on: Callable[[StartedResponse], Awaitable[None]]
    ) -> None:
        """Let ``pass_on`` relay the response, until `cut` is called."""
        response = StartedResponse(scope, receive, send)
        if self._refused is not None and connections.is_late():
            await response.fail(self._refused)
            return
        limit = asyncio.timeout(None)
        self._open[limit] = None
        try:
            async with limit:
                await pass_on(response)
        except TimeoutError:
            if self._why is None or not limit.expired():
                raise
            await response.fail(self._why)
        finally:
            del self._open[limit]

    def refuse(self, why: Failure) -> None:
        """Reject new requests with ``why``."""
        self._refused = why

    def cut(self, why: Failure) -> None:
        self._why = why
        for limit in self._open:
            limit.reschedule(0.0)
