"""httpx transports for clients of SGLang-Kevlar, which resume a response when its connection is lost.

    client = openai.OpenAI(http_client=httpx.Client(transport=ResumingTransport()), max_retries=0)
    client = openai.AsyncOpenAI(http_client=httpx.AsyncClient(transport=AsyncResumingTransport()), max_retries=0)

A POST to a generation endpoint gets an ``Idempotency-Key``. If the connection fails, or the status is 502, 503 or 504,
the transport retries with the same key. The server runs the request only once, and resumes after the last event that
arrived (``Last-Event-ID``). The caller sees one response with every event once and in order, or an error.

Use ``max_retries=0``: the openai client's own retry gets a new key, so the server would run the request again. This
module imports only httpx and the standard library.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import socket
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Any, Generic, TypeVar

import httpx

#: path suffixes of the requests that can be resumed
GENERATION_PATHS = (
    "/generate",
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/messages",
    "/v1/responses",
    "/invocations",
    "/vertex_generate",
    "/api/chat",
)
#: status codes with which a server, or a proxy in front of it, reports that it is temporarily unavailable
UNAVAILABLE = (502, 503, 504)
RID_HEADER = "X-Kevlar-Request-Id"
#: An SSE ``retry:`` line means that the server is shutting down, and that another server resumes the response.
_HANDOVER_LINE = re.compile(rb"(?:^|(?<=\n))retry: ")
_MAX_MESSAGE_CHARS = 500
#: The limits of the openai client. With httpx's defaults, only 100 streams could run concurrently.
_LIMITS = httpx.Limits(max_connections=1000, max_keepalive_connections=100)
#: TCP self-connect: a connection to a closed port on the same host may get that very port as its source port. With
#: this option, the server can still bind the port.
_REUSE_ADDRESS = [(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)]


class ResumeError(httpx.TransportError):
    """The server cannot resume a response that has begun. ``status`` is the HTTP status of the attempt to resume."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


_Transport = TypeVar("_Transport", httpx.BaseTransport, httpx.AsyncBaseTransport)


class _Resuming(Generic[_Transport]):
    """The options that both transports share. `ResumingTransport` documents them."""

    _default_transport: Callable[[], _Transport]

    def __init__(
        self,
        transport: _Transport | None = None,
        *,
        base_urls: Sequence[str] = (),
        attempts: int = 10,
        patience: float = 120.0,
        silence: float = 600.0,
        backoff: float = 0.25,
        backoff_max: float = 10.0,
    ) -> None:
        self._transport: _Transport = transport or self._default_transport()
        self.base_urls = [httpx.URL(url) for url in base_urls]
        self.attempts = attempts
        self.patience = patience
        self.silence = silence
        self.backoff = backoff
        self.backoff_max = backoff_max

    def applies_to(self, request: httpx.Request) -> bool:
        return request.method == "POST" and request.url.path.endswith(GENERATION_PATHS)


