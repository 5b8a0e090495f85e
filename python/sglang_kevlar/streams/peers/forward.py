"""Forwards a client's request to the frontend that owns it, and streams that frontend's response back."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterable, Coroutine, Iterable
from typing import Any

import aiohttp
from starlette.types import Receive, Scope, Send
from yarl import URL

#: Marks a forwarded request with the sender's name. The receiver must not forward the request again.
FORWARDED = "x-kevlar-forwarded"
#: The receiver does not have the forwarded request, but a frontend that is currently disconnected may have it.
STATUS_UNSURE = 425
#: The receiver cannot resume the request, so the sender tries the next peer.
CANNOT_RESUME_STATUSES = (404, 409, 410, STATUS_UNSURE)
CONNECT_TIMEOUT_S = 2.0
#: Prefix of an address that is the path of a Unix socket.
UNIX = "unix:"
#: Size limit and timeout for reading the body of a refusal.
MAX_MESSAGE_BYTES, MESSAGE_TIMEOUT_S = 65_536, 5.0
#: Headers that are not forwarded: they are hop-by-hop, or are recomputed.
_NOT_FORWARDED = frozenset(
    (b"connection", b"keep-alive", b"transfer-encoding", b"te", b"trailer", b"upgrade", b"host", b"content-length")
)


class UnreachableError(Exception):
    """The connection to the other frontend failed, or that frontend did not respond."""


class CutOffError(Exception):
    """The other frontend's response ended prematurely.

    The connection to the client is then closed, and the client retries.
    """


class Forwarder:
    """Sends requests to other frontends."""

    def __init__(self, name: str | None) -> None:
        """``name`` is this frontend's, and marks requests as forwarded. With None they are not marked, so the receiver
        may forward them again."""
        self._extra_headers = [] if name is None else [(FORWARDED, name)]
        #: One session per Unix socket path, and one under the empty key for all TCP addresses.
        self._sessions: dict[str, aiohttp.ClientSession] = {}

    async def ask(
        self,
        url: str,
        scope: Scope,
        body: bytes | AsyncIterable[bytes],
        gone: asyncio.Future[None] | None = None,
        certificate: bytes = b"",
    ) -> aiohttp.ClientResponse:
        """Send the request to the frontend at ``url``, which may be ``unix:PATH``.

        ``certificate`` pins the SHA-256 of that frontend's certificate. The host name cannot be verified
        instead, because the certificate is issued for the name that clients use.

        ``gone`` is done when that frontend is lost. Raises UnreachableError.
        """
        request = asyncio.ensure_future(self._ask(url, scope, body, certificate))
        try:
            await asyncio.wait((request, gone) if gone else (request,), return_when=asyncio.FIRST_COMPLETED)
            if request.done():
                return request.result()
        finally:
            # If the response arrives at this very moment, its connection is closed when it is garbage-collected.
            request.cancel()
        raise UnreachableError("the frontend has just disconnected")

    def _session(self, socket: str) -> aiohttp.ClientSession:
        """The client session for the Unix socket at ``socket``, or for TCP if ``socket`` is empty."""
        session = self._sessions.get(socket)
        if session is None:
            timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
            # No keep-alive: the server may close an idle connection just as it is reused.
            options: dict[str, Any] = {"limit": 0, "force_close": True}
            connector = aiohttp.UnixConnector(socket, **options) if socket else aiohttp.TCPConnector(**options)
            session = aiohttp.ClientSession(timeout=timeout, connector=connector, auto_decompress=False)
            self._sessions[socket] = session
        return session

    async def _ask(
        self, url: str, scope: Scope, body: bytes | AsyncIterable[bytes], certificate: bytes
    ) -> aiohttp.ClientResponse:
        socket = url.removeprefix(UNIX) if url.startswith(UNIX) else ""
        query = scope.get("query_string", b"").decode("latin-1")
        host = "http://frontend" if socket else url
        target = URL(f"{host}{path_of(scope)}{'?' if query else ''}{query}", encoded=True)
        headers = [
            (name.decode("latin-1"), value.decode("latin-1"))
            for name, value in scope["headers"]
            if name not in _NOT_FORWARDED
        ]
        try:
            return await self._session(socket).request(
                scope["method"],
                target,
                data=body,
                headers=[*headers, *self._extra_headers],
                allow_redirects=False,
                ssl=aiohttp.Fingerprint(certificate) if certificate else True,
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
        async with asyncio.timeout(MESSAGE_TIMEOUT_S):
            while len(body) < MAX_MESSAGE_BYTES and (piece := await response.content.read(MAX_MESSAGE_BYTES)):
                body += piece
        content = json.loads(body)
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise UnreachableError(str(error)) from error
    except ValueError:
        content = None
    finally:
        response.close()
    content = content.get("error", content) if isinstance(content, dict) else content
    message = content.get("message") if isinstance(content, dict) else content
    return str(message or f"status {response.status}")


async def relay(
    response: aiohttp.ClientResponse, receive: Receive, send: Send, gone: asyncio.Future[None] | None = None
) -> None:
    """Relay ``response`` until it ends or the client disconnects. Raises CutOffError.

    Relaying also stops when ``gone`` is done, because a frontend that hangs or whose host is down does not close its
    connections.
    """
    try:
        await run_until_disconnect(_copy(response, send), receive, gone)
    finally:
        response.close()


async def run_until_disconnect(
    respond: Coroutine[Any, Any, None], receive: Receive, gone: asyncio.Future[None] | None = None
) -> None:
    """Run ``respond`` until it returns or the client disconnects. Raises CutOffError if ``gone`` is done first."""
    responding = asyncio.ensure_future(respond)
    disconnected = asyncio.ensure_future(_wait_for_disconnect(receive))
    tasks = responding, disconnected
    try:
        await asyncio.wait(tasks if gone is None else (*tasks, gone), return_when=asyncio.FIRST_COMPLETED)
        if responding.done() and not disconnected.done():
            responding.result()
        elif not disconnected.done():
            raise CutOffError("the frontend that was sending the response is lost")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _copy(response: aiohttp.ClientResponse, send: Send) -> None:
    await send(
        {"type": "http.response.start", "status": response.status, "headers": list(_forwarded_headers(response))}
    )
    try:
        async for chunk in response.content.iter_any():
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise CutOffError(str(error)) from error
    await send({"type": "http.response.body", "body": b"", "more_body": False})


def path_of(scope: Scope) -> str:
    """The request's path as the client sent it.

    Percent-escapes are preserved, because a decoded path could name another request. ``root_path`` is removed, because
    the other frontend's server adds it again.
    """
    raw, root = bytes(scope["raw_path"]).decode("latin-1"), scope.get("root_path", "")
    return raw.removeprefix(root) if raw.startswith(f"{root}/") else raw


def _forwarded_headers(response: aiohttp.ClientResponse) -> Iterable[tuple[bytes, bytes]]:
    return ((name.lower(), value) for name, value in response.raw_headers if name.lower() not in _NOT_FORWARDED)


async def _wait_for_disconnect(receive: Receive) -> None:
    """Returns when the client disconnects. The request body must have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
