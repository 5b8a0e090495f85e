"""Paces client connections, and closes them at shutdown.

A burst of requests is spread over several event loop iterations. Reading a request blocks the loop for 0.5 ms, and
handling a disconnect for 0.2 ms.

At shutdown, each open connection gets one more response and is then closed (`close_after_next`). A Kubernetes Service,
like many load balancers, picks a server for each connection and not for each request. A client that reuses its
connection would otherwise be rejected here again and again.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import uvicorn.config
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.http_common.connection_limit import LimitedConnection
from sglang_kevlar.http_common.http_protocol import with_connection_close

#: how many requests are read, or disconnects handled, in one event loop iteration
MAX_PER_TICK = 16

_limiter = PerIterationLimiter(MAX_PER_TICK)
_open: set[PacedConnection] = set()
#: whether the current request's connection was opened after shutdown began
_opened_in_shutdown: ContextVar[bool] = ContextVar("came_late", default=False)
_shutting_down = False


class PacedConnection(LimitedConnection):
    """The server side of a connection, whose reads and disconnects are paced."""

    #: received bytes that are not parsed yet
    _unread = b""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        _open.add(self)
        if _shutting_down:
            self.app = _late(self.app)

    def data_received(self, data: bytes) -> None:  # type: ignore[override]  # transports pass bytes
        if self._unread:
            self._unread += data
        elif data.startswith(b"POST "):
            self._unread = data
            _limiter.enter(self._read)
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
        _limiter.enter(lambda: super(PacedConnection, self).connection_lost(exc))


def close_after_next() -> None:
    """Close each open connection after its next response. Call when shutdown begins."""
    global _shutting_down
    _shutting_down = True
    for connection in _open:
        connection.app = with_connection_close(connection.app)


def is_late() -> bool:
    """Whether the current request may be rejected during shutdown: its connection was opened after shutdown began.

    The HTTP server for --enable-http2 has no `PacedConnection`, so there every new request may be rejected.
    """
    return _opened_in_shutdown.get() or not _open


def are_open() -> bool:
    return bool(_open)


def unread_bytes() -> list[int]:
    """For each connection whose client does not keep up with its response, the bytes that wait to be sent."""
    return [connection.transport.get_write_buffer_size() for connection in _open if connection.flow.write_paused]


def _late(app: ASGIApp) -> ASGIApp:
    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        _opened_in_shutdown.set(True)
        await app(scope, receive, send)

    return respond


def install() -> None:
    """Make uvicorn use `PacedConnection` for servers that are created from now on."""
    uvicorn.config.HTTP_PROTOCOLS["auto"] = f"{__name__}:{PacedConnection.__name__}"
