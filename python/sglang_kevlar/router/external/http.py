"""HTTP with one plain SGLang server.

Each token comes as a piece of its own. So a piece goes to whoever asked in the same step of the event loop in which it
has come: no task wakes up for it, and it waits in no queue.
"""

from __future__ import annotations

import asyncio
import errno
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeVar
from urllib.parse import urlsplit

import httptools
import msgspec

from sglang_kevlar.router.external import tls
from sglang_kevlar.runtime.processes.port_probe import NOBODY, leads_to_itself

#: an answer that is no stream has at most this many bytes
MOST_BYTES = 256 << 20
#: seconds within which a server must take a connection
CONNECT_TIMEOUT = 5.0
#: so many connections wait for further requests; a server closes each after some seconds
MOST_IDLE = 1000
#: SGLang sends neither status. A proxy does, when the server behind it is gone.
BAD_GATEWAY = (502, 504)

T = TypeVar("T")


class NotHttpError(ConnectionError):
    """Whoever answers there speaks something else."""


class ServerConnection(asyncio.Protocol):
    """A connection that carries one request after the other."""

    def __init__(self) -> None:
        self._transport: Any
        self._parser = httptools.HttpResponseParser(self)
        self._began: asyncio.Future[int]
        self._ended: asyncio.Future[Any]
        self._take: Callable[[bytes], object] | None = None
        #: what has come before somebody takes it
        self._early: list[bytes] = []
        #: whether the answer has come to its end
        self.is_complete = False
        #: whether the answer ends with the connection, because it has no length
        self._has_no_length = True
        #: whether the connection can carry another request
        self.may_go_on = False
        self.is_lost = False
        #: called when the connection is lost, and when an answer is complete of which nobody reads the rest
        self.on_change: Callable[[ServerConnection], None] = lambda _: None

    # ---- one request ---------------------------------------------------------------------------------------------

    async def ask(self, request: bytes) -> int:
        """Send a request. Returns the status of the answer. Raises ConnectionError."""
        loop = asyncio.get_running_loop()
        self._parser = httptools.HttpResponseParser(self)
        self._began, self._ended = loop.create_future(), loop.create_future()
        self._take, self._early = None, []
        self.is_complete = self.may_go_on = False
        self._has_no_length = True
        if self.is_lost:
            raise ConnectionResetError("the server has closed the connection")
        self._transport.write(request)
        return await self._began

    async def give(self, take: Callable[[bytes], T | None]) -> T | None:
        """Give each piece of the answer to ``take``, until that returns something or raises an exception. None if the
        answer ends before. Raises ConnectionError."""
        self._take = take
        early, self._early = self._early, []
        for piece in early:
            self.on_body(piece)
        if self.is_complete and not self._ended.done():
            self._ended.set_result(None)
        try:
            result: T | None = await self._ended
            return result
        finally:
            self._take = _ignore

    async def read(self) -> bytes:
        """The whole answer. Raises ConnectionError."""
        whole = bytearray()

        def take(piece: bytes) -> None:
            whole.extend(piece)
            if len(whole) > MOST_BYTES:
                raise ConnectionError(f"its answer is longer than {MOST_BYTES >> 20} MiB")

        await self.give(take)
        return bytes(whole)

    async def end(self) -> None:
        """Wait until the server ends this connection, on which nobody asks anything."""
        ended = asyncio.Event()
        self.on_change = lambda _: ended.set()
        if not self.is_lost:
            await ended.wait()

    def close(self) -> None:
        self._transport.abort()

    # ---- what asyncio and httptools call -------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail(NotHttpError(f"it does not answer in HTTP: {error}"))
            self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost, self.may_go_on = True, False
        if error is None and self._has_no_length and hasattr(self, "_began") and self._began.done():
            self.on_message_complete()
            return
        self._fail(error or ConnectionResetError("the server has closed the connection"))
        self.on_change(self)

    def on_header(self, name: bytes, _: bytes) -> None:
        if name.lower() in (b"content-length", b"transfer-encoding"):
            self._has_no_length = False

    def on_headers_complete(self) -> None:
        if not self._began.done() and (status := self._parser.get_status_code()) >= 200:
            self._began.set_result(status)

    def on_body(self, piece: bytes) -> None:
        if self._take is None:
            self._early.append(piece)
        elif not self._ended.done():
            try:
                result = self._take(piece)
            except Exception as error:
                self._ended.set_exception(error)
            else:
                if result is not None:
                    self._ended.set_result(result)

    def on_message_complete(self) -> None:
        if not self._began.done():  # an interim response, such as 103 Early Hints
            return
        self.is_complete = True
        self.may_go_on = not self.is_lost and self._parser.should_keep_alive()  # it knows this only now
        if self._take is not None and not self._ended.done():
            self._ended.set_result(None)
        self.on_change(self)

    def _fail(self, error: Exception) -> None:
        for future in (self._began, self._ended) if hasattr(self, "_began") else ():
            if not future.done():
                future.set_exception(error)
                future.exception()  # nobody may wait for both


