"""A minimal HTTP client for one external worker.

Each token arrives as its own chunk. So a chunk goes to its consumer in the loop iteration in which it arrives, without
waking a task or waiting in a queue.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypeVar
from urllib.parse import urlsplit

import httptools
import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.http_common import descriptors
from sglang_kevlar.pod_protocol.adapter_report import CHANGES_PATH
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER
from sglang_kevlar.router.workers import tls
from sglang_kevlar.runtime.host_name import HostName
from sglang_kevlar.runtime.processes.port_probe import NOT_LISTENING, leads_to_itself

#: Size limit of a response that is not streamed.
MAX_RESPONSE_BYTES = 256 << 20
#: Limit of what arrives without any body: headers, with those of interim responses, or trailers.
MAX_HEAD_BYTES = 256 << 10
#: Timeout for establishing a connection.
CONNECT_TIMEOUT_S = 5.0
#: Limit of idle keep-alive connections. The worker closes each after a few seconds.
MAX_IDLE_CONNECTIONS = 1000
#: A reused connection that breaks within this time had been closed before the request arrived. After a later break the
#: worker may have run the request, so the next try counts as a retry (`core.faults`).
STALE_CONNECTION_S = 0.1
JSON_HEADER = b"Content-Type: application/json\r\n"
#: The end of a JSON event, and of the HTTP chunk that carries it.
EVENT_AND_CHUNK_END = b"}\n\n\r\n"
#: The admin routes that a router calls on its workers.
_ADMIN_PATHS = (
    b"/flush_cache",
    b"/abort_request",
    b"/load_lora_adapter",
    b"/unload_lora_adapter",
    CHANGES_PATH.encode(),
)

T = TypeVar("T")


class NotHttpError(ConnectionError):
    """The peer does not speak HTTP."""


class LateBreakError(ConnectionResetError):
    """The connection was closed without a response, after the worker may have begun to generate one."""


class ServerConnection(asyncio.Protocol):
    """A keep-alive connection that carries one request at a time."""

    # Each token reads this object, and separate attributes would cost it one more miss in the CPU's cache.
    __slots__ = (
        "_arrived",
        "_began",
        "_buffered",
        "_consumer",
        "_ended",
        "_has_no_length",
        "_parser",
        "_pending_bytes",
        "_transport",
        "bypass",
        "headers",
        "is_complete",
        "is_lost",
        "is_reusable",
        "may_stay_idle",
        "on_change",
    )

    def __init__(self) -> None:
        self._transport: Any
        self._parser = httptools.HttpResponseParser(self)
        self._began: asyncio.Future[int]
        self._ended: asyncio.Future[Any]
        self._consumer: Callable[[bytes], object] | None = None
        #: Is offered each read until `give` returns. If it takes one, which must be whole chunks, the parser skips it.
        self.bypass: Callable[[bytes], bool] | None = None
        #: The response's headers, with their names in lower case.
        self.headers: list[tuple[bytes, bytes]] = []
        #: Chunks that arrived before `give` set a consumer.
        self._buffered: list[bytes] = []
        #: Wakes `peek` when another one has.
        self._arrived: asyncio.Future[None] | None = None
        #: Bytes received since the request, the end of the headers or the last chunk. The parser may hold them.
        self._pending_bytes = 0
        #: Whether the whole response has arrived.
        self.is_complete = False
        #: Whether the response declares no length, and so ends when the connection closes.
        self._has_no_length = True
        #: Whether the connection can carry another request.
        self.is_reusable = False
        self.is_lost = False
        #: False if descriptors were scarce when it was opened. A pool would keep it from other workers' requests.
        self.may_stay_idle = True
        #: Called when the connection is lost, and when a response completes, even if its consumer has stopped reading.
        self.on_change: Callable[[ServerConnection], None] = lambda _: None

    # ---- one request ---------------------------------------------------------------------------------------------

    async def ask(self, request: bytes) -> int:
        """Send a request. Returns the response's status. Raises ConnectionError."""
        loop = asyncio.get_running_loop()
        self._began, self._ended = loop.create_future(), loop.create_future()
        self._consumer, self._buffered, self.headers = None, [], []
        self.is_complete = self.is_reusable = False
        self._has_no_length, self._pending_bytes = True, 0
        if self.is_lost:
            raise ConnectionResetError("the worker closed the connection")
        self._parser = httptools.HttpResponseParser(self)
        self._transport.write(request)
        return await self._began

    async def give(self, take: Callable[[bytes], T | None]) -> T | None:
        """Pass each chunk of the response to ``take`` until that returns a value or raises.

        Returns that value, or None if the response ends first. Raises ConnectionError.
        """
        self._consumer = take
        buffered, self._buffered = self._buffered, []
        for chunk in buffered:
            self.on_body(chunk)
        if self.is_complete and not self._ended.done():
            self._ended.set_result(None)
        try:
            return await self._ended
        finally:
            self._consumer, self.bypass = _ignore, None

    async def peek(self, is_enough: Callable[[bytes], object]) -> None:
        """Wait until a chunk ``is_enough``, or the response ends or breaks. All chunks are kept for `give`."""
        seen = 0
        while not (any(map(is_enough, self._buffered[seen:])) or self.is_complete or self._ended.done()):
            seen = len(self._buffered)
            self._arrived = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._arrived, self._ended], return_when=asyncio.FIRST_COMPLETED)

    def _wake_peek(self) -> None:
        if self._arrived is not None:
            self._arrived.set_result(None)
            self._arrived = None

    async def read(self) -> bytes:
        """The whole response body. Raises ConnectionError."""
        whole = bytearray()

        def take(chunk: bytes) -> None:
            whole.extend(chunk)
            if len(whole) > MAX_RESPONSE_BYTES:
                raise ConnectionError(f"the response is longer than {MAX_RESPONSE_BYTES >> 20} MiB")

        await self.give(take)
        return bytes(whole)

    async def end(self) -> None:
        """Wait until the worker closes this idle connection."""
        ended = asyncio.Event()
        self.on_change = lambda _: ended.set()
        if not self.is_lost:
            await ended.wait()

    def set_reading(self, reads: bool) -> None:
        """Pause or continue reading. While reading is paused, TCP's flow control holds the worker's output back."""
        if not self._transport.is_closing():
            self._transport.resume_reading() if reads else self._transport.pause_reading()

    def close(self) -> None:
        self._transport.abort()

    # ---- callbacks of asyncio and httptools ------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self.bypass is not None and self.bypass(data):
            return
        self._pending_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            is_out_of_memory = isinstance(error.__context__, MemoryError)
            self._fail(_out_of_memory() if is_out_of_memory else NotHttpError(f"the response is not HTTP: {error}"))
            self._transport.abort()
        if self._pending_bytes > MAX_HEAD_BYTES:
            self._fail(ConnectionError(f"the response's headers are longer than {MAX_HEAD_BYTES >> 10} KiB"))
            self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost, self.is_reusable = True, False
        del self._parser  # break a reference cycle, since the parser refers to this object
        if error is None and self._has_no_length and hasattr(self, "_began") and self._began.done():
            self.on_message_complete()
            return
        self._fail(error or ConnectionResetError("the worker closed the connection"))
        self.on_change(self)

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._began.done():  # a trailer
            return
        self.headers.append((name := name.lower(), value))
        if name in (b"content-length", b"transfer-encoding"):
            self._has_no_length = False

    def on_headers_complete(self) -> None:
        if not self._began.done() and (status := self._parser.get_status_code()) >= 200:
            self._pending_bytes = 0
            self._began.set_result(status)

    def on_body(self, chunk: bytes) -> None:
        self._pending_bytes = 0
        if self._consumer is None:
            self._buffered.append(chunk)
            self._wake_peek()
        elif not self._ended.done():
            try:
                result = self._consumer(chunk)
            except Exception as error:
                self._ended.set_exception(error)
            else:
                if result is not None:
                    self._ended.set_result(result)

    def on_message_complete(self) -> None:
        self._wake_peek()
        if not self._began.done():  # an interim response, such as 103 Early Hints
            self.headers, self._has_no_length = [], True
            return
        self.is_complete = True
        self.is_reusable = not self.is_lost and self._parser.should_keep_alive()  # the parser knows this only now
        if self._consumer is not None and not self._ended.done():
            self._ended.set_result(None)
        self.on_change(self)

    def _fail(self, error: Exception) -> None:
        if isinstance(error, MemoryError):
            error = _out_of_memory()
        for future in (self._began, self._ended) if hasattr(self, "_began") else ():
            if not future.done():
                future.set_exception(error)
                future.exception()  # mark it as retrieved: only one of the two may be awaited


