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
from typing import NamedTuple

#: the lowest descriptor that a client's connection has had; the process itself uses those below
_first_of_clients: int | None = None


class Budget(NamedTuple):
    #: the process's limit of open files
    limit: int
    #: how many the process uses without clients
    base: int

    @property
    def reserve(self) -> int:
        """The size of one reserve: a 32nd, or up to a twelfth if that would be fewer than 32 descriptors."""
        free = self.limit - self.base
        return max(free // 32, min(free // 12, 32), 1)

    @property
    def for_clients(self) -> int:
        return self.limit - self.base - 3 * self.reserve

    @property
    def ceiling(self) -> int:
        """No client's request gets a descriptor with this number or a higher one."""
        return self.limit - 2 * self.reserve


def budget() -> Budget:
    """The limit is read each time, because an operator may raise it with ``prlimit``."""
    return Budget(os.sysconf("SC_OPEN_MAX"), _first_of_clients or 0)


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
