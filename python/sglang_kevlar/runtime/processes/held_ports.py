"""Reserves the ports of a server, from its start until its shutdown begins.

Each port is bound by a socket that never listens. So clients are refused until a frontend listens on the same port, and
the kernel gives the port to no outgoing connection.

Frontends bind with SO_REUSEADDR, and with SO_REUSEPORT if there are several. Another server's frontends could do the
same, and a client would reach either server. So a server also claims an abstract Unix socket name for each address.
Like ports, these names are per network namespace, and are released when the process exits.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Any

#: the listen backlog; SGLang's HTTP server has the same
BACKLOG = 2048
#: lists all abstract Unix socket names in this network namespace
_NAMES = Path("/proc/net/unix")
_ANY = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


class PortTakenError(Exception):
    """The port is in use, or the address cannot be bound. The message is for the operator."""


#: where a frontend listens: flag, host and port
Listener = tuple[str, str, int]


class HeldPorts:
    def __init__(self) -> None:
        self._held: dict[Listener, contextlib.ExitStack] = {}
        #: descriptors of the listening sockets, see `listen`
        self.listening: list[int] = []

    def keep(self, listeners: Iterable[Listener]) -> None:
        """Hold these ports, and no others. Raises PortTakenError."""
        wanted = dict.fromkeys(listeners)
        for listener in self._held.keys() - wanted.keys():
            self._held.pop(listener).close()
        for listener in wanted.keys() - self._held.keys():
            self._held[listener] = _hold(*listener)

    def listen(self, listener: Listener) -> None:
        """Hold this port, and let clients connect from now on. Raises PortTakenError.

        Connections wait in the backlog until a process that inherits the sockets accepts them.
        """
        sockets: list[socket.socket] = []
        self._held[listener] = _hold(*listener, sockets)
        for each in sockets:
            each.listen(BACKLOG)
            self.listening.append(each.fileno())


def _hold(flag: str, host: str, port: int, sockets: list[socket.socket] | None = None) -> contextlib.ExitStack:
    """The bound sockets are appended to ``sockets``."""
    try:
        return _bind(host, port, [] if sockets is None else sockets)
    except OSError as error:
        if flag == "--listen" and isinstance(error, socket.gaierror):
            return contextlib.ExitStack()  # ZMQ also accepts the name of a network interface
        where = host or "all addresses"
        raise PortTakenError(f"{flag} {port}: cannot listen on {where}: {error.strerror}") from error


def _bind(host: str, port: int, sockets: list[socket.socket]) -> contextlib.ExitStack:
    problem: OSError | None = None
    with contextlib.ExitStack() as held:
        for found in _addresses(host, port):
            try:
                sockets.append(held.enter_context(_shared(*found)))
                held.enter_context(_claim(sockets[-1]))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise
                problem = error  # this machine may lack IPv6, and need none
        if problem is not None and not sockets:
            raise problem
        return held.pop_all()


def shared_sockets(host: str, port: int) -> list[socket.socket]:
    """One socket for each address of ``host``, as asyncio would make them. Raises OSError."""
    return [_shared(*found) for found in _addresses(host, port)]


def _addresses(host: str, port: int) -> list[tuple[int, int, int, Any]]:
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return [(family, kind, protocol, address) for family, kind, protocol, _, address in dict.fromkeys(found)]


def _shared(family: int, kind: int, protocol: int, address: Any) -> socket.socket:
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(address)
    except OSError:
        listener.close()
        raise
    return listener


def _claim(bound: socket.socket) -> socket.socket:
    """Claim the address of ``bound``. Raises OSError if another server has it, or one that includes it."""
    address, port = bound.getsockname()[:2]
    begin = f"sglang-kevlar/{bound.family.name}/{port}/"
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0{begin}{address}")
        # Claim first, then check: of two servers that start together, at least one sees the other.
        claimed = {
            line.rpartition(f"@{begin}")[2]
            for line in _NAMES.read_text(encoding="utf-8").splitlines()
            if f"@{begin}" in line
        }
        if len(claimed) > 1 and (address == _ANY[bound.family] or _ANY[bound.family] in claimed):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    except OSError as error:
        claim.close()
        raise OSError(error.errno, "another server of SGLang-Kevlar has this port, or starts there") from error
    return claim
