"""Asks whether somebody listens at a port, without taking the port away.

On one host, a connection to a port where nobody listens may get that same port for its own end. It then leads to
itself. Closed as usual, it would keep the port for another minute from the server that is waited for.
"""

from __future__ import annotations

import errno
import http.client
import socket
import ssl
import struct
import urllib.request
from typing import Any

NOBODY = "nobody listens there"


def reach(host: str, port: int, timeout: float) -> None:
    """Connect, and close the connection. Raises OSError if nobody listens."""
    with socket.create_connection((host, port), timeout) as connection:
        refuse_itself(connection)


def refuse_itself(connection: socket.socket) -> None:
    """Raises ConnectionRefusedError if ``connection`` leads to itself, and closes it then."""
    if leads_to_itself(connection.fileno()):
        connection.close()
        raise ConnectionRefusedError(errno.ECONNREFUSED, NOBODY)


def leads_to_itself(descriptor: int) -> bool:
    """Whether this connection does. It then leaves nothing behind when it is closed."""
    try:
        # It may be of another family. This one has the longest addresses.
        with socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as connection:
            own = connection.getsockname()
            if not isinstance(own, tuple) or own != connection.getpeername():
                return False
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return True
    except OSError:  # it has ended
        return False


class _Connection(http.client.HTTPConnection):
    def connect(self) -> None:
        super().connect()
        refuse_itself(self.sock)


class _SecureConnection(http.client.HTTPSConnection, _Connection):
    """Connects as its second base, and then speaks TLS."""


class _Handler(urllib.request.HTTPHandler):
    def http_open(self, req: urllib.request.Request) -> Any:
        return self.do_open(_Connection, req)


class _SecureHandler(urllib.request.HTTPSHandler):
    def __init__(self, context: ssl.SSLContext | None) -> None:
        super().__init__(context=context)
        self._for_connections = context

    def https_open(self, req: urllib.request.Request) -> Any:
        return self.do_open(_SecureConnection, req, context=self._for_connections)


def open_url(
    request: str | urllib.request.Request,
    timeout: float,
    context: ssl.SSLContext | None = None,
    *,
    by_proxy: bool = True,
) -> Any:
    """Like `urllib.request.urlopen`. ``by_proxy``: whether a proxy that the environment names may be asked."""
    handlers: list[Any] = [_Handler, _SecureHandler(context)]
    if not by_proxy:
        handlers.append(urllib.request.ProxyHandler({}))
    return urllib.request.build_opener(*handlers).open(request, timeout=timeout)
