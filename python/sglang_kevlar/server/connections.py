"""The connections of clients.

What very many clients send at the same moment is read in several turns of the event loop. Each request takes 0.5 ms of
the turn in which it is read, and 0.2 ms of the one in which its client leaves.

At the end of this process each connection gets one more answer, with which it closes (`close_after_next`). A Service of
Kubernetes, and many a balancer, chooses a server for each new connection, and not for each request. So a client that
keeps its connection would be refused here, again and again.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import uvicorn.config
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.loop_budget import PerTickLimiter
from sglang_kevlar.server.http_protocol import HttpProtocol

#: so many requests are read, or ended because their clients have left, in one turn of the event loop
AT_ONCE = 16

_gate = PerTickLimiter(AT_ONCE)
_open: set[PacedConnection] = set()
#: whether the connection of the present request was made when the end had begun
_came_late: ContextVar[bool] = ContextVar("came_late", default=False)
_ending = False


class PacedConnection(HttpProtocol):
    """Uvicorn's end of a connection."""

    #: what has arrived and not been read
    _unread = b""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        _open.add(self)
        if _ending:
            self.app = _late(self.app)

    def data_received(self, data: bytes) -> None:
        if self._unread:
            self._unread += data
        elif data.startswith(b"POST "):
            self._unread = data
            _gate.enter(self._read)
            if self._unread:
                self.transport.pause_reading()
                self._unset_keepalive_if_required()  # its timer would close the connection
        else:  # a request for health or metrics, or the rest of a body
            super().data_received(data)

    def _read(self) -> None:
        data, self._unread = self._unread, b""
        if not self.transport.is_closing():
            self.transport.resume_reading()
            super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        _open.discard(self)
        if self.cycle is not None:
            self.cycle.disconnected = True  # uvloop raises an error if anything is written from now on
        _gate.enter(lambda: super(PacedConnection, self).connection_lost(exc))


def close_after_next() -> None:
    """To be called when this process is about to end."""
    global _ending
    _ending = True
    for connection in _open:
        connection.app = _last_answer_of(connection.app)


def is_late() -> bool:
    """Whether the present request may be refused because this process ends. The HTTP server for --enable-http2 has none
    of these connections: there all new ones may."""
    return _came_late.get() or not _open


def are_open() -> bool:
    return bool(_open)


def _last_answer_of(app: ASGIApp) -> ASGIApp:
    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_last(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
            await send(message)

        await app(scope, receive, send_last)

    return answer


def _late(app: ASGIApp) -> ASGIApp:
    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        _came_late.set(True)
        await app(scope, receive, send)

    return answer


def install() -> None:
    """Let uvicorn use this for servers that are made from now on."""
    uvicorn.config.HTTP_PROTOCOLS["auto"] = f"{__name__}:{PacedConnection.__name__}"
