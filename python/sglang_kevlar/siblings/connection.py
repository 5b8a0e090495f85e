"""A link between two siblings: framed messages in the two bodies of one HTTP request, which stay open together.

The link uses the clients' port, which is the one that network policies allow, and that has the server's TLS. A frame
is its length, a MAC and a msgpack message. An empty frame is a heartbeat.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.core.ticks import until_next

T = TypeVar("T")

HEARTBEAT_INTERVAL_S = 1.0
#: A shorter --lease would end a link whose other side sends nothing but heartbeats.
MIN_LEASE_S = 3.0
#: The features of images make the largest messages. A request that exceeds this waits for its own replica.
MAX_MESSAGE_BYTES = 128 << 20
#: until the other side has proven its key and its flags
MAX_HANDSHAKE_BYTES = 1 << 20
#: With so much unsent, a borrower sends no further request, and with the second value the link ends.
CONGESTED_BYTES, MAX_UNSENT_BYTES = 16 << 20, 2 * MAX_MESSAGE_BYTES
_LENGTH_BYTES, _MAC_BYTES = 4, 16
_HEADER_BYTES = _LENGTH_BYTES + _MAC_BYTES

_encoder = msgspec.msgpack.Encoder()


class LinkError(Exception):
    """The link has ended. The text says why, as a clause about the other side."""


class LinkClosedError(LinkError):
    """The other side has closed the connection."""


class Authenticator:
    """The MACs of one direction. Each covers the frame's number, so that none can be dropped or repeated."""

    def __init__(self, key: bytes = b"") -> None:
        self._key = key
        self._frames = 0

    def next_mac(self, payload: bytes | bytearray) -> bytes:
        mac = hashlib.blake2b(self._frames.to_bytes(8), key=self._key, digest_size=_MAC_BYTES)
        mac.update(payload)
        self._frames += 1
        return mac.digest()


class Connection:
    """Implements `protocol.Link`. Its owner sets ``chunks``, writes what `outgoing` yields, and calls `receive`."""

    #: the other side's body
    chunks: AsyncIterator[bytes]

    def __init__(self, lease_s: float) -> None:
        self.sent = Authenticator()
        self.received = Authenticator()
        self.is_closed = False
        #: whether the handshake is complete. Until then there are no heartbeats, and messages are small.
        self.is_established = False
        self._max_silent_ticks = math.ceil(max(lease_s, MIN_LEASE_S) / HEARTBEAT_INTERVAL_S)
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._has_unsent = asyncio.Event()
        self._buffer = bytearray()
        #: Ticks are counted instead of seconds, so that a pause of this process ends no link.
        self._silent_ticks = 0
        self._has_sent_since_tick = False
        self._timer: asyncio.TimerHandle | None = None
        self._limit: asyncio.Timeout | None = None
        self._why_closed = "this server has closed the link"

    @property
    def is_congested(self) -> bool:
        return self._unsent_bytes > CONGESTED_BYTES

    def send(self, message: Any) -> None:
        payload = _encoder.encode(message)
        if len(payload) > MAX_MESSAGE_BYTES:
            raise CannotSendError(f"{len(payload)} bytes cannot be sent to a sibling, at most {MAX_MESSAGE_BYTES}")
        self._send_frame(payload)

    def _send_frame(self, payload: bytes) -> None:
        if self.is_closed:
            return
        self._unsent += len(payload).to_bytes(_LENGTH_BYTES), self.sent.next_mac(payload), payload
        self._unsent_bytes += _HEADER_BYTES + len(payload)
        self._has_sent_since_tick = True
        self._has_unsent.set()
        if self._unsent_bytes > MAX_UNSENT_BYTES:
            self._fail("it does not read its input")

    async def outgoing(self) -> AsyncIterator[bytes]:
        """This side's body. It ends after the last message before `close`."""
        while self._unsent or not self.is_closed:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            data = b"".join(self._unsent)
            self._unsent.clear()
            if data:
                yield data
                self._unsent_bytes -= len(data)

    async def receive(self, decoder: msgspec.msgpack.Decoder[T]) -> T:
        """The next message. Raises LinkError."""
        while not (payload := await self._receive_frame()):
            pass
        try:
            return decoder.decode(payload)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise LinkError(f"it has sent an invalid message: {str(error)[:200]!r}") from None

    async def _receive_frame(self) -> bytearray:
        await self._fill(_HEADER_BYTES)
        length = int.from_bytes(self._buffer[:_LENGTH_BYTES])
        if length > (MAX_MESSAGE_BYTES if self.is_established else MAX_HANDSHAKE_BYTES):
            raise LinkError("it has sent a message that is too large, or does not speak the protocol of siblings")
        end = _HEADER_BYTES + length
        await self._fill(end)
        mac, payload = self._buffer[_LENGTH_BYTES:_HEADER_BYTES], self._buffer[_HEADER_BYTES:end]
        del self._buffer[:end]
        if not hmac.compare_digest(mac, self.received.next_mac(payload)):
            raise LinkError("it has another key")
        if self.is_closed:
            raise LinkError(self._why_closed)
        return payload

    async def _fill(self, size: int) -> None:
        while len(self._buffer) < size:
            if (chunk := await anext(self.chunks, None)) is None:
                raise LinkClosedError("it has closed the connection")
            self._buffer += chunk
            if self.is_established:  # a handshake must not last longer than a lease, however it trickles in
                self._silent_ticks = 0

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send heartbeats. Raises LinkError in the block when the other side is silent, or after `close`."""
        try:
            async with asyncio.timeout(0 if self.is_closed else None) as self._limit:
                self._schedule_tick()
                yield
        except TimeoutError:
            raise LinkError(self._why_closed if self.is_closed else "it does not respond") from None
        finally:
            self._limit = None
            self.close()

    def _schedule_tick(self) -> None:
        delay_s = until_next(clock.monotonic(), HEARTBEAT_INTERVAL_S)  # all links wake the process together
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._silent_ticks += 1
        if self._silent_ticks > self._max_silent_ticks:
            self._fail(f"it has been silent for {self._max_silent_ticks * HEARTBEAT_INTERVAL_S:g} s")
            return
        if self.is_established and not self._has_sent_since_tick:
            self._send_frame(b"")
        self._has_sent_since_tick = False
        self._schedule_tick()

    def _fail(self, why: str) -> None:
        self._why_closed = why
        self._unsent.clear()
        self.close()

    def close(self) -> None:
        self.is_closed = True
        self._has_unsent.set()
        if self._timer is not None:
            self._timer.cancel()
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(0)