class _Exchange:
    """The state of one request across its connections: what to send, what to deliver, and when to give up."""

    def __init__(self, request: httpx.Request, body: bytes, options: _Resuming[Any]) -> None:
        self._original = request
        self._body = body
        self._options = options
        self._headers = request.headers.copy()
        self._headers.setdefault("Idempotency-Key", uuid.uuid4().hex)
        # The transport cannot find event boundaries in a stream that a proxy has compressed.
        self._headers["Accept-Encoding"] = "identity"
        self._headers.pop("Transfer-Encoding", None)  # the body is known now, so it is sent with its length
        self._server = 0
        #: index of the server that began the response
        self._origin: int | None = None
        #: the stream's id, a secret that no error may show; None until the response has begun
        self.rid: str | None = None
        self._is_sse = False
        self._last_id = ""
        #: whether the server has announced that another server resumes the response
        self._handed_over = False
        self._partial = b""
        #: for a response that is not SSE: number of complete lines delivered to the caller
        self._lines = 0
        #: number of lines to drop after a resume, because they were already delivered
        self._lines_to_skip = 0
        #: the bytes received after the last complete line
        self._partial_line: list[bytes] = []
        self._attempts = 0
        self._failing_since = 0.0
        #: when new data last arrived; initially, when the request was sent
        self._last_data_at = time.monotonic()

    def request(self) -> httpx.Request:
        url, headers = self._original.url, self._headers
        if self._options.base_urls:
            base = self._options.base_urls[self._server]
            url = url.copy_with(scheme=base.scheme, host=base.host, port=base.port)
            headers["Host"] = url.netloc.decode("ascii")
        if self.rid is not None:
            headers[RID_HEADER] = self.rid
        if self._last_id:
            headers["Last-Event-ID"] = self._last_id
        extensions = self._original.extensions
        return httpx.Request(self._original.method, url, headers=headers, content=self._body, extensions=extensions)

    def failed(self, error: httpx.TransportError) -> float:
        """Handle a failed connection. Returns the seconds until the next attempt, or raises ``error`` to give up."""
        if isinstance(error, ResumeError | httpx.UnsupportedProtocol | httpx.LocalProtocolError):
            raise error
        if isinstance(error, httpx.ReadTimeout):
            delay = self._after_read_timeout()
        else:
            # After a timeout, skip this host: if it is powered off, another attempt would time out too.
            delay = self._next_attempt(None, timed_out=isinstance(error, httpx.TimeoutException))
        if delay is None:
            raise error
        return delay

    def begun(self, response: httpx.Response) -> float | None:
        """Handle an initial response. Returns None to deliver it, or the seconds until the next attempt."""
        if _is_retryable(response):
            return self._next_attempt(response.headers.get("Retry-After"))
        rid = response.headers.get(RID_HEADER)
        if response.status_code == 200 and rid and "Content-Encoding" not in response.headers:
            self.rid = rid
            self._is_sse = response.headers.get("Content-Type", "").startswith("text/event-stream")
            self._origin = self._server
            self._attempts = 0
        return None

    def resumed(self, response: httpx.Response, message: str) -> float | None:
        """Handle the response to a resume attempt.

        Returns None to continue reading from it, or the seconds until the next attempt. Raises ResumeError.
        """
        status = response.status_code
        if status == 200:
            if response.headers.get(RID_HEADER) != self.rid:
                raise ResumeError("the server responded with a different request", status)
            self._partial, self._partial_line = b"", []
            self._lines_to_skip = self._lines
            return None
        unknown_to_peer = status == 404 and self._server != self._origin
        delay = (
            self._next_attempt(response.headers.get("Retry-After"))
            if _is_retryable(response) or unknown_to_peer
            else None
        )
        if delay is None:
            raise ResumeError(f"the request was interrupted and cannot be resumed: {status}: {message}", status)
        return delay

    def feed(self, chunk: bytes) -> bytes:
        """Consume a chunk. Returns the bytes to deliver now: complete SSE events, or else complete lines."""
        if not self._is_sse:
            new = self._new_lines(chunk)
        else:
            whole, separator, self._partial = (self._partial + chunk).rpartition(b"\n\n")
            new = whole + separator
            if (handover := _HANDOVER_LINE.search(new)) is not None:
                new, self._handed_over = new[: handover.start()], True
            self._last_id = _last_id(new) or self._last_id
        if new:
            self._attempts = 0
            self._last_data_at = time.monotonic()
        return new

    def _new_lines(self, chunk: bytes) -> bytes:
        # Count lines, not bytes: another server sends the same response with different timestamps and latencies.
        head, newline, tail = chunk.rpartition(b"\n")
        if not newline:
            self._partial_line.append(chunk)
            return b""
        lines = b"".join((*self._partial_line, head)).split(b"\n")
        self._partial_line = [tail]
        skipped = min(self._lines_to_skip, len(lines))
        self._lines_to_skip -= skipped
        self._lines += len(lines) - skipped
        return b"".join(line + newline for line in lines[skipped:])

    def rest(self) -> bytes:
        """Handle the end of the response. Returns the trailing bytes, which are not a complete event or line.

        Raises httpx.RemoteProtocolError if another server resumes the response.
        """
        if self._handed_over:
            self._handed_over = False
            raise httpx.RemoteProtocolError("the server shut down, and another server resumes the response")
        rest, self._partial, self._partial_line = b"".join((self._partial, *self._partial_line)), b"", []
        return rest

    def _after_read_timeout(self) -> float | None:
        """Handle a read timeout. Returns the seconds until the next attempt, or None once ``silence`` is exceeded.

        This is not a failed attempt: a server sends nothing while it generates a non-streaming response. But its host
        may be partitioned, so the next server is asked for the same response.
        """
        options = self._options
        if options.base_urls:
            self._server = (self._server + 1) % len(options.base_urls)
        delay = options.backoff * random.uniform(0.5, 1)
        return None if time.monotonic() + delay - self._last_data_at > options.silence else delay

    def _next_attempt(self, retry_after: str | None, timed_out: bool = False) -> float | None:
        """Count a failed attempt and pick the next server. Returns the backoff in seconds, or None to give up."""
        options, now = self._options, time.monotonic()
        if self._attempts == 0:
            self._failing_since = now
        self._attempts += 1
        delay = min(options.backoff_max, options.backoff * 2 ** (self._attempts - 1)) * random.uniform(0.5, 1)
        if self._attempts == 1 and self._origin is not None and not timed_out:
            self._server = self._origin  # perhaps only the connection has failed, and not the server
        elif options.base_urls:
            self._server = (self._server + 1) % len(options.base_urls)
        if retry_after is not None and len(options.base_urls) < 2:
            delay = max(delay, _parse_retry_after(retry_after))
        if self._attempts >= options.attempts or now + delay - self._failing_since > options.patience:
            return None
        return delay


