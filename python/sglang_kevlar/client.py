"""HTTP transports for clients of SGLang-Kevlar. An answer goes on when its connection is lost.

    client = openai.OpenAI(http_client=httpx.Client(transport=ResumingTransport()), max_retries=0)
    client = openai.AsyncOpenAI(http_client=httpx.AsyncClient(transport=AsyncResumingTransport()), max_retries=0)

A POST to a generation endpoint gets an ``Idempotency-Key``. When its connection fails, or the answer is 502, 503 or
504, the transport sends it again with the same key. The server runs the request only once, and goes on behind the last
event that arrived (``Last-Event-ID``). The caller sees one response with every event once and in order, or an error.
Use ``max_retries=0``: a retry of openai's own has a new key, so the server would begin the request again. This module
imports only httpx and the standard library.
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

#: ends of the paths of requests that can be taken up again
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
#: status codes of a server, or of a proxy before it, that cannot serve now
UNAVAILABLE = (502, 503, 504)
RID_HEADER = "X-Kevlar-Request-Id"
#: An event that begins like this says that the server ends, and that another one goes on with the answer.
_GOES_ON_ELSEWHERE = re.compile(rb"(?:^|(?<=\n))retry: ")
#: how many characters of a server's error message are repeated
_MESSAGE = 500
#: The limits of openai's own client. With httpx's, only 100 streams could run at once.
_LIMITS = httpx.Limits(max_connections=1000, max_keepalive_connections=100)
#: On one host, a connection to a port where nobody listens may get that same port for its own end. It then leads to
#: itself. With this option the server can listen there all the same.
_SHARES_PORT = [(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)]


class ResumeError(httpx.TransportError):
    """The server cannot continue a response that was begun. ``status`` is the status code of its answer."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


_Transport = TypeVar("_Transport", httpx.BaseTransport, httpx.AsyncBaseTransport)


class _Resuming(Generic[_Transport]):
    """What both transports have in common: their options."""

    _own_connections: Callable[[], _Transport]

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
        self._transport: _Transport = transport or self._own_connections()
        self.base_urls = [httpx.URL(url) for url in base_urls]
        self.attempts = attempts
        self.patience = patience
        self.silence = silence
        self.backoff = backoff
        self.backoff_max = backoff_max

    def applies_to(self, request: httpx.Request) -> bool:
        return request.method == "POST" and request.url.path.endswith(GENERATION_PATHS)


class _Exchange:
    """One request over all its connections. Decides what is sent, what the caller gets, and when to give up."""

    def __init__(self, request: httpx.Request, body: bytes, options: _Resuming[Any]) -> None:
        self._original = request
        self._body = body
        self._options = options
        self._headers = request.headers.copy()
        self._headers.setdefault("Idempotency-Key", uuid.uuid4().hex)
        # If a proxy compressed the stream, we could not tell the events apart.
        self._headers["Accept-Encoding"] = "identity"
        self._headers.pop("Transfer-Encoding", None)  # the body is known now, so it is sent with its length
        self._server = 0
        #: index of the server that began the response
        self._origin: int | None = None
        #: the server's id of the request, known once the server has begun to answer
        self.rid: str | None = None
        self._events = False
        self._last_id = ""
        #: whether the server has said that another one goes on
        self._moves = False
        self._partial = b""
        #: for a response without events: how many whole lines the caller has
        self._lines = 0
        #: how many lines to drop after the response was taken up again, because the caller has them
        self._lines_to_skip = 0
        #: what has come behind the last whole line
        self._held: list[bytes] = []
        self._attempts = 0
        self._failing_since = 0.0
        #: when something new came last; at first, when the request was sent
        self._heard = time.monotonic()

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
        """The connection failed. Returns the seconds until the next attempt, or raises the error if there is none."""
        if isinstance(error, ResumeError | httpx.UnsupportedProtocol | httpx.LocalProtocolError):
            raise error
        if isinstance(error, httpx.ReadTimeout):
            delay = self._after_silence()
        else:
            # A host that is switched off would be silent for as long again.
            delay = self._next(None, silent=isinstance(error, httpx.TimeoutException))
        if delay is None:
            raise error
        return delay

    def begun(self, response: httpx.Response) -> float | None:
        """The first response has come. None: the caller gets it. Else: the seconds until the next attempt."""
        if _may_try_again(response):
            return self._next(response.headers.get("Retry-After"))
        rid = response.headers.get(RID_HEADER)
        if response.status_code == 200 and rid and "Content-Encoding" not in response.headers:
            self.rid = rid
            self._events = response.headers.get("Content-Type", "").startswith("text/event-stream")
            self._origin = self._server
            self._attempts = 0
        return None

    def resumed(self, response: httpx.Response, message: str) -> float | None:
        """A later response has come. None: go on reading from it.
        Else: the seconds until the next attempt. Raises ResumeError."""
        status = response.status_code
        if status == 200:
            if response.headers.get(RID_HEADER) != self.rid:
                raise ResumeError(f"the server answered with another request than {self.rid}", status)
            self._partial, self._held = b"", []
            self._lines_to_skip = self._lines
            return None
        elsewhere = status == 404 and self._server != self._origin
        delay = self._next(response.headers.get("Retry-After")) if _may_try_again(response) or elsewhere else None
        if delay is None:
            raise ResumeError(f"request {self.rid} was cut and cannot be taken up again: {status}: {message}", status)
        return delay

    def feed(self, chunk: bytes) -> bytes:
        """Returns what the caller gets of it now: whole events, or whole lines if there are no events."""
        if not self._events:
            new = self._new_lines(chunk)
        else:
            whole, separator, self._partial = (self._partial + chunk).rpartition(b"\n\n")
            new = whole + separator
            if (told := _GOES_ON_ELSEWHERE.search(new)) is not None:
                new, self._moves = new[: told.start()], True
            self._last_id = _last_id(new) or self._last_id
        if new:
            self._attempts = 0
            self._heard = time.monotonic()
        return new

    def _new_lines(self, chunk: bytes) -> bytes:
        # Lines are counted and not bytes: another server gives the same answer with other times and latencies.
        head, newline, tail = chunk.rpartition(b"\n")
        if not newline:
            self._held.append(chunk)
            return b""
        lines = b"".join((*self._held, head)).split(b"\n")
        self._held = [tail]
        skipped = min(self._lines_to_skip, len(lines))
        self._lines_to_skip -= skipped
        self._lines += len(lines) - skipped
        return b"".join(line + newline for line in lines[skipped:])

    def rest(self) -> bytes:
        """The response has ended. Returns what is left of it, which is no whole event or line.

        Raises httpx.RemoteProtocolError if another server has the rest.
        """
        if self._moves:
            self._moves = False
            raise httpx.RemoteProtocolError("the server has ended, and another one goes on with the answer")
        rest, self._partial, self._held = b"".join((self._partial, *self._held)), b"", []
        return rest

    def _after_silence(self) -> float | None:
        """Seconds until the next attempt after a read time-out; None if the server was silent for too long.

        This counts as no failed attempt: a server is silent while it computes an answer that is no stream. But its host
        may be cut off, so the next server is asked for the same answer.
        """
        options = self._options
        if options.base_urls:
            self._server = (self._server + 1) % len(options.base_urls)
        delay = options.backoff * random.uniform(0.5, 1)
        return None if time.monotonic() + delay - self._heard > options.silence else delay

    def _next(self, retry_after: str | None, silent: bool = False) -> float | None:
        """Go on to the next server. Returns the seconds until the next attempt, or None if there were too many."""
        options, now = self._options, time.monotonic()
        if self._attempts == 0:
            self._failing_since = now
        self._attempts += 1
        delay = min(options.backoff_max, options.backoff * 2 ** (self._attempts - 1)) * random.uniform(0.5, 1)
        if self._attempts == 1 and self._origin is not None and not silent:
            self._server = self._origin  # perhaps only the connection has failed, and not the server
        elif options.base_urls:
            self._server = (self._server + 1) % len(options.base_urls)
        if retry_after is not None and len(options.base_urls) < 2:
            delay = max(delay, _seconds(retry_after))
        if self._attempts >= options.attempts or now + delay - self._failing_since > options.patience:
            return None
        return delay