def _out_of_memory() -> OSError:
    """Callers handle OSError, and `own_trouble` knows this one."""
    return OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))


def _ignore(_: bytes) -> None:
    pass


class WorkerHttp:
    """The connection pool for one worker. Redirects are not followed, so the worker cannot send us elsewhere."""

    def __init__(self, url: str, key: str | None, admin_key: str | None = None, host: HostName | None = None) -> None:
        """``key``, ``admin_key``: see `use_keys`. ``host``: that of another pool, with the addresses that it knows."""
        self.url = url
        parts = urlsplit(url)
        self._secure = parts.scheme == "https"
        self.host = host or HostName(parts.hostname or "")
        self._port = parts.port or (443 if self._secure else 80)
        self.use_keys(key, admin_key)
        #: Path prefix: a proxy may serve several workers, each under its own path.
        self._path = parts.path.encode()
        self._idle: list[ServerConnection] = []
        self._is_closed = False
        #: Whether new connections go to `_addresses` when the name is gone. A terminating pod loses its name at once.
        self.outlives_name = False
        #: those of the last connection that was tried
        self._addresses: list[str] = []

    def use_keys(self, key: str | None, admin_key: str | None) -> None:
        """``key``: sent with each request from now on. ``admin_key``: sent instead to the worker's admin routes."""
        self.key, self._admin_key = key, admin_key
        netloc = urlsplit(self.url).netloc
        self._head, self._admin_head = _head(netloc, key), _head(netloc, admin_key or key)

    def fresh(self) -> WorkerHttp:
        """An empty pool for the same worker."""
        return WorkerHttp(self.url, self.key, self._admin_key, self.host)

    async def ask(
        self, *paths: str, body: Any = None, seconds: float | None = None, headers: bytes = b""
    ) -> tuple[int, Any]:
        """Send a request. Returns the status and the parsed JSON, which is None for other content. Raises OSError.

        Without a ``body`` this is a GET. After a 404 the next of ``paths`` is tried. A request that ends within
        ``seconds`` may use the descriptors that are reserved for the router itself.
        """
        status, content = 0, b""
        try:
            async with asyncio.timeout(seconds):
                for path in paths:
                    async with self.stream(path, body, headers, seconds is not None) as (status, connection):
                        content = await connection.read()
                    if status != 404:
                        break
            return status, parsed(content)
        except MemoryError:
            raise _out_of_memory() from None

    def stream(
        self, path: str, body: Any = None, headers: bytes = b"", may_use_reserve: bool = False
    ) -> AbstractAsyncContextManager[tuple[int, ServerConnection]]:
        """`exchange` for a JSON ``body``. Without one this is a GET."""
        method, data = (b"GET", b"") if body is None else (b"POST", msgspec.json.encode(body))
        return self.exchange(method, path.encode(), JSON_HEADER + headers, data, may_use_reserve=may_use_reserve)

    @asynccontextmanager
    async def exchange(
        self,
        method: bytes,
        target: bytes,
        headers: bytes,
        body: bytes,
        on_sending: Callable[[], None] = lambda: None,
        is_idempotent: bool = True,
        may_use_reserve: bool = False,
        before_body: bytes | bytearray = b"",
    ) -> AsyncIterator[tuple[int, ServerConnection]]:
        """Send a request, and yield the status and the connection that carries the response. Raises OSError.

        ``target``: path and query. ``headers``: additional header lines. ``on_sending``: called when there is a
        connection, so that the worker may get the request. ``is_idempotent``: the request may be sent twice.
        ``may_use_reserve``: see `connect`. ``before_body``: sent as the start of the body. If the block raises, the
        connection is closed, which makes the worker abort the request.
        """
        own_headers = self._admin_head if target.partition(b"?")[0] in _ADMIN_PATHS else self._head
        head = b"%b %b%b HTTP/1.1\r\n%b%b" % (method, self._path, target, own_headers, headers)
        request = b"".join((head, b"Content-Length: %d\r\n\r\n" % (len(before_body) + len(body)), before_body, body))
        connection, status = await self._send(request, on_sending, is_idempotent, may_use_reserve)
        del request  # a copy of the body, which would otherwise last as long as the response
        try:
            yield status, connection
        except BaseException:
            connection.close()
            raise
        self._release(connection)

    async def _send(
        self, request: bytes, on_sending: Callable[[], None], is_idempotent: bool, may_use_reserve: bool
    ) -> tuple[ServerConnection, int]:
        if self._idle and is_idempotent:
            connection = self._idle.pop()
            connection.on_change = lambda _: None
            on_sending()
            try:
                return connection, await _status(connection, request)
            except LateBreakError:
                self.close_idle()  # They are older. If a NAT has forgotten this one, each would cost another retry.
                raise
            except ConnectionError:
                pass  # The worker may just have closed the idle connection. Retry once on a new one.
        connection = await self.connect(may_use_reserve)
        on_sending()
        return connection, await _status(connection, request)

    async def connect(self, may_use_reserve: bool = True) -> ServerConnection:
        """Open a new connection. Raises OSError if nothing listens.

        ``may_use_reserve``: False for a client's request, which must leave descriptors for polls and probes.
        """
        budget = descriptors.budget()
        if not may_use_reserve and descriptors.lowest_free() >= budget.ceiling:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        transport, connection = await self._open(tls.context() if self._secure else None, CONNECT_TIMEOUT_S)
        descriptor = transport.get_extra_info("socket").fileno()
        if leads_to_itself(descriptor):
            connection.close()
            raise ConnectionRefusedError(errno.ECONNREFUSED, NOT_LISTENING)
        connection.may_stay_idle = descriptor < budget.base + budget.for_clients // 2
        return connection

    async def touch(self, seconds: float) -> None:
        """Open a TCP connection and close it, which takes only the worker's kernel. Raises OSError."""
        transport, _ = await self._open(None, seconds)
        transport.close()

    async def speaks_tls(self) -> bool:
        """Whether the worker accepts a TLS handshake, even though its URL has ``http://``."""
        try:
            transport, _ = await self._open(ssl._create_unverified_context(), CONNECT_TIMEOUT_S)
        except OSError:
            return False
        transport.close()
        return True

    async def _open(self, context: ssl.SSLContext | None, seconds: float) -> tuple[asyncio.Transport, ServerConnection]:
        """Connect to the first of the host's addresses that accepts. Raises OSError."""
        loop = asyncio.get_running_loop()
        name = None if context is None else self.host.name
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                self._addresses = await self.host.addresses()
        except TimeoutError:
            raise socket.gaierror(socket.EAI_AGAIN, "the lookup has timed out") from None
        except socket.gaierror:
            if not self.outlives_name:
                raise
        errors: list[OSError] = []
        async with asyncio.timeout(seconds):
            for address in self._addresses:
                try:
                    return await loop.create_connection(
                        ServerConnection, address, self._port, ssl=context, server_hostname=name
                    )
                except MemoryError:
                    raise _out_of_memory() from None
                except OSError as error:
                    errors.append(error)
        raise max(errors, key=_relevance)

    def _release(self, connection: ServerConnection) -> None:
        """Return the connection to the pool as soon as its response is complete."""
        has_place = len(self._idle) < MAX_IDLE_CONNECTIONS and not self._is_closed
        if connection.is_reusable and connection.may_stay_idle and has_place:
            self._idle.append(connection)
            connection.on_change = self._idle.remove
        elif connection.is_complete or connection.is_lost:
            connection.close()
        else:
            connection.on_change = self._release

    def close(self) -> None:
        self._is_closed = True
        self.close_idle()

    def close_idle(self) -> None:
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.on_change = lambda _: None
            connection.close()


