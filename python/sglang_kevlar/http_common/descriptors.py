"""Divides a frontend's file descriptors, so that clients cannot take those that the process needs itself.

What is free when the first client connects is split into three equal reserves, and the rest:

* the rest is for admitted clients, with the connections to workers that their requests need;
* one reserve is for surplus connections, which get 503 unless they carry a health check or an admin call;
* two are for the process: polls, probes, and connections to replicas that restart.

The kernel hands out the lowest free number. So a new descriptor's number shows how many are in use at least, whatever
has opened them, and nothing else has to be counted.
"""

from __future__ import annotations

import os
from functools import lru_cache
from typing import NamedTuple

#: the lowest descriptor that a client's connection has had; the process itself uses those below
_first_of_clients: int | None = None


class Budget(NamedTuple):
    #: the process's limit of open files
    limit: int
    #: how many the process uses without clients
    base: int
    #: the size of one reserve
    reserve: int
    for_clients: int
    #: No client's request gets a descriptor with this number or a higher one.
    ceiling: int


def budget() -> Budget:
    """The limit is read each time, because an operator may raise it with ``prlimit``."""
    return divide(os.sysconf("SC_OPEN_MAX"), _first_of_clients or 0)


@lru_cache(maxsize=1)
def divide(limit: int, base: int) -> Budget:
    """A reserve is a 32nd of the free descriptors, or up to a twelfth if that would be fewer than 32."""
    free = limit - base
    reserve = max(free // 32, min(free // 12, 32), 1)
    return Budget(limit, base, reserve, for_clients=free - 3 * reserve, ceiling=limit - 2 * reserve)


def note_client(descriptor: int) -> None:
    global _first_of_clients
    if _first_of_clients is None or descriptor < _first_of_clients:
        _first_of_clients = descriptor


def lowest_free() -> int:
    """The number that the next descriptor gets. Raises OSError if none is left."""
    descriptor = os.open(os.devnull, os.O_RDONLY)
    os.close(descriptor)
    return descriptor


def advice() -> str:
    return f"its limit of open files is {budget().limit}; raise that with ulimit -n"