class _DefaultTransport(httpx.BaseTransport):
    """Connects like a default ``httpx.Client``, including the proxies that the environment configures.

    httpx reads HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and NO_PROXY only for clients without a custom transport. So this
    class wraps such a client, and lets it choose the transport for each URL.
    """

    def __init__(self) -> None:
        verify = httpx.create_ssl_context()
        self._client = httpx.Client(verify=verify, limits=_LIMITS)
        self._client._transport = httpx.HTTPTransport(verify, limits=_LIMITS, socket_options=_REUSE_ADDRESS)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        return self._client._transport_for_url(request.url).handle_request(request)

    def close(self) -> None:
        self._client.close()


class ResumingTransport(_Resuming[httpx.BaseTransport], httpx.BaseTransport):
    """A transport that retries generation requests, and resumes their responses after a lost connection.

    When it gives up, it raises the last error.

    Args:
        transport: Makes the connections. By default they are made as httpx makes them, including the proxies that the
            environment configures. httpx ignores ``verify``, ``cert`` and ``http2`` on a client with a custom
            transport, and bypasses this transport on a client with a ``proxy``. So pass those settings to an
            ``httpx.HTTPTransport``, and pass that here.
        base_urls: Servers to try in rotation. Their scheme, host and port replace those of each request.
        attempts: Give up after this many consecutive attempts without new data.
        patience: Give up after this many seconds of consecutive failed attempts.
        silence: Give up when no server has sent new data for this many seconds. The client's read timeout does not end
            a request: the transport then asks the next server for the same response.
        backoff: Initial delay between attempts, in seconds. It grows exponentially, with jitter. With only one server,
            the transport waits at least as long as ``Retry-After`` asks.
        backoff_max: Upper limit of the exponential backoff, in seconds.
    """

    _default_transport = _DefaultTransport

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if not self.applies_to(request):
            return self._transport.handle_request(request)
        exchange = _Exchange(request, request.read(), self)
        response = self._open(exchange)
        if exchange.rid is None:
            return response
        stream = _Stream(self._open, exchange, response)
        return httpx.Response(response.status_code, headers=response.headers, stream=stream)

    def close(self) -> None:
        self._transport.close()

    def _open(self, exchange: _Exchange) -> httpx.Response:
        """Retry until there is a response to deliver or to continue reading. Raises httpx.TransportError."""
        resume = exchange.rid is not None
        while True:
            try:
                response = self._transport.handle_request(exchange.request())
                message = _message(response.read()) if resume and response.status_code != 200 else ""
            except httpx.TransportError as error:
                delay: float | None = exchange.failed(error)
            else:
                try:
                    delay = exchange.resumed(response, message) if resume else exchange.begun(response)
                except ResumeError:
                    response.close()
                    raise
                if delay is None:
                    return response
                response.close()
            time.sleep(delay or 0)


