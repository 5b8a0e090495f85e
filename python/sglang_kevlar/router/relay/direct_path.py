"""Copies a stream from the worker's connection to the client's, as it was read.

Nearly every read of a stream is one HTTP chunk with one whole event, and the client's response is chunked too. Such a
read needs no parsing, and is recorded later with others. That makes a token about as cheap as in a proxy written in a
compiled language. Every other read takes the usual path, through the HTTP parser.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from sglang_kevlar.core import clock
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.pod_protocol.carried_record import COUNTS_LINE_START, LINE_START
from sglang_kevlar.router.relay.request import RelayedRequest
from sglang_kevlar.router.relay.worker_events import FaultGate
from sglang_kevlar.router.workers.http import EVENT_AND_CHUNK_END
from sglang_kevlar.router.workers.worker_channel import WorkerChannel

#: How nearly all events of chats and completions end. No such event comes after a fault.
_CHOICE_ENDS = tuple(
    b'"finish_reason":null,"matched_stop":null}]%b%b' % (usage, EVENT_AND_CHUNK_END)
    for usage in (b"", b',"usage":null')
)
#: By route and by the length of a read: how the read begins if it is one chunk with a text delta.
_DELTA_STARTS = {
    path: {len(b"%x" % size) + size + 4: b"%x\r\nevent: %b\n" % (size, name) for size in range(64, 512)}
    for path, name in (("/v1/messages", b"content_block_delta"), ("/v1/responses", b"response.output_text.delta"))
}
#: How nearly all lines of a record begin. None of these has a meaning for the router.
_USUAL_LINE_START = LINE_START + b"["
#: Matches an HTTP chunk with one event, and at most one line of a record, which has no meaning for the router.
_match_carrying_chunk = re.compile(
    rb"[0-9a-f]+\r\n((?!%b)%b.+\n|)((?:event: .+\n)?data: .+\n\n\r\n)" % (re.escape(COUNTS_LINE_START), LINE_START)
).match
#: Copied reads are recorded after each full second, and sooner if they have about this size.
FLUSH_BYTES = 16 << 10


class DirectPath:
    """`copy` touches as few objects as it can: with many streams, each one is a miss in the CPU's cache."""

    __slots__ = (
        "_attempt",
        "_batch_end",
        "_channel",
        "_copied",
        "_copied_at",
        "_delta_starts",
        "_forward",
        "_gate",
        "_is_aligned",
        "_latency",
        "_lines",
        "_marks",
        "_request",
        "_response",
        "_usual_ends",
        "_waits",
    )

    def __init__(
        self,
        request: RelayedRequest,
        attempt: Attempt,
        channel: WorkerChannel,
        latency: RollingLatency,
        forward: Callable[[bytes], object],
        gate: FaultGate,
    ) -> None:
        """``forward`` records the copied events. It must not change them (`RelayedStream.is_verbatim`)."""
        self._request, self._response, self._attempt, self._channel = request, request.response, attempt, channel
        self._latency, self._forward, self._gate = latency, forward, gate
        #: those of the response, which the usual path writes into it; one may be added at any time
        self._marks = request.entry.marks
        assert request.stream is not None
        #: By these a read is known to report no fault, which is cheaper than a search for the gate's marks.
        self._delta_starts = _DELTA_STARTS.get(request.stream.path)
        has_any_end = self._delta_starts or request.stream.sends_faults_with_done
        self._usual_ends = EVENT_AND_CHUNK_END if has_any_end else _CHOICE_ENDS
        #: whether the last read has ended with an event and its chunk
        self._is_aligned = False
        #: reads that the client has, and that are not recorded yet
        self._copied: list[bytes] = []
        #: the lines of the stream's record that came with those
        self._lines: list[bytes] = []
        #: monotonic time of the last output
        self._copied_at = 0.0
        #: `RollingLatency.waits` of the current second, and when that second ends
        self._waits: list[float] = []
        self._batch_end = 0.0

    def copy(self, data: bytes) -> bool:
        """Send one read to the client. Returns False if the read has to take the usual path."""
        now, was_aligned = clock.monotonic(), self._is_aligned
        self._is_aligned = is_output = data.endswith(self._usual_ends)
        if not is_output or ((starts := self._delta_starts) and not data.startswith(starts.get(len(data), b"\0"))):
            self._is_aligned = is_output = data.endswith(EVENT_AND_CHUNK_END)
            for mark in self._gate.marks:
                if data.find(mark) >= 0:
                    is_output = False
        if now >= self._batch_end:
            self.flush()
        if not (
            was_aligned
            and is_output
            and not self._marks
            and (self._copied or self._begin_batch(now))
            and (waited := now - self._copied_at) <= STALL_MIN_S  # the usual path reports stalls
            and self._response.write_chunks(data)
        ):
            self.flush()
            return False
        self._channel.tokens += 1  # for each read, because the last one tells which request may have caused a stall
        self._copied.append(data)
        self._copied_at = now
        self._waits.append(waited)
        if len(self._copied) * len(data) >= FLUSH_BYTES:
            self.flush()
        return True

    def copy_without_record(self, data: bytes) -> bool:
        """`copy` for a stream that carries a record."""
        line, _, event = data.partition(b"\n")[2].partition(b"\n")
        if line[:3] == _USUAL_LINE_START and event.find(b"\n") == len(event) - 4:  # one event of one line follows
            lines, chunks = line + b"\n", b"%x\r\n%b" % (len(event) - 2, event)
        else:
            lines, chunks = _split_chunks(data)
        if not chunks:
            self._is_aligned = data.endswith(EVENT_AND_CHUNK_END)
            self.flush()
            return False
        if not self.copy(chunks):
            return False
        self._lines.append(lines)
        return True

    def _begin_batch(self, now: float) -> bool:
        """Whether the attempt is past its first token, not fenced, and has no events held back.

        A fence cancels the attempt, which calls `flush` before the next attempt reads the transcript. So a read that is
        copied in between is still recorded.
        """
        self._copied_at = self._request.waits_since
        self._waits, self._batch_end = self._latency.waits(now)
        entry = self._request.entry
        return entry.attempt is self._attempt and entry.had_token and not self._gate.is_holding

    def count_unrecorded(self) -> int:
        return len(self._copied)

    def flush(self) -> None:
        """Record what was copied. Call this before the transcript is read."""
        record = self._request.record
        if self._lines and record is not None:
            record.keep(b"".join(self._lines))
            self._lines = []
        if not (copied := self._copied):
            return
        self._copied = []
        chunks = b"".join(copied)
        parts = chunks.split(b"\r\n")  # sizes and contents alternate, unless a proxy has added lines that end in CRLF
        events = b"".join(parts[1::2] if len(parts) == 2 * len(copied) + 1 else _contents(chunks))
        self._forward(events)
        if record is not None:
            record.count(events)
        self._request.events += len(copied)
        self._request.waits_since = self._copied_at
        self._response.note_written(self._copied_at)


def _split_chunks(data: bytes) -> tuple[bytes, bytes]:
    """The lines of a record in a read, and its chunks without them. Both are empty unless all chunks are usual."""
    lines, chunks, at = [], [], 0
    while at < len(data):
        if (found := _match_carrying_chunk(data, at)) is None:
            return b"", b""
        lines.append(found[1])
        chunks.append(b"%x\r\n%b" % (len(found[2]) - 2, found[2]))
        at = found.end()
    return b"".join(lines), b"".join(chunks)


def _contents(chunks: bytes) -> Iterator[bytes]:
    """The contents of whole HTTP chunks."""
    at = 0
    while at < len(chunks):
        start = chunks.index(b"\r\n", at) + 2
        end = start + int(chunks[at : start - 2].partition(b";")[0], 16)
        yield chunks[start:end]
        at = end + 2
