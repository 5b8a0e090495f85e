"""Calls between the frontends of one launch, over Unix sockets in the private run directory.

A connection carries one call: a pickle of the name and the arguments, and one of the answer. A method that returns an
asynchronous context manager is left when the caller says so, or has died.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import pickle
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from fastapi import HTTPException

_LENGTH = struct.Struct("!Q")
_DONE = b"."
#: seconds between two tries to connect to a frontend that does not take connections
RETRY = 0.05


class FrontendGoneError(Exception):
    """The other frontend is not there, or ended during the call."""


class CallServer:
    """Answers the calls of other frontends."""

    def __init__(self, path: str, method: Callable[[str], Callable[..., Any]]) -> None:
        """``method`` finds what others call by its name."""
        self._path = path
        self._method = method
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_unix_server(self._answer, self._path)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            name, arguments = await _read(reader)
            try:
                result = self._method(name)(*arguments)
                if isinstance(result, AbstractAsyncContextManager):
                    async with result:
                        _write(writer, None)
                        await reader.read(1)
                    result = None
                elif inspect.isawaitable(result):
                    result = await result
            except HTTPException as error:
                result = error
            except Exception as error:  # not all can be pickled
                result = RuntimeError(f"{type(error).__name__}: {error}")
            _write(writer, result)
            await writer.drain()
        except (OSError, EOFError):
            pass  # the caller has gone
        finally:
            writer.close()


async def call(path: str, name: str, /, *arguments: Any) -> Any:
    """Call a method of the frontend at ``path``. Raises FrontendGoneError, or the error of that method."""
    async with _asked(path, name, arguments) as (result, _, _):
        return result


@asynccontextmanager
async def during(path: str, name: str, /, *arguments: Any) -> AsyncIterator[None]:
    """Be in a context manager of the frontend at ``path``. Raises FrontendGoneError only if that frontend is not there
    at first."""
    async with _asked(path, name, arguments) as (_, reader, writer):
        try:
            yield
        finally:
            with contextlib.suppress(FrontendGoneError, OSError):
                writer.write(_DONE)
                await _result(reader)


def connect(path: str) -> socket.socket | None:
    """A connection to the frontend at ``path``. None: it is there, and has not taken the last ones.

    Raises FrontendGoneError. Event loops cannot tell a frontend that stands still from one that has ended.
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


def is_there(path: str) -> bool:
    try:
        connection = connect(path)
    except FrontendGoneError:
        return False
    if connection is not None:
        connection.close()
    return True


@asynccontextmanager
async def _asked(
    path: str, name: str, arguments: tuple[Any, ...]
) -> AsyncIterator[tuple[Any, asyncio.StreamReader, asyncio.StreamWriter]]:
    while (connection := connect(path)) is None:
        await asyncio.sleep(RETRY)
    reader, writer = await asyncio.open_unix_connection(sock=connection)
    try:
        _write(writer, (name, arguments))
        yield await _result(reader), reader, writer
    finally:
        writer.close()


async def _result(reader: asyncio.StreamReader) -> Any:
    try:
        result = await _read(reader)
    except (OSError, EOFError) as gone:
        raise FrontendGoneError("it ended meanwhile") from gone
    if isinstance(result, Exception):
        raise result
    return result


async def _read(reader: asyncio.StreamReader) -> Any:
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    return pickle.loads(await reader.readexactly(length))


def _write(writer: asyncio.StreamWriter, value: Any) -> None:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    writer.write(_LENGTH.pack(len(data)) + data)
