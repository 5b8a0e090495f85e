"""Gives a request access to its client's connection, for keep-alives and for writes that bypass the ASGI layers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.http_common.keep_alive import KeepAlive

#: key of the `ClientConnection` in the ASGI scope
SCOPE_KEY = "kevlar.connection"


class ClientConnection:
    """The server's end of a client's connection, for the duration of one request."""

    __slots__ = ("cycle", "failure_status", "keep_alive", "last")

    def __init__(self, send: Any, keep_alive_s: float = 0.0, headers: Sequence[tuple[bytes, bytes]] = ()) -> None:
        self.keep_alive = KeepAlive(send, keep_alive_s, headers)
        #: uvicorn's request cycle; other HTTP servers do not expose their connection
        self.cycle: Any = getattr(send, "__self__", None)
        #: the last piece of the response that was written
        self.last = b""
        #: the status of the error that has ended the response, even if the client had got 200 by then
        self.failure_status: int | None = None

    async def send(self, message: Message) -> None:
        await self.keep_alive.send(message)
        self.last = message.get("body", b"")

    def abort(self) -> None:
        """Break the connection, unless it is unknown or may carry the next request. The endpoint sees a disconnect."""
        if hasattr(self.cycle, "transport") and not self.cycle.response_complete:
            self.cycle.transport.abort()

    @property
    def takes_pieces(self) -> bool:
        """Whether pieces of a response may be written past ``send``: each is a chunk of HTTP/1.1."""
        is_chunked = getattr(self.cycle, "chunked_encoding", None) is True and hasattr(self.cycle, "flow")
        return is_chunked and not getattr(self.cycle, "response_complete", False)


class ClientConnections:
    """The outermost ASGI layer. It puts a `ClientConnection` into the scope of each request."""

    def __init__(self, app: ASGIApp, keep_alive_s: float) -> None:
        self._app = app
        self._keep_alive_s = keep_alive_s

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        connection = ClientConnection(send, self._keep_alive_s, scope["headers"])
        try:
            # A copy of the scope, because the connection refers to the original: together they would be a cycle.
            await self._app({**scope, SCOPE_KEY: connection}, receive, connection.send)
        finally:
            connection.keep_alive.stop()
