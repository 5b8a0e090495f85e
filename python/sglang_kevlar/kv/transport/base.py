"""The interface of a transport, which moves bytes between processes through a window.

A window is memory that the source writes and the target reads. Control messages travel separately, and some transports
attach the bytes to them. The source's `Outgoing` and the target's `Incoming` exchange descriptors. Neither side trusts
the window: the target verifies the bytes with checksums. A push may land late, even after both ends were closed; it
then lands in some window of that target, and nowhere else.
"""

from __future__ import annotations

from typing import Protocol

import numpy as np


class TransportError(Exception):
    """A window cannot be created or used, or bytes did not arrive; the message says why."""


class Outgoing:
    """The source's end. Not thread-safe."""

    #: passed to the target's `Transport.take`
    descriptor = ""

    def __init__(self, memory: np.ndarray) -> None:
        #: uint8 (size,): the data to send
        self.bytes = memory

    def accepted(self, descriptor: str) -> None:
        """Called when the target has opened the window and described its end. Raises TransportError."""

    def push(self, offset: int, size: int) -> np.ndarray | None:
        """Make ``bytes[offset : offset + size]`` available to the target.

        Returns the payload to attach to the control message without a copy, or None if the target can now read the
        bytes at the same offset. May block for seconds. Raises TransportError; the target's window is then undefined.
        """
        return None

    def close(self) -> None:
        """The memory is freed when its last view is dropped."""
        del self.bytes


class Incoming:
    """The target's end. Not thread-safe."""

    def __init__(self, memory: np.ndarray, descriptor: str = "") -> None:
        """The source writes to ``memory``. ``descriptor`` is passed to the source's `Outgoing.accepted`."""
        self.bytes = memory
        self.descriptor = descriptor

    def read(self, offset: int, size: int, along: memoryview | None) -> np.ndarray:
        """The pushed bytes as uint8 (size,). The source may still modify them at any time.

        ``along`` is the control message's payload. Raises TransportError if the payload does not suit the transport.
        """
        if along is not None:
            raise TransportError("the message has a payload, but this transport uses the window")
        return self.bytes[offset : offset + size]

    def close(self) -> None:
        del self.bytes


class Transport(Protocol):
    """One instance per process. Each method is called by one thread only."""

    #: as in --shadow-transport
    name: str
    #: Whether only the source can have written the received bytes. Otherwise blocks need digests.
    authentic: bool
    #: maximum size of one push, unless a single block is larger
    push_bytes: int

    def offer(self, name: str, size: int) -> Outgoing:
        """Create the source's end. ``name`` is a fresh `config.plan.window_name`. Raises TransportError."""

    def take(self, descriptor: str, size: int) -> Incoming:
        """Open the target's end. ``descriptor`` and ``size`` come unchecked from the source. Raises TransportError."""
