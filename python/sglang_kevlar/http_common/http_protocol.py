"""Uvicorn's httptools protocol, with what it lacks against h11, the parser that SGLang itself is installed with.

* A request that offers an upgrade to anything but WebSocket is served as if it offered none (RFC 9110, section 7.8).
  Java's HTTP client offers ``h2c`` with every request, and uvicorn would drop the body.
* The trailer of a chunked body is dropped. Uvicorn would add it to the request's headers.
* A response to an HTTP/1.0 client is not chunked.
* A disconnect reaches all pipelined requests. Uvicorn tells only the last one.
* A request's head, and the trailer of a chunked body, are bounded in size. The head is bounded in time, too.
* A connection that has sent nothing yet is idle like any other. Idle connections give way when descriptors run out.
"""

from __future__ import annotations

import asyncio
import os
from collections import OrderedDict, deque
from http import HTTPStatus

import httptools
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

#: the request line and all headers together
MAX_HEAD_BYTES = 64 << 10
#: SGLang's variable for how long an idle connection stays open
IDLE_TIMEOUT_VARIABLE = "SGLANG_TIMEOUT_KEEP_ALIVE"
#: A request is lost if its connection is closed just as it is sent, so the client's pool should close first. Those of
#: common clients and proxies keep a connection for 60 or 90 s, and Google's load balancers for 600 s. SGLang has 5 s.
IDLE_TIMEOUT_S = 620
#: If idle connections take more than this share of the process's file descriptors, SGLang's timeout applies.
MAX_IDLE_SHARE, MIN_IDLE_TIMEOUT_S = 0.25, 5.0
#: for a whole head, from its first byte
HEAD_TIMEOUT_S = 60.0
#: How long input is discarded after a refusal. Closing on unread input resets the connection, and the client would
#: lose the response.
LINGER_S = 2.0


#: the connections without a request, and since when; the longest idle first
_idle: OrderedDict[HttpProtocol, float] = OrderedDict()


def lengthen_idle_timeout() -> None:
    """Replace SGLang's default. Call before an HTTP server is created."""
    os.environ.setdefault(IDLE_TIMEOUT_VARIABLE, str(IDLE_TIMEOUT_S))


def close_longest_idle(keep: float) -> list[HttpProtocol]:
    """Close up to two idle connections, if there are more than ``keep``. Returns them.

    The callers add one connection at a time, so the number falls.
    """
    closed: list[HttpProtocol] = []
    while len(closed) < 2 and len(_idle) > keep:
        oldest, since = next(iter(_idle.items()))
        if oldest.loop.time() - since < MIN_IDLE_TIMEOUT_S:
            break
        oldest._unset_keepalive_if_required()
        oldest.timeout_keep_alive_handler()
        closed.append(oldest)
    return closed


class RefusedHeadError(Exception):
    """Stops the parser from within one of its callbacks, which has refused the request."""


