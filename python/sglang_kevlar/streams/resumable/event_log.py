"""The events of one response, stored for clients that each read at their own pace."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

#: Longer events are stored as a delta against an earlier event, see `_base_index`.
_DELTA_THRESHOLD_BYTES = 1024
#: Memory per event besides its content: a list entry, a bytes object and a position.
EVENT_OVERHEAD_BYTES = 160
#: After a difference, two events count as realigned where this many bytes match. The search covers `_SEARCH_BYTES`,
#: plus the number of bytes by which the new event is longer.
_ANCHOR_BYTES = 12
_SEARCH_BYTES = 8192
_SKIPS = (0, 4, 8, 16, 32, 64, 128)
#: One delta instruction: offset and length of a span to copy from the old event, and length of the literal after it.
_DELTA_HEADER = struct.Struct("<III")


class Delta(bytes):
    """A long event, stored as a delta against an earlier event.

    SGLang's native streams repeat all text, token ids and logprobs in each event. Stored in full, such a stream would
    need memory quadratic in its length.
    """

    __slots__ = ()


def encode(old: bytes, new: bytes) -> Delta | None:
    """The delta from ``old`` to ``new``, or None if it would not be much shorter than ``new``."""
    parts = bytearray()
    at_old = at_new = 0
    while at_new < len(new):
        common = _common_length(old, at_old, new, at_new)
        next_old, next_new = _realign(old, at_old + common, new, at_new + common)
        parts += _DELTA_HEADER.pack(at_old, common, next_new - at_new - common)
        parts += new[at_new + common : next_new]
        if 2 * len(parts) > len(new):
            return None
        at_old, at_new = next_old, next_new
    return Delta(parts)


def decode(old: bytes, delta: Delta) -> bytes:
    pieces = []
    at = 0
    while at < len(delta):
        start, common, added = _DELTA_HEADER.unpack_from(delta, at)
        at += _DELTA_HEADER.size
        pieces.append(old[start : start + common])
        pieces.append(delta[at : at + added])
        at += added
    return b"".join(pieces)


def _common_length(old: bytes, at_old: int, new: bytes, at_new: int) -> int:
    """The length of the common prefix at these offsets."""
    low, high = 0, min(len(old) - at_old, len(new) - at_new)
    while low < high:
        middle = (low + high + 1) // 2
        if old[at_old + low : at_old + middle] == new[at_new + low : at_new + middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _realign(old: bytes, at_old: int, new: bytes, at_new: int) -> tuple[int, int]:
    """The offsets at which the events realign after a difference, or their ends if they never do."""
    reach = _SEARCH_BYTES + max(0, len(new) - len(old))
    for skip in _SKIPS:
        anchor = old[at_old + skip : at_old + skip + _ANCHOR_BYTES]
        if len(anchor) < _ANCHOR_BYTES:
            break
        found = new.find(anchor, at_new, at_new + reach)
        if found >= 0:
            return at_old + skip, found
    return len(old), len(new)


class Position(NamedTuple):
    """An event's position: the tokens that the endpoint had received, and the events that it had sent since then."""

    tokens: int
    number: int


class DiscardedError(Exception):
    """The events at this index are no longer stored."""


def _base_index(index: int) -> int:
    """The index of the event against which the event at ``index`` is delta-encoded.

    This is ``index`` with its lowest set bit cleared. So decoding an event takes at most as many steps as its index has
    bits, and with cumulative events the deltas together grow only slightly faster than the response.
    """
    return index & (index - 1)


class EventLog:
    """Events are indexed from 0, and their positions only increase. Events before ``start`` have been discarded."""

    __slots__ = ("_bases", "_events", "_positions", "complete", "size", "start")

    def __init__(self) -> None:
        self._events: list[bytes] = []
        #: The last event and the delta bases of it and of future events, in full and with their indices. Long events
        #: only.
        self._bases: list[tuple[int, bytes]] = []
        self._positions: list[Position] = []
        #: Index of the oldest stored event.
        self.start = 0
        #: The log's memory use in bytes.
        self.size = 0
        #: Whether the response has ended, so that no more events follow.
        self.complete = False

    @property
    def end(self) -> int:
        """The index after the last event."""
        return self.start + len(self._events)

    @property
    def last(self) -> Position | None:
        return self._positions[-1] if self._positions else None

    def append(self, event: bytes, position: Position) -> int:
        """Add an event. Returns by how many bytes the log grew, which may be negative."""
        index, stored = self.end, event
        grown = EVENT_OVERHEAD_BYTES
        while self._bases and self._bases[-1][0] > _base_index(index):
            grown -= len(self._bases.pop()[1])
        if len(event) > _DELTA_THRESHOLD_BYTES:
            if self._bases and self._bases[-1][0] == _base_index(index):
                stored = encode(self._bases[-1][1], event) or event
            self._bases.append((index, event))
            grown += len(event)
        self._events.append(stored)
        self._positions.append(position)
        grown += len(stored)
        self.size += grown
        return grown

    def read(self, index: int, max_bytes: int) -> tuple[bytes, int]:
        """Concatenate events from ``index`` on, up to ``max_bytes`` but at least one. Returns them and the next index.

        The bytes are empty if that event does not exist yet. Raises DiscardedError.
        """
        if index < self.start:
            raise DiscardedError
        events: list[bytes] = []
        size = 0
        for event in self._decoded_from(index):
            if events and size + len(event) > max_bytes:
                break
            events.append(event)
            size += len(event)
        return b"".join(events), index + len(events)

    def _decoded_from(self, first: int) -> Iterator[bytes]:
        """The events from index ``first`` on."""
        known = [each for each in self._bases if each[0] <= first]
        for index in range(first, self.end):
            yield self._event(index, known)

    def _event(self, index: int, known: list[tuple[int, bytes]]) -> bytes:
        """Decode the event at ``index``. ``known`` caches earlier decoded events with their indices, and is updated."""
        before = _base_index(index)
        while known and known[-1][0] > before:
            last, event = known.pop()
            if last == index:
                break
        else:
            event = self._events[index - self.start]
            if isinstance(event, Delta):
                if not known or known[-1][0] != before:
                    self._event(before, known)
                event = decode(known[-1][1], event)
        known.append((index, event))
        return event

    def from_position(self, position: Position) -> int:
        """The index of the first event at or after this position."""
        return self.start + bisect_left(self._positions, position)

    def behind(self, position: Position) -> int | None:
        """The index after the event at exactly this position, or None if there is no such event."""
        index = bisect_left(self._positions, position)
        if index == len(self._positions) or self._positions[index] != position:
            return None
        return self.start + index + 1

    def discard(self, index: int) -> int:
        """Drop the events before ``index``. Returns by how many bytes the log shrank, which may be negative."""
        count = index - self.start
        if count <= 0:
            return 0
        before = self.size
        # No remaining event may be a delta against a discarded one.
        for later in [
            later for later in _following(index, self.end) if isinstance(self._events[later - self.start], Delta)
        ]:
            whole = self._event(later, [])
            self.size += len(whole) - len(self._events[later - self.start])
            self._events[later - self.start] = whole
        discarded = [event for number, event in self._bases if number < index]
        self._bases = self._bases[len(discarded) :]
        self.size -= sum(map(len, discarded)) + sum(len(event) + EVENT_OVERHEAD_BYTES for event in self._events[:count])
        del self._events[:count], self._positions[:count]
        self.start = index
        return before - self.size


def _following(index: int, end: int) -> Iterator[int]:
    """The indices from ``index`` to ``end`` whose events may be deltas against events before ``index``."""
    while index < end:
        yield index
        index += index & -index or end
