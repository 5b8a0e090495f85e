"""Copies a stream from the worker's connection to the client's, as it was read.

Nearly every read of a stream is one HTTP chunk with one whole event, and the client's response is chunked too. Such a
read needs no parsing, and is recorded later with others. That makes a token about as cheap as in a proxy written in a
compiled language. Every other read takes the usual path, through the HTTP parser.
"""

from __future__ import annotations

from collections.abc import Callable

from sglang_kevlar.core import clock
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.router.external.worker_channel import WorkerChannel
from sglang_kevlar.router.relay.request import RelayedRequest

#: The end of a JSON event, and of its chunk. Events contain no carriage return, so this occurs nowhere else.
_ALIGNED_END = b"}\n\n\r\n"
#: Copied reads are recorded at this interval or size.
FLUSH_INTERVAL_S, FLUSH_BYTES = 1.0, 16 << 10


class DirectPath:
    """`copy` touches as few objects as it can: with many streams, each one is a miss in the CPU's cache."""

    __slots__ = (
        "_attempt",
        "_bytes",
        "_channel",
        "_copied",
        "_copied_at",
        "_flush_at",
        "_is_aligned",
        "_latency",
        "_record",
        "_request",
        "_response",
    )

    def __init__(
        self,
        request: RelayedRequest,
        attempt: Attempt,
        channel: WorkerChannel,
        latency: RollingLatency,
        record: Callable[[bytes], object],
    ) -> None:
        """``record`` gets the copied events. It must not change what the client gets (`RelayedStream.is_verbatim`)."""
        self._request, self._response, self._attempt, self._channel = request, request.response, attempt, channel
        self._latency, self._record = latency, record
        #: whether the last read has ended with an event and its chunk
        self._is_aligned = False
        #: reads that the client has, and that are not recorded yet, with their size
        self._copied: list[bytes] = []
        self._bytes = 0
        #: monotonic times of the last output, and of the next `flush`
        self._copied_at = self._flush_at = 0.0

    def copy(self, data: bytes) -> bool:
        """Send one read to the client. Returns False if the read has to take the usual path."""
        now, was_aligned = clock.monotonic(), self._is_aligned
        self._is_aligned = data.endswith(_ALIGNED_END)
        if not (
            was_aligned
            and self._is_aligned
            and (self._copied or self._begin_batch(now))
            and (waited := now - self._copied_at) <= STALL_MIN_S  # the usual path reports stalls
            and self._response.write_chunks(data)
        ):
            self.flush()
            return False
        self._copied.append(data)
        self._copied_at = now
        self._bytes += len(data)
        self._channel.tokens += 1
        self._latency.tokens(now, waited, 1, False)
        if now >= self._flush_at or self._bytes >= FLUSH_BYTES:
            self.flush()
        return True

    def _begin_batch(self, now: float) -> bool:
        """Whether the attempt is past its first token, and not fenced.

        A fence cancels the attempt, which calls `flush` before the next attempt reads the transcript. So a read that is
        copied in between is still recorded.
        """
        self._copied_at, self._flush_at = self._request.waits_since or 0.0, now + FLUSH_INTERVAL_S
        entry = self._request.entry
        return entry.attempt is self._attempt and entry.had_token

    def flush(self) -> None:
        """Record what was copied. Call this before the transcript is read."""
        if not (copied := self._copied):
            return
        self._copied, self._bytes = [], 0
        self._record(b"".join(b"".join(copied).split(b"\r\n")[1::2]))  # sizes and contents of chunks alternate
        self._request.events += len(copied)
        self._request.waits_since = self._copied_at
        self._response.note_written(self._copied_at)