class _OwnConnections(httpx.BaseTransport):
    """Makes connections like an ``httpx.Client``, with the proxies that the environment names.

    httpx reads HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and NO_PROXY only for clients without a transport. So this has such a
    client, which chooses the connections for each URL.
    """

    def __init__(self) -> None:
        verify = httpx.create_ssl_context()
        self._client = httpx.Client(verify=verify, limits=_LIMITS)
        self._client._transport = httpx.HTTPTransport(verify, limits=_LIMITS, socket_options=_SHARES_PORT)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        return self._client._transport_for_url(request.url).handle_request(request)

    def close(self) -> None:
        self._client.close()


class ResumingTransport(_Resuming[httpx.BaseTransport], httpx.BaseTransport):
    """Sends requests so that their answers survive a lost connection.

    ``base_urls``: servers that are tried in turn. Their scheme, host and port replace those of each request.

    The transport gives up after ``attempts`` in a row that brought nothing, or after ``patience`` seconds of them, and
    raises the last error. Between two attempts it waits for ``backoff`` seconds, then for longer. If there is only one
    server, it waits for as long as ``Retry-After`` says.

    The read time-out of the client does not end a request: the transport then asks the next server for the same answer.
    It gives up when no server has sent anything new for ``silence`` seconds.

    ``transport`` makes the connections. Without one, they are made as httpx makes them, including the proxies that the
    environment names. httpx ignores ``verify``, ``cert`` and ``http2`` of a client that has a transport, and does not
    use this transport for a client that has a ``proxy``. So give these settings to an ``httpx.HTTPTransport``, and that
    one to this transport.
    """

    _own_connections = _OwnConnections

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
        """Open a response that the caller can get or go on reading. Raises httpx.TransportError."""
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


class _OwnAsyncConnections(httpx.AsyncBaseTransport):
    """`_OwnConnections` for asyncio."""

    def __init__(self) -> None:
        verify = httpx.create_ssl_context()
        self._client = httpx.AsyncClient(verify=verify, limits=_LIMITS)
        self._client._transport = httpx.AsyncHTTPTransport(verify, limits=_LIMITS, socket_options=_SHARES_PORT)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return await self._client._transport_for_url(request.url).handle_async_request(request)

    async def aclose(self) -> None:
        await self._client.aclose()


class AsyncResumingTransport(_Resuming[httpx.AsyncBaseTransport], httpx.AsyncBaseTransport):
    """`ResumingTransport` for asyncio."""

    _own_connections = _OwnAsyncConnections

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


def _may_try_again(response: httpx.Response) -> bool:
    return response.status_code in UNAVAILABLE and response.headers.get("x-should-retry") != "false"


def _seconds(retry_after: str) -> float:
    """The seconds that ``Retry-After`` asks for. It is a number, or a date as proxies send it. 0 if it is neither."""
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
    """The message of an error response, whatever its form is."""
    text = body.decode(errors="replace")
    try:
        error = json.loads(text)
        error = error.get("error", error)
        return str(error["message"] if isinstance(error, dict) else error)[:_MESSAGE]
    except (ValueError, KeyError, AttributeError):
        return text[:_MESSAGE]
