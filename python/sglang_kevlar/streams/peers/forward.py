"""Passes a client's request on to the frontend that has it, and passes that frontend's answer back as it comes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterable, Coroutine, Iterable
from typing import Any

import aiohttp
from starlette.types import Receive, Scope, Send
from yarl import URL

#: A frontend puts this header, with its name, into a request that it passes on. The receiver must not pass it on again.
FORWARDED = "x-kevlar-forwarded"
#: With this status a frontend says that it does not have a request that was passed on to it, and that another frontend,
#: which is away, may have it.
UNSURE = 425
#: With one of these statuses a frontend says that it cannot go on with a request. Then another one is asked.
CANNOT = (404, 409, 410, UNSURE)
CONNECT_TIMEOUT = 2.0
#: With this an address begins that is the path of a Unix socket.
UNIX = "unix:"
#: the most bytes to read of a refusal, and the most seconds to wait for them
MESSAGE_BYTES, MESSAGE_TIMEOUT = 65_536, 5.0
#: Headers that are not passed on: they concern one connection only, or are computed again.
_NOT_PASSED = frozenset(
    (b"connection", b"keep-alive", b"transfer-encoding", b"te", b"trailer", b"upgrade", b"host", b"content-length")
)


class UnreachableError(Exception):
    """The other frontend could not be connected to, or did not answer."""


class CutOffError(Exception):
    """The other frontend's answer broke off.

    The connection to the client is then closed, and the client tries again.
    """


class Forwarder:
    """Sends requests to other frontends."""

    def __init__(self, name: str | None) -> None:
        """``name``: of this frontend. None: the receiver may pass the requests on, as if a client had sent them."""
        self._marks = [] if name is None else [(FORWARDED, name)]
        #: one for each Unix socket, and one for all that is reached over a network
        self._sessions: dict[str, aiohttp.ClientSession] = {}

    async def ask(
        self, url: str, scope: Scope, body: bytes | AsyncIterable[bytes], gone: asyncio.Future[None] | None = None
    ) -> aiohttp.ClientResponse:
        """Send the request to the frontend at ``url``, which may be ``unix:PATH``.

        Behind a ``#`` it may have the SHA-256 of that frontend's certificate. That is made for clients, who may know
        the frontend by another name.

        ``gone`` is done when that frontend is lost. Raises UnreachableError.
        """
        asking = asyncio.ensure_future(self._ask(url, scope, body))
        try:
            await asyncio.wait((asking, gone) if gone else (asking,), return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                return asking.result()
        finally:
            # If the answer comes just now, its connection is closed when the object is garbage-collected.
            asking.cancel()
        raise UnreachableError("it has just gone")

    def _session(self, socket: str) -> aiohttp.ClientSession:
        """``socket``: path of a Unix socket; empty: the network."""
        session = self._sessions.get(socket)
        if session is None:
            timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT, sock_connect=CONNECT_TIMEOUT)
            # A connection that was idle may end just when it is used again.
            options: dict[str, Any] = {"limit": 0, "force_close": True}
            connector = aiohttp.UnixConnector(socket, **options) if socket else aiohttp.TCPConnector(**options)
            session = aiohttp.ClientSession(timeout=timeout, connector=connector, auto_decompress=False)
            self._sessions[socket] = session
        return session

    async def _ask(self, url: str, scope: Scope, body: bytes | AsyncIterable[bytes]) -> aiohttp.ClientResponse:
        url, _, digest = url.partition("#")
        socket = url.removeprefix(UNIX) if url.startswith(UNIX) else ""
        query = scope.get("query_string", b"").decode("latin-1")
        host = "http://frontend" if socket else url
        target = URL(f"{host}{path_of(scope)}{'?' if query else ''}{query}", encoded=True)
        headers = [
            (name.decode("latin-1"), value.decode("latin-1"))
            for name, value in scope["headers"]
            if name not in _NOT_PASSED
        ]
        try:
            return await self._session(socket).request(
                scope["method"],
                target,
                data=body,
                headers=[*headers, *self._marks],
                allow_redirects=False,
                ssl=aiohttp.Fingerprint(bytes.fromhex(digest)) if digest else True,
            )
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise UnreachableError(str(error)) from error

    async def close(self) -> None:
        for session in self._sessions.values():
            await session.close()


async def message_of(response: aiohttp.ClientResponse) -> str:
    """The error message in a refusal. Raises UnreachableError."""
    body = b""
    try:
        async with asyncio.timeout(MESSAGE_TIMEOUT):
            while len(body) < MESSAGE_BYTES and (piece := await response.content.read(MESSAGE_BYTES)):
                body += piece
        answer = json.loads(body)
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise UnreachableError(str(error)) from error
    except ValueError:
        answer = None
    finally:
        response.close()
    answer = answer.get("error", answer) if isinstance(answer, dict) else answer
    message = answer.get("message") if isinstance(answer, dict) else answer
    return str(message or f"status {response.status}")


async def relay(
    response: aiohttp.ClientResponse, receive: Receive, send: Send, gone: asyncio.Future[None] | None = None
) -> None:
    """Pass ``response`` on until it ends or the client leaves. Raises CutOffError.

    This ends, too, when ``gone`` is done: a frontend that hangs, or whose host is off, does not close its connections.
    """
    try:
        await until_left(_copy(response, send), receive, gone)
    finally:
        response.close()


async def until_left(
    answer: Coroutine[Any, Any, None], receive: Receive, gone: asyncio.Future[None] | None = None
) -> None:
    """Let ``answer`` go on while its client is there. Raises CutOffError when ``gone`` is done before."""
    tasks = answering, leaving = asyncio.ensure_future(answer), asyncio.ensure_future(left(receive))
    try:
        await asyncio.wait(tasks if gone is None else (*tasks, gone), return_when=asyncio.FIRST_COMPLETED)
        if answering.done() and not leaving.done():
            answering.result()
        elif not leaving.done():
            raise CutOffError("the frontend that it came from has gone")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _copy(response: aiohttp.ClientResponse, send: Send) -> None:
    await send({"type": "http.response.start", "status": response.status, "headers": list(_passed(response))})
    try:
        async for chunk in response.content.iter_any():
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise CutOffError(str(error)) from error
    await send({"type": "http.response.body", "body": b"", "more_body": False})


def path_of(scope: Scope) -> str:
    """The request's path as the client sent it.

    It keeps its escapes, because a decoded path could mean another request. It has no ``root_path``, because the server
    of the other frontend adds that itself.
    """
    raw, root = bytes(scope["raw_path"]).decode("latin-1"), scope.get("root_path", "")
    return raw.removeprefix(root) if raw.startswith(f"{root}/") else raw


def _passed(response: aiohttp.ClientResponse) -> Iterable[tuple[bytes, bytes]]:
    return ((name.lower(), value) for name, value in response.raw_headers if name.lower() not in _NOT_PASSED)


async def left(receive: Receive) -> None:
    """Returns when the client has left. The body of its request must have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
