"""Probes whether a port has a listener, without occupying the port.

A local connection to a port without a listener may get that same port as its source, and so connect to itself. Closed
normally, it would block the port for another minute against the server that the caller is waiting for.
"""

from __future__ import annotations

import errno
import http.client
import socket
import ssl
import struct
import urllib.error
import urllib.parse
import urllib.request
from typing import Any, NoReturn

from sglang_kevlar.config.addresses import is_loopback

NOT_LISTENING = "nobody listens there"


def reach(host: str, port: int, timeout: float) -> None:
    """Connect, and close the connection. Raises OSError if there is no listener."""
    with socket.create_connection((host, port), timeout) as connection:
        refuse_itself(connection)


def refuse_itself(connection: socket.socket) -> None:
    """Close ``connection`` and raise ConnectionRefusedError if it is connected to itself."""
    if leads_to_itself(connection.fileno()):
        connection.close()
        raise ConnectionRefusedError(errno.ECONNREFUSED, NOT_LISTENING)


def leads_to_itself(descriptor: int) -> bool:
    """Whether the socket is connected to itself. If so, it is set to close without TIME_WAIT."""
    try:
        # The real family may differ. AF_INET6 has the longest addresses, so it fits all.
        with socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as connection:
            own = connection.getsockname()
            if not isinstance(own, tuple) or own != connection.getpeername():
                return False
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return True
    except OSError:  # the connection is closed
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
        # From Python 3.12 on, the direct base loads all CA certificates, even for a call without TLS.
        urllib.request.AbstractHTTPHandler.__init__(self)
        self._for_connections = context

    def https_open(self, req: urllib.request.Request) -> Any:
        return self.do_open(_SecureConnection, req, context=self._for_connections)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """urllib would send the request's key to any host, and turn a POST into a GET."""

    def redirect_request(
        self, req: urllib.request.Request, fp: Any, code: int, msg: str, headers: Any, newurl: str
    ) -> NoReturn:
        raise urllib.error.HTTPError(req.full_url, code, f"redirects to {newurl}; use that address", headers, fp)


def open_url(
    request: str | urllib.request.Request,
    timeout: float,
    context: ssl.SSLContext | None = None,
    *,
    by_proxy: bool = True,
) -> Any:
    """Every blocking HTTP call: `urllib.request.urlopen`, except that a redirect is an error.

    ``by_proxy``: whether a proxy from the environment may be used. This host is always reached directly, because a
    proxy would connect to its own.
    """
    handlers: list[Any] = [_Handler, _SecureHandler(context), _NoRedirects]
    url = request if isinstance(request, str) else request.full_url
    host = urllib.parse.urlsplit(url).hostname or ""
    is_this_host = is_loopback(host) or host in ("0.0.0.0", "::")
    if not by_proxy or is_this_host:
        handlers.append(urllib.request.ProxyHandler({}))
    return urllib.request.build_opener(*handlers).open(request, timeout=timeout)
