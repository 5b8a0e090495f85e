"""The orders with which a supervisor makes the processes of its group join an epoch.

A process starts without an epoch. It first imports SGLang, and loads its weights if it is a rank. Then it waits for an
order, which is a line of JSON in a pipe.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import NamedTuple

import msgspec


class Rendezvous(NamedTuple):
    """Where the ranks of an epoch set up their process group."""

    port: int
    #: None for a group that is on this host alone
    host: str | None = None
    #: what the group's first node has decided for the start (`SupervisorPlugin.choose_start`); None if it is this host
    notes: Mapping[str, int] | None = None


class Order(msgspec.Struct, frozen=True):
    """Join this epoch. The rendezvous is at ``dist_port`` of ``dist_host``, or of this host if that is None."""

    epoch: int
    dist_port: int
    dist_host: str | None = None
    #: whether to discard the KV cache that an earlier rank left
    afresh: bool = False
    #: Whether the epoch is a warm standby. A rank then waits for a second order before it touches shared memory.
    ahead: bool = False
    #: for how long the ranks are worn once the epoch is ready (`core.recovery.Probation`)
    worn_s: float = 0.0


class OrderReader:
    """The member's end."""

    def __init__(self, fd: int) -> None:
        os.set_inheritable(fd, False)
        self._file = os.fdopen(fd, "rb")

    def next(self) -> Order | None:
        """Block until the next order. Returns None if the supervisor has exited."""
        line = self._file.readline()
        return msgspec.json.decode(line, type=Order) if line else None


class OrderWriter:
    """The supervisor's end. An order is far smaller than the pipe's buffer, so a write never blocks."""

    def __init__(self) -> None:
        self.reader, self._writer = os.pipe()

    def close_reader(self) -> None:
        """Call this when the member has inherited its end of the pipe."""
        os.close(self.reader)

    def release(self) -> None:
        """Release a forked process, which waits for one byte before it does anything
        (`runtime.supervisor.forkserver`)."""
        os.write(self._writer, b"1")

    def send(self, order: Order) -> None:
        """Send an order. Nothing happens if the process is dead."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._writer, msgspec.json.encode(order) + b"\n")

    def close(self) -> None:
        os.close(self._writer)
