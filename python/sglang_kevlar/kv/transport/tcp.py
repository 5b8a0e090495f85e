"""The ``tcp`` transport: no shared memory; the bytes are attached to the control messages.

So the bytes are authenticated and encrypted like the messages, and need nothing but TCP. Only the source has a window.
Its size bounds the bytes in flight, which ZMQ cannot do because it counts messages.
"""

from __future__ import annotations

import numpy as np

from sglang_kevlar.kv.transport.base import Incoming, Outgoing, TransportError


class Tcp:
    name = "tcp"
    authentic = True
    #: Small, because a session times out without acknowledgements, and a slow link must deliver a whole message within
    #: that timeout. More urgent KV waits for at most one window anyway.
    push_bytes = 1 << 20

    def offer(self, name: str, size: int) -> Outgoing:
        return OutgoingWindow(np.empty(size, dtype=np.uint8))

    def take(self, descriptor: str, size: int) -> Incoming:
        return IncomingWindow(np.empty(0, dtype=np.uint8))


class OutgoingWindow(Outgoing):
    def push(self, offset: int, size: int) -> np.ndarray:
        # Zero-copy is safe: ZMQ has sent the bytes by the time they are acknowledged and can be overwritten.
        return self.bytes[offset : offset + size]


class IncomingWindow(Incoming):
    """Needs no memory, because the bytes arrive as the message's payload."""

    def read(self, offset: int, size: int, along: memoryview | None) -> np.ndarray:
        if along is None or len(along) != size:
            raise TransportError(f"expected a payload of {size} bytes, got {0 if along is None else len(along)}")
        return np.frombuffer(along, dtype=np.uint8)
