"""Orders of a supervisor to the processes of its group, by which they join an epoch.

A process is started without an epoch. It first imports SGLang, and loads its weights if it is a rank. Then it waits for
an order, which is a line of JSON in a pipe.
"""

from __future__ import annotations

import os
from typing import NamedTuple

import msgspec


class Rendezvous(NamedTuple):
    """Where the ranks of an epoch set up their process group."""

    port: int
    #: None for a group that is on this host alone
    host: str | None = None


class Order(msgspec.Struct, frozen=True):
    """Join this epoch. The ranks meet at port ``dist_port`` of ``dist_host``, or of this host if that is None."""

    epoch: int
    dist_port: int
    dist_host: str | None = None
    #: whether to begin without the KV that an earlier rank has left
    afresh: bool = False
    #: Whether another epoch serves. A rank then waits, before it would use what that one uses, for a second order.
    ahead: bool = False


class OrderReader:
    """The member's end."""

    def __init__(self, fd: int) -> None:
        os.set_inheritable(fd, False)
        self._file = os.fdopen(fd, "rb")

    def next(self) -> Order | None:
        """Wait for the next order, without a limit. Returns None when the supervisor has gone."""
        line = self._file.readline()
        return msgspec.json.decode(line, type=Order) if line else None


class OrderWriter:
    """The supervisor's end. An order is far smaller than what a pipe takes at once, so writing does not wait."""

    def __init__(self) -> None:
        self.reader, self._writer = os.pipe()

    def close_reader(self) -> None:
        """To be called when the process has got its end of the pipe."""
        os.close(self.reader)

    def let_go(self) -> None:
        """Let a forked process go on. It waits for one byte before anything else (`runtime.supervisor.forkserver`)."""
        os.write(self._writer, b"1")

    def send(self, order: Order) -> None:
        """Send an order. Nothing happens if the process is dead."""
        try:
            os.write(self._writer, msgspec.json.encode(order) + b"\n")
        except BrokenPipeError:
            pass

    def close(self) -> None:
        os.close(self._writer)
