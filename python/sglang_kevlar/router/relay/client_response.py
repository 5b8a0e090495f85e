"""The client's end of a relayed response, which outlives the attempts that write to it.

Attempts write from callbacks, and never wait. While the client keeps up, a chunk goes straight to its connection, past
all middleware. Otherwise the chunk joins a backlog that the request's ASGI task sends.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from starlette.types import Message, Receive

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.client_connection import ClientConnection
from sglang_kevlar.http_common.midstream_errors import StartedResponse

#: Beyond this backlog, the worker's output is not read until the client has caught up.
MAX_BACKLOG_BYTES = 64 << 10
#: Chunks of the backlog are joined up to about this size.
_JOINED_BYTES = 4 << 10


class ClientResponse:
    __slots__ = (
        "_backlog",
        "_backlog_bytes",
        "_connection",
        "_downstream",
        "_has_news",
        "_last_direct",
        "_transport",
        "has_ended",
        "has_started",
        "is_congested",
        "is_open",
        "on_congestion",
    )

    def __init__(self, downstream: StartedResponse, connection: ClientConnection | None) -> None:
        """``downstream``: the ASGI path to the client. ``connection``: the direct one, if the HTTP server has one."""
        self._downstream = downstream
        self._connection = connection
        #: the client's transport while chunks may be written directly: the response is chunked, and has no backlog
        self._transport: Any = None
        #: the last chunks that were written directly, until ``downstream`` knows of them
        self._last_direct = b""
        self._backlog: deque[Message | Failure] = deque()
        self._backlog_bytes = 0
        self._has_news = asyncio.Event()
        #: whether the client has the headers of a stream
        self.is_open = False
        #: whether the client has part of one worker's response, so that the request cannot simply be sent again
        self.has_started = False
        self.has_ended = False
        #: whether the client reads too slowly, and who is told when that changes
        self.is_congested = False
        self.on_congestion: Callable[[], None] = lambda: None

    # ---- for attempts --------------------------------------------------------------------------------------------

    def open(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Send the headers of a stream ahead of `start`, which may come from another worker (`StartedResponse`)."""
        self.is_open = True
        self._queue({"type": "http.response.start", "status": 200, "headers": [*headers]})

    def start(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        self.has_started = True
        if status in (204, 304):  # these have no body, but uvicorn would expect one of the given length
            headers = [header for header in headers if header[0] != b"content-length"]
        self._queue({"type": "http.response.start", "status": status, "headers": [*headers]})

    def write(self, chunk: bytes, now: float) -> None:
        """``chunk`` is not empty. ``now``: monotonic time."""
        if self._transport is not None and self.write_chunks(b"%x\r\n%b\r\n" % (len(chunk), chunk)):
            self.note_written(now)
        else:
            self._queue({"type": "http.response.body", "body": chunk, "more_body": True}, len(chunk))

    def write_chunks(self, chunks: bytes) -> bool:
        """Write HTTP chunks, with their framing, straight to the connection. Returns False if that is not possible."""
        # uvicorn's request cycle knows this too, but reading it costs each token more misses in the CPU's cache.
        transport = self._transport
        if transport is None or transport.is_closing() or transport.get_write_buffer_size() > MAX_BACKLOG_BYTES:
            return False
        transport.write(chunks)
        self._last_direct = chunks
        return True

    def note_written(self, at: float) -> None:
        """Postpone the next keep-alive after `write_chunks`. ``at``: monotonic time."""
        assert self._connection is not None
        self._connection.keep_alive.written_at = at

    def finish(self, chunk: bytes = b"") -> None:
        self._queue({"type": "http.response.body", "body": chunk, "more_body": False})
        self.has_ended = True

    def fail(self, failure: Failure) -> None:
        """End the response with an error, after the chunks that were written."""
        self._queue(failure)
        self.has_ended = True

    def _queue(self, item: Message | Failure, size: int = 0) -> None:
        if self.has_ended:
            return
        self._stop_direct_writes()
        last = self._backlog[-1] if self._backlog else None
        if isinstance(item, dict) and isinstance(last, dict) and 0 < len(last.get("body", b"")) < _JOINED_BYTES:
            last.update(item, body=last["body"] + item["body"])  # one system call for both
        else:
            self._backlog.append(item)
        self._backlog_bytes += size
        self._has_news.set()
        if self._backlog_bytes > MAX_BACKLOG_BYTES and not self.is_congested:
            self.is_congested = True
            self.on_congestion()

    def _stop_direct_writes(self) -> None:
        if self._last_direct:
            self._downstream.note_sent(self._last_direct.partition(b"\r\n")[2].removesuffix(b"\r\n"))
        self._transport, self._last_direct = None, b""

    # ---- for the request's ASGI task -----------------------------------------------------------------------------

    async def deliver(self, receive: Receive, on_disconnect: Callable[[], None]) -> None:
        """Send what attempts write, until the response has ended or the client has disconnected."""
        listener = asyncio.get_running_loop().create_task(self._listen(receive, on_disconnect))
        try:
            while self._backlog or not self.has_ended:
                await self._has_news.wait()
                await self._send_backlog()
        finally:
            listener.cancel()
            self.has_ended = True
            self._stop_direct_writes()

    async def _send_backlog(self) -> None:
        while self._backlog:
            item = self._backlog.popleft()
            await (self._downstream.fail(item) if isinstance(item, Failure) else self._downstream.send(item))
        self._has_news.clear()
        self._backlog_bytes = 0
        if not self.has_ended and self._connection is not None and self._connection.takes_pieces:
            self._transport = self._connection.cycle.transport
        if self.is_congested:
            self.is_congested = False
            self.on_congestion()

    async def _listen(self, receive: Receive, on_disconnect: Callable[[], None]) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        self._backlog.clear()
        self.has_ended = True
        self._stop_direct_writes()
        self._has_news.set()
        on_disconnect()