class _Stream(httpx.SyncByteStream):
    def __init__(
        self, reopen: Callable[[_Exchange], httpx.Response], exchange: _Exchange, response: httpx.Response
    ) -> None:
        self._reopen = reopen
        self._exchange = exchange
        self._response = response

    def __iter__(self) -> Iterator[bytes]:
        while True:
            try:
                for chunk in self._response.iter_raw():
                    if new := self._exchange.feed(chunk):
                        yield new
                rest = self._exchange.rest()
            except httpx.TransportError as error:
                self._response.close()
                time.sleep(self._exchange.failed(error))
                self._response = self._reopen(self._exchange)
            else:
                if rest:
                    yield rest
                return

    def close(self) -> None:
        self._response.close()


class _DefaultAsyncTransport(httpx.AsyncBaseTransport):
    """`_DefaultTransport` for asyncio."""

    def __init__(self) -> None:
        verify = httpx.create_ssl_context()
        self._client = httpx.AsyncClient(verify=verify, limits=_LIMITS)
        self._client._transport = httpx.AsyncHTTPTransport(verify, limits=_LIMITS, socket_options=_REUSE_ADDRESS)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return await self._client._transport_for_url(request.url).handle_async_request(request)

    async def aclose(self) -> None:
        await self._client.aclose()


class AsyncResumingTransport(_Resuming[httpx.AsyncBaseTransport], httpx.AsyncBaseTransport):
    """`ResumingTransport` for asyncio."""

    _default_transport = _DefaultAsyncTransport

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if not self.applies_to(request):
            return await self._transport.handle_async_request(request)
        exchange = _Exchange(request, await request.aread(), self)
        response = await self._open(exchange)
        if exchange.rid is None:
            return response
        stream = _AsyncStream(self._open, exchange, response)
        return httpx.Response(response.status_code, headers=response.headers, stream=stream)

    async def aclose(self) -> None:
        await self._transport.aclose()

    async def _open(self, exchange: _Exchange) -> httpx.Response:
        resume = exchange.rid is not None
        while True:
            try:
                response = await self._transport.handle_async_request(exchange.request())
                message = _message(await response.aread()) if resume and response.status_code != 200 else ""
            except httpx.TransportError as error:
                delay: float | None = exchange.failed(error)
            else:
                try:
                    delay = exchange.resumed(response, message) if resume else exchange.begun(response)
                except ResumeError:
                    await response.aclose()
                    raise
                if delay is None:
                    return response
                await response.aclose()
            await asyncio.sleep(delay or 0)


class _AsyncStream(httpx.AsyncByteStream):
    def __init__(
        self, reopen: Callable[[_Exchange], Awaitable[httpx.Response]], exchange: _Exchange, response: httpx.Response
    ) -> None:
        self._reopen = reopen
        self._exchange = exchange
        self._response = response

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            try:
                async for chunk in self._response.aiter_raw():
                    if new := self._exchange.feed(chunk):
                        yield new
                rest = self._exchange.rest()
            except httpx.TransportError as error:
                await self._response.aclose()
                await asyncio.sleep(self._exchange.failed(error))
                self._response = await self._reopen(self._exchange)
            else:
                if rest:
                    yield rest
                return

    async def aclose(self) -> None:
        await self._response.aclose()


def _is_retryable(response: httpx.Response) -> bool:
    return response.status_code in UNAVAILABLE and response.headers.get("x-should-retry") != "false"


def _parse_retry_after(retry_after: str) -> float:
    """Parse ``Retry-After`` into seconds. It is a number, or a date as proxies send it. Returns 0 if it is neither."""
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", retry_after):
        return float(retry_after)
    try:
        moment = parsedate_to_datetime(retry_after)
    except (TypeError, ValueError):
        return 0.0
    return max(0.0, moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - time.time())


def _last_id(events: bytes) -> str:
    """The id of the last event that has one."""
    for line in reversed(events.split(b"\n")):
        if line.startswith(b"id: "):
            return line[4:].decode()
    return ""


def _message(body: bytes) -> str:
    """Extract the message of an error response in any format."""
    text = body.decode(errors="replace")
    try:
        error = json.loads(text)
        error = error.get("error", error)
        return str(error["message"] if isinstance(error, dict) else error)[:_MAX_MESSAGE_CHARS]
    except (ValueError, KeyError, AttributeError):
        return text[:_MAX_MESSAGE_CHARS]
