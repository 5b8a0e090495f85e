"""Copies a stream from the worker's connection to the client's, as it was read.

Nearly every read of a stream is one HTTP chunk with one whole event, and the client's response is chunked too. Such a
read needs no parsing, and is recorded later with others. That makes a token about as cheap as in a proxy written in a
compiled language. Every other read takes the usual path, through the HTTP parser.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.router.external.worker_channel import WorkerChannel
from sglang_kevlar.router.relay.request import RelayedRequest

#: The end of a JSON event, and of its chunk. Events contain no carriage return, so this occurs nowhere else.
_ALIGNED_END = b"}\n\n\r\n"
#: Chunks are recorded when this many bytes have been copied.
RECORD_BYTES = 8 << 10


class DirectPath:
    __slots__ = ("_attempt", "_channel", "_copied", "_is_aligned", "_latency", "_record", "_request")

    def __init__(
        self,
        request: RelayedRequest,
        attempt: Attempt,
        channel: WorkerChannel,
        latency: RollingLatency,
        record: Callable[[bytes], object],
    ) -> None:
        """``record`` gets the copied events. It must not change what the client gets (`RelayedStream.is_verbatim`)."""
        self._request, self._attempt, self._channel = request, attempt, channel
        self._latency, self._record = latency, record
        #: whether the last read has ended with an event and its chunk
        self._is_aligned = False
        #: whole chunks that the client has, and that are not recorded yet
        self._copied = bytearray()

    def copy(self, data: bytes) -> bool:
        """Send one read to the client. Returns False if the read has to take the usual path."""
        request, now = self._request, time.monotonic()
        entry, waited = request.entry, now - (request.waits_since or 0.0)
        was_aligned, self._is_aligned = self._is_aligned, data.endswith(_ALIGNED_END)
        if not (
            was_aligned
            and self._is_aligned
            and entry.attempt is self._attempt
            and entry.had_token
            and waited <= STALL_MIN_S  # the usual path reports stalls
            and request.response.write_chunks(data, now)
        ):
            self.flush()
            return False
        self._copied += data
        if len(self._copied) >= RECORD_BYTES:
            self.flush()
        self._latency.tokens(now, waited, 1, False)
        self._channel.tokens += 1
        request.waits_since = now
        request.events += 1
        return True

    def flush(self) -> None:
        """Record what was copied. Call this before the transcript is read."""
        if self._copied:
            self._record(b"".join(self._copied.split(b"\r\n")[1::2]))  # sizes and contents of chunks alternate
            self._copied.clear()
