"""Finds a free rendezvous port for the ranks of a group."""

from __future__ import annotations

import random
import socket
from collections.abc import Collection

#: Most ports below this belong to services.
_MIN_PORT = 10_000
_ATTEMPTS = 100


def free_port(group: int, groups: int, taken: Collection[int] = ()) -> int:
    """A port that is free, and will most likely still be free when the ranks bind it some seconds later.

    It is outside the kernel's ephemeral range, and no other group of this server could choose it. ``taken``: ports that
    another process will bind later.
    """
    candidates = range(_MIN_PORT, _first_ephemeral())
    if len(candidates) < 1000:  # nearly all ports of this host are for outgoing connections
        candidates = range(_MIN_PORT, 65_536)
    ours = candidates[group % groups :: groups]
    for _ in range(_ATTEMPTS):
        port = random.choice(ours)
        if port not in taken and _is_free(port):
            return port
    raise OSError(f"none of {_ATTEMPTS} ports between {candidates[0]} and {candidates[-1]} is free")


def _first_ephemeral() -> int:
    try:
        with open("/proc/sys/net/ipv4/ip_local_port_range", encoding="utf-8") as file:
            return int(file.read().split()[0])
    except (OSError, ValueError, IndexError):
        return 32_768  # Linux's default


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("", port))
        except OSError:
            return False
        return True