def _ignore(_: bytes) -> None:
    pass


class WorkerHttp:
    """All connections to one server. It cannot send us elsewhere, for redirects are not followed."""

    def __init__(self, url: str, key: str | None) -> None:
        self.url, self.key = url, key
        parts = urlsplit(url)
        self._secure = parts.scheme == "https"
        self._host, self._port = parts.hostname or "", parts.port or (443 if self._secure else 80)
        authorization = "" if key is None else f"Authorization: Bearer {key}\r\n"
        self._head = f"Host: {parts.netloc}\r\n{authorization}Content-Type: application/json\r\n".encode()
        #: a proxy may have several servers, each under a path of its own
        self._path = parts.path
        self._idle: list[ServerConnection] = []
        self._is_closed = False

    async def ask(
        self, *paths: str, body: Any = None, seconds: float | None = None, headers: bytes = b""
    ) -> tuple[int, Any]:
        """The status and the JSON of an answer; None if it is no JSON. Raises OSError.

        Without a ``body`` this is a GET. If the server does not know a path, it is asked for the next one.
        """
        status, said = 0, b""
        async with asyncio.timeout(seconds):
            for path in paths:
                async with self.stream(path, body, headers) as (status, connection):
                    said = await connection.read()
                if status != 404:
                    break
        return status, parsed(said)

    @asynccontextmanager
    async def stream(
        self, path: str, body: Any = None, headers: bytes = b""
    ) -> AsyncIterator[tuple[int, ServerConnection]]:
        """The status of the answer, and the connection on which it comes. Raises OSError.

        ``headers``: further header lines. A connection is closed if its answer is not wanted to its end. The server
        then ends the request.
        """
        method = "GET" if body is None else "POST"
        data = b"" if body is None else msgspec.json.encode(body)
        first = f"{method} {self._path}{path} HTTP/1.1\r\n".encode()
        connection, status = await self._asked(
            b"%b%b%bContent-Length: %d\r\n\r\n%b" % (first, self._head, headers, len(data), data)
        )
        try:
            yield status, connection
        except BaseException:
            connection.close()
            raise
        self._keep(connection)

    async def _asked(self, request: bytes) -> tuple[ServerConnection, int]:
        if self._idle:
            connection = self._idle.pop()
            connection.on_change = lambda _: None
            try:
                return connection, await _status(connection, request)
            except ConnectionError:
                pass  # The server may just have closed it. So the request is sent once more, by a new connection.
        connection = await self.connect()
        return connection, await _status(connection, request)

    async def connect(self) -> ServerConnection:
        """Raises OSError if nobody listens."""
        context, name = (tls.context(), self._host) if self._secure else (None, None)
        async with asyncio.timeout(CONNECT_TIMEOUT):
            transport, connection = await asyncio.get_running_loop().create_connection(
                ServerConnection, self._host, self._port, ssl=context, server_hostname=name
            )
        if leads_to_itself(transport.get_extra_info("socket").fileno()):
            connection.close()
            raise ConnectionRefusedError(errno.ECONNREFUSED, NOBODY)
        return connection

    async def speaks_tls(self) -> bool:
        """Whether the server does, although its address says otherwise."""
        context = ssl._create_unverified_context()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                _, writer = await asyncio.open_connection(self._host, self._port, ssl=context)
        except OSError:
            return False
        writer.close()
        return True

    def _keep(self, connection: ServerConnection) -> None:
        """Use the connection again as soon as its answer has ended."""
        if connection.may_go_on and len(self._idle) < MOST_IDLE and not self._is_closed:
            self._idle.append(connection)
            connection.on_change = self._idle.remove
        elif connection.is_complete or connection.is_lost:
            connection.close()
        else:
            connection.on_change = self._keep

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self._idle):
            connection.close()


async def _status(connection: ServerConnection, request: bytes) -> int:
    try:
        return await connection.ask(request)
    except BaseException:
        connection.close()
        raise


def parsed(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def message_of(answer: Any, status: int) -> str:
    """What a server says of an error. Its endpoints put that in different places."""
    error = answer.get("error", answer) if isinstance(answer, dict) else answer
    if isinstance(error, dict):
        error = error.get("message") or error.get("detail") or error
    return str(error)[:2000] if error else f"status {status}"