class HttpProtocol(HttpToolsProtocol):  # type: ignore[misc]
    app: ASGIApp
    parser: httptools.HttpRequestParser

    #: false from the end of a request's head to the end of its body
    _expects_head = True
    #: Bytes received since the parser last completed a head, a piece of a body or a request. The parser may hold them.
    _pending_bytes = 0
    #: whether the parser has just skipped the body of a request whose upgrade is declined
    _declines_upgrade = False
    _is_refused = False
    #: the deadline of the head, or the end of lingering
    _timer: asyncio.TimerHandle | None = None
    #: the requests before ``cycle`` whose responses may be incomplete; None until the client pipelines
    _earlier_cycles: deque[RequestResponseCycle] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        timeout_s = max(HEAD_TIMEOUT_S, self.timeout_keep_alive)
        self.timeout_keep_alive_task = self.loop.call_later(timeout_s, self.timeout_keep_alive_handler)
        self._note_idle()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self.timeout_keep_alive_task is not None:
            self._note_idle()

    def _note_idle(self) -> None:
        now = _idle[self] = self.loop.time()
        if now - next(iter(_idle.values())) >= MIN_IDLE_TIMEOUT_S:
            close_longest_idle(keep=max(1, MAX_IDLE_SHARE * os.sysconf("SC_OPEN_MAX")))

    def _unset_keepalive_if_required(self) -> None:
        _idle.pop(self, None)
        super()._unset_keepalive_if_required()

    def connection_lost(self, exc: Exception | None) -> None:
        self._unset_keepalive_if_required()
        self._stop_timer()
        while self._earlier_cycles:
            cycle = self._earlier_cycles.pop()
            cycle.disconnected = True
            cycle.message_event.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:  # type: ignore[override]  # transports pass bytes
        self._unset_keepalive_if_required()
        while data and not self._is_refused:
            data = self._parse(data)

    def _parse(self, data: bytes) -> bytes:
        """Returns what has to be parsed again."""
        self._pending_bytes += len(data)
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            if self._declines_upgrade:
                return self._restart_without_upgrade() + data[upgrade.args[0] :]
            if self._should_upgrade():
                self.handle_websocket_upgrade()
        except httptools.HttpParserError as error:
            if not isinstance(error.__context__, RefusedHeadError):
                self._refuse(HTTPStatus.BAD_REQUEST, "Invalid HTTP request received.")
        else:
            if self._pending_bytes > MAX_HEAD_BYTES:
                self._refuse_large_head()
            elif self._expects_head and self._pending_bytes:  # this byte has cancelled uvicorn's keep-alive timeout
                self._start_head_timer()
        return b""

    def _restart_without_upgrade(self) -> bytes:
        """Replace the parser, which cannot read the body any more. Returns the request's head for the new parser."""
        version = self.parser.get_http_version().encode()
        lines = [b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, version)]
        lines += [b"%b: %b" % header for header in self.headers if header[0] != b"upgrade"]
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn sets up its own
        self._declines_upgrade = False
        return b"\r\n".join([*lines, b"", b""])

    # ---- callbacks of the parser

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._expects_head:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        if self._pending_bytes > MAX_HEAD_BYTES:  # most of them may be the body
            size = len(self.url) + sum(len(name) + len(value) + len(b": \r\n") for name, value in self.headers)
            if size > MAX_HEAD_BYTES:
                self._refuse_large_head()
                raise RefusedHeadError
        self._stop_timer()
        self._expects_head, self._pending_bytes = False, 0
        if self.parser.should_upgrade() and not self._should_upgrade() and self.parser.get_method() != b"CONNECT":
            self._declines_upgrade = True
            return
        if self.parser.get_http_version() == "1.0":  # uvicorn closes the connection after this request
            self.app = _without_chunks(self.app)
        if self._is_responding:
            self._remember_cycle()
        super().on_headers_complete()

    def _remember_cycle(self) -> None:
        earlier = self._earlier_cycles = self._earlier_cycles or deque()
        while earlier and earlier[0].response_complete:
            earlier.popleft()
        earlier.append(self.cycle)

    def on_body(self, body: bytes) -> None:
        self._pending_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._expects_head, self._pending_bytes = True, 0
        if not self._declines_upgrade:
            super().on_message_complete()

    # ---- bounds

    @property
    def _is_responding(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def _start_head_timer(self) -> None:
        if self._timer is None:
            self._timer = self.loop.call_later(HEAD_TIMEOUT_S, self._head_timed_out)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _head_timed_out(self) -> None:
        self._timer = None
        if self._is_responding:  # the head is that of a pipelined request
            self._start_head_timer()
        else:
            self._refuse(HTTPStatus.REQUEST_TIMEOUT, f"The request's headers took more than {HEAD_TIMEOUT_S:g} s.")

    def _refuse_large_head(self) -> None:
        message = f"The request line and headers are larger than {MAX_HEAD_BYTES >> 10} KiB."
        self._refuse(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, message)

    def _refuse(self, status: HTTPStatus, message: str) -> None:
        self.logger.warning(message)
        self._close_with(status, "content-type: text/plain; charset=utf-8\r\n", message.encode())

    def _close_with(self, status: HTTPStatus, header_lines: str, body: bytes) -> None:
        self._is_refused = True
        self._stop_timer()
        if self.transport.is_closing():
            return
        if not (self._is_responding and self.cycle.response_started):
            head = f"HTTP/1.1 {status.value} {status.phrase}\r\n{header_lines}content-length: {len(body)}\r\n"
            self.transport.write(f"{head}connection: close\r\n\r\n".encode() + body)
        if self._is_responding:
            self.transport.close()  # which ends the endpoint
            return
        if self.transport.can_write_eof():
            self.transport.write_eof()
        self._timer = self.loop.call_later(LINGER_S, self.transport.close)


def with_connection_close(app: ASGIApp) -> ASGIApp:
    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_last(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
            await send(message)

        await app(scope, receive, send_last)

    return respond


def _without_chunks(app: ASGIApp) -> ASGIApp:
    """Let the end of the connection end a response without a length, as HTTP/1.0 has it."""

    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        cycle, has_length = send.__self__, True  # type: ignore[attr-defined]

        async def send_unchunked(message: Message) -> None:
            nonlocal has_length
            if message["type"] == "http.response.start":
                headers = [each for each in message.get("headers", ()) if each[0].lower() != b"transfer-encoding"]
                message = {**message, "headers": headers}
                if not (has_length := any(name.lower() == b"content-length" for name, _ in headers)):
                    cycle.chunked_encoding = False
            elif not has_length:
                cycle.expected_content_length += len(message.get("body", b""))
            await send(message)

        await app(scope, receive, send_unchunked)

    return respond
