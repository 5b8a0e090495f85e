"""RPC between the frontends of one launch, over Unix sockets in the private run directory.

A connection carries one call of `shared_port.call_table`: a request and a reply, each as length-prefixed msgpack. If
the method returns an asynchronous context manager, the callee replies once inside it, and again after leaving it. It
leaves when the caller says so or crashes.

The calls do not use the private HTTP socket (`Paths.passed_on`). That socket opens only after the application has
started, whereas frontends call each other during their start. It also receives forwarded client requests, which must
never reach a call. And an HTTP client reports a stalled frontend as unreachable (see `connect`).
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import msgspec
from fastapi import HTTPException
from msgspec import msgpack

from sglang_kevlar.server.fan_out import GroupLostError, RefusedCallError
from sglang_kevlar.streams.shared_port.call_table import CALLS

_LENGTH = struct.Struct("!Q")
#: sent by the caller to make the callee leave a context manager
_RELEASE = b"."
#: between attempts to connect to a frontend whose listen backlog is full
CONNECT_RETRY_INTERVAL_S = 0.05
#: Errors that keep their class, because callers retry after the first and show the second without its status.
_HTTP_ERRORS: dict[str, type[HTTPException]] = {error.__name__: error for error in (GroupLostError, RefusedCallError)}


class FrontendGoneError(Exception):
    """The other frontend is not running, or exited during the call."""


class _Request(msgspec.Struct):
    name: str
    arguments: msgspec.Raw


class _Result(msgspec.Struct, tag=True):
    value: msgspec.Raw


class _Error(msgspec.Struct, tag=True):
    class_name: str
    detail: Any
    #: None unless the error is an HTTPException
    status: int | None = None
    headers: dict[str, str] | None = None

    @classmethod
    def of(cls, error: Exception) -> _Error:
        if isinstance(error, HTTPException):
            return cls(type(error).__name__, error.detail, error.status_code, dict(error.headers or {}) or None)
        return cls(type(error).__name__, str(error))

    def exception(self) -> Exception:
        if self.status is None:
            return RuntimeError(f"{self.class_name}: {self.detail}")
        kind = _HTTP_ERRORS.get(self.class_name, HTTPException)
        error = kind.__new__(kind)  # a subclass's constructor would compose the detail a second time
        HTTPException.__init__(error, self.status, self.detail, self.headers)
        return error


class CallServer:
    """Serves the calls of the other frontends."""

    def __init__(self, path: str, handler_of: Callable[[str], Callable[..., Any]]) -> None:
        """``path``: the socket to listen on. ``handler_of`` returns the method for a name in `CALLS`."""
        self._path = path
        self._handler_of = handler_of
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_unix_server(self._serve, self._path)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            frame = await _read(reader)
            try:
                _write(writer, _Result(_encoded(await self._run(frame, reader, writer))))
            except Exception as error:
                _write(writer, _Error.of(error))
            await writer.drain()
        except (OSError, EOFError):
            pass  # the caller has disconnected
        finally:
            writer.close()

    async def _run(self, frame: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Any:
        request = msgpack.decode(frame, type=_Request)
        if request.name not in CALLS:
            raise LookupError(f"{request.name!r} is not in the table of calls between frontends")
        arguments = msgpack.decode(request.arguments, type=CALLS[request.name].arguments)
        result = self._handler_of(request.name)(*arguments)
        if isinstance(result, AbstractAsyncContextManager):
            async with result:
                _write(writer, _Result(_encoded(None)))
                await reader.read(1)  # _RELEASE, or EOF if the caller has crashed
            return None
        return await result if inspect.isawaitable(result) else result


async def call(path: str, name: str, /, *arguments: Any) -> Any:
    """Call a method of the frontend at ``path``.

    Raises FrontendGoneError, the method's HTTPException, or RuntimeError for any other error in the callee.
    """
    async with _open_call(path, name, arguments) as (result, _, _):
        return result


@asynccontextmanager
async def during(path: str, name: str, /, *arguments: Any) -> AsyncIterator[None]:
    """Enter a context manager of the frontend at ``path``. Raises FrontendGoneError only on entry."""
    async with _open_call(path, name, arguments) as (_, reader, writer):
        try:
            yield
        finally:
            with contextlib.suppress(FrontendGoneError, OSError):
                writer.write(_RELEASE)
                await _read_result(reader, name)


def connect(path: str) -> socket.socket | None:
    """Connect to the frontend at ``path``. Returns None if it is alive but its listen backlog is full.

    Raises FrontendGoneError. An event loop's own connect cannot tell a stalled frontend from one that has exited.
    """
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)
    try:
        connection.connect(path)
    except BlockingIOError:
        connection.close()
        return None
    except OSError as error:
        connection.close()
        raise FrontendGoneError(str(error)) from error
    return connection


def is_listening(path: str) -> bool:
    """Whether the frontend at ``path`` is alive. It may be stalled."""
    try:
        connection = connect(path)
    except FrontendGoneError:
        return False
    if connection is not None:
        connection.close()
    return True


@asynccontextmanager
async def _open_call(
    path: str, name: str, arguments: tuple[Any, ...]
) -> AsyncIterator[tuple[Any, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Send a call, and yield its first result while the connection is still open."""
    while (connection := connect(path)) is None:
        await asyncio.sleep(CONNECT_RETRY_INTERVAL_S)
    reader, writer = await asyncio.open_unix_connection(sock=connection)
    try:
        _write(writer, _Request(name, _encoded(arguments)))
        yield await _read_result(reader, name), reader, writer
    finally:
        writer.close()


async def _read_result(reader: asyncio.StreamReader, name: str) -> Any:
    try:
        frame = await _read(reader)
    except (OSError, EOFError) as gone:
        raise FrontendGoneError("the frontend exited during the call") from gone
    reply = msgpack.decode(frame, type=_Result | _Error)
    if isinstance(reply, _Error):
        raise reply.exception()
    return msgpack.decode(reply.value, type=CALLS[name].result)


def _encoded(value: Any) -> msgspec.Raw:
    return msgspec.Raw(msgpack.encode(value))


async def _read(reader: asyncio.StreamReader) -> bytes:
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    return await reader.readexactly(length)


def _write(writer: asyncio.StreamWriter, message: _Request | _Result | _Error) -> None:
    data = msgpack.encode(message)
    writer.write(_LENGTH.pack(len(data)) + data)
