"""Finds the address at which another host can reach this one."""

from __future__ import annotations

import socket

from sglang_kevlar.config.addresses import split_address


def towards(peer: str) -> str | None:
    """The local address of the route to ``peer`` (a valid HOST:PORT); None if there is no route. Sends no packet."""
    host, port = split_address(peer)
    try:
        family, kind, proto, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, proto) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError:
        return None