def _relevance(error: OSError) -> int:
    """Which error explains why no address of a host has worked. One of them is often of an IP version that the router's
    host lacks, or on which the worker does not listen."""
    if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH):
        return 0
    return 1 if isinstance(error, ConnectionRefusedError) else 2


def _head(host: str, key: str | None) -> bytes:
    authorization = "" if key is None else f"Authorization: Bearer {key}\r\n"
    return f"Host: {host}\r\n{authorization}".encode() + ROUTER_HEADER + b": 1\r\n"


async def _status(connection: ServerConnection, request: bytes) -> int:
    sent_at = clock.monotonic()
    try:
        return await connection.ask(request)
    except BaseException as error:
        connection.close()
        waited_s = clock.monotonic() - sent_at
        may_have_run = waited_s > STALE_CONNECTION_S and not request.startswith(b"GET ")
        if may_have_run and isinstance(error, ConnectionResetError):
            raise LateBreakError(f"closed after {waited_s:.1f} s without a response") from error
        raise


def parsed(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def message_of(response: Any, status: int) -> str:
    """The message of an error response. SGLang's endpoints put it in different fields."""
    error = response.get("error", response) if isinstance(response, dict) else response
    if isinstance(error, dict):
        error = error.get("message") or error.get("detail") or error
    return str(error)[:2000] if error else f"status {status}"
