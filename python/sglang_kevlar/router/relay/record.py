"""Keeps the record that a stream carries (`pod_protocol.carried_record`). It knows no API and no model."""

from __future__ import annotations

import logging
import re
import zlib
from collections.abc import Callable

from sglang_kevlar.pod_protocol.carried_record import (
    COUNTS_LINE_START,
    HELD_BACK_LINE_START,
    LINE_START,
    RECORD_HEADER,
    RESUME_HEADER,
    VERSION,
    VOID_LINE,
    ResumePoint,
)
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget

logger = logging.getLogger(__name__)

#: the header line that asks a worker for a record
ASK_HEADER = b"%b: %b\r\n" % (RECORD_HEADER, VERSION.encode())
#: Records grow only while less than this share of ``--relay-memory`` is used. Transcripts are smaller, and serve with
#: any worker, so the rest is theirs.
BUDGET_SHARE = 0.5

_DROPPED = (
    "%d streams have lost their records, and may not resume exactly: a record may take %d MiB, and all of them half of "
    "--relay-memory (%d MiB). Raise the router's memory limit, or that flag, if it has many long streams."
)
#: a line of the record, or a comment of a proxy, which the worker does not count as an event
_NO_EVENT = re.compile(rb"(?m)^(?:(%b.*\n)|:.*\n\n?)" % LINE_START)
_COUNTS = re.compile(rb"%b(\d{1,10}) (\d{1,10})\n" % re.escape(COUNTS_LINE_START))
_HELD_BACK = re.compile(rb"%b(\d{1,10})\n" % re.escape(HELD_BACK_LINE_START))
_LATER_LINE = re.compile(rb"\n[%b:]" % LINE_START[:1])


def without_lines(data: bytes) -> bytes:
    """Return the events among these whole events and lines."""
    return _NO_EVENT.sub(b"", data)


class CarriedRecord:
    """The lines of one response, over all its attempts. Beyond a bound the stream continues without a record."""

    __slots__ = ("_budget", "_event_bytes", "_event_crc", "_lines", "held_back_s", "is_dropped", "on_counts")

    def __init__(self, budget: TranscriptBudget) -> None:
        self._budget = budget
        #: counted in the budget
        self._lines = bytearray()
        self.is_dropped = False
        #: see `ResumePoint`
        self._event_bytes = self._event_crc = 0
        #: gets the tokens that a worker has recomputed and restored to resume from this record
        self.on_counts: Callable[[int, int], None] | None = None
        #: for how long that worker's parser has held back its first token
        self.held_back_s = 0.0

    @property
    def is_usable(self) -> bool:
        return bool(self._lines)

    def strip(self, data: bytes) -> bytes:
        """Keep the lines among these whole events, and return the events."""
        if not data.startswith(b":") and _LATER_LINE.search(data) is None:  # nearly always
            if not data.startswith(LINE_START):
                return data
            end = data.find(b"\n") + 1
            self._take_line(data[:end])
            return data[end:]
        for line in filter(None, _NO_EVENT.findall(data)):
            self._take_line(line)
        return without_lines(data)

    def _take_line(self, line: bytes) -> None:
        if line == VOID_LINE:
            self.drop()
        elif not line.startswith(COUNTS_LINE_START):
            self.keep(line)
        elif self.on_counts is not None and (counts := _COUNTS.fullmatch(line)):
            self.on_counts(int(counts[1]), int(counts[2]))
        elif held_back := _HELD_BACK.fullmatch(line):
            self.held_back_s = int(held_back[1]) / 1000

    def keep(self, lines: bytes) -> None:
        """``lines``: none of them has a meaning for the router."""
        if self.is_dropped:
            return
        budget = self._budget
        self._lines += lines
        budget.used_bytes += len(lines)
        if len(self._lines) > budget.stream_bytes or budget.used_bytes > BUDGET_SHARE * budget.total_bytes:
            self.drop()
            budget.dropped_records += 1
            if budget.dropped_records.bit_count() == 1:  # ever more rarely
                logger.warning(_DROPPED, budget.dropped_records, budget.stream_bytes >> 20, budget.total_bytes >> 20)

    def count(self, events: bytes) -> None:
        """These events, as the worker wrote them, need not be sent again."""
        self._event_bytes += len(events)
        self._event_crc = zlib.crc32(events, self._event_crc)

    @property
    def point(self) -> ResumePoint:
        return ResumePoint(len(self._lines), self._event_bytes, self._event_crc)

    def resume_request(self) -> tuple[bytes, bytearray]:
        """The header lines, and what goes in front of the body. That is no copy, which no budget would count."""
        return b"%b%b: %b\r\n" % (ASK_HEADER, RESUME_HEADER, self.point.encode()), self._lines

    def drop(self) -> None:
        """Free the lines, and keep no later ones."""
        self._budget.used_bytes -= len(self._lines)
        self._lines.clear()
        self.is_dropped = True
        self.on_counts = None
