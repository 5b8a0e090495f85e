"""The response that one endpoint sent, event by event, for clients that each read at their own pace."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

#: Events longer than this are stored as the difference from an earlier one, see `_before`.
_LONG = 1024
#: bytes that a list entry, a bytes object and a position need beside the bytes of the event
EVENT_OVERHEAD = 160
#: Two events are taken to agree again where this many bytes are equal, within the next _REACH bytes and as many as the
#: new one is longer.
_ANCHOR = 12
_REACH = 8192
_SKIPS = (0, 4, 8, 16, 32, 64, 128)
#: start of the common part in the old event, its length, and the length of the new bytes behind it
_PART = struct.Struct("<III")


class Delta(bytes):
    """A long event, stored as its difference from an earlier one.

    SGLang's native streams repeat all text, token ids and log-probabilities in each event. Stored whole, such a stream
    would need memory that grows with the square of its length.
    """

    __slots__ = ()


def encode(old: bytes, new: bytes) -> Delta | None:
    """The difference, or None if it would not be much shorter than the event."""
    parts = bytearray()
    at_old = at_new = 0
    while at_new < len(new):
        common = _common(old, at_old, new, at_new)
        next_old, next_new = _meet(old, at_old + common, new, at_new + common)
        parts += _PART.pack(at_old, common, next_new - at_new - common)
        parts += new[at_new + common : next_new]
        if 2 * len(parts) > len(new):
            return None
        at_old, at_new = next_old, next_new
    return Delta(parts)


def decode(old: bytes, delta: Delta) -> bytes:
    pieces = []
    at = 0
    while at < len(delta):
        start, common, added = _PART.unpack_from(delta, at)
        at += _PART.size
        pieces.append(old[start : start + common])
        pieces.append(delta[at : at + added])
        at += added
    return b"".join(pieces)


def _common(old: bytes, at_old: int, new: bytes, at_new: int) -> int:
    """How many bytes are equal from here on."""
    low, high = 0, min(len(old) - at_old, len(new) - at_new)
    while low < high:
        middle = (low + high + 1) // 2
        if old[at_old + low : at_old + middle] == new[at_new + low : at_new + middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _meet(old: bytes, at_old: int, new: bytes, at_new: int) -> tuple[int, int]:
    """Positions at which both events agree again behind a difference, or their ends if there are none."""
    reach = _REACH + max(0, len(new) - len(old))
    for skip in _SKIPS:
        anchor = old[at_old + skip : at_old + skip + _ANCHOR]
        if len(anchor) < _ANCHOR:
            break
        found = new.find(anchor, at_new, at_new + reach)
        if found >= 0:
            return at_old + skip, found
    return len(old), len(new)


class Position(NamedTuple):
    """The place of an event in its stream: how many tokens the endpoint had seen, and how many events it sent since."""

    tokens: int
    number: int


class DiscardedError(Exception):
    """The events at this index are no longer stored."""


def _before(index: int) -> int:
    """The index of the event from which the one at ``index`` is stored as a difference.

    It is ``index`` without its last binary digit that is set. So there are at most as many events to go through as an
    index has digits, and the differences together grow little faster than the response, whose events repeat all before.
    """
    return index & (index - 1)


class EventLog:
    """Events have indices from 0 on, and positions that only grow. Events before ``start`` are no longer stored."""

    __slots__ = ("_events", "_last", "_positions", "complete", "size", "start")

    def __init__(self) -> None:
        self._events: list[bytes] = []
        #: the last event, and those behind which it and the next ones are stored, with their indices; only long ones
        self._last: list[tuple[int, bytes]] = []
        self._positions: list[Position] = []
        #: index of the oldest event that is still stored
        self.start = 0
        #: bytes of memory that the log uses
        self.size = 0
        #: whether the response has ended, so that no event follows
        self.complete = False

    @property
    def end(self) -> int:
        """Index behind the last event."""
        return self.start + len(self._events)

    @property
    def last(self) -> Position | None:
        return self._positions[-1] if self._positions else None

    def append(self, event: bytes, position: Position) -> int:
        """Add an event. Returns by how many bytes the log grew, which may be negative."""
        index, stored = self.end, event
        grown = EVENT_OVERHEAD
        while self._last and self._last[-1][0] > _before(index):
            grown -= len(self._last.pop()[1])
        if len(event) > _LONG:
            if self._last and self._last[-1][0] == _before(index):
                stored = encode(self._last[-1][1], event) or event
            self._last.append((index, event))
            grown += len(event)
        self._events.append(stored)
        self._positions.append(position)
        grown += len(stored)
        self.size += grown
        return grown

    def read(self, index: int, most: int) -> tuple[bytes, int]:
        """Join events from ``index`` on, about ``most`` bytes of them but at least one. Returns them with the next
        index.

        The bytes are empty when no such event exists yet. Raises DiscardedError.
        """
        if index < self.start:
            raise DiscardedError
        events: list[bytes] = []
        size = 0
        for event in self._whole(index):
            if events and size + len(event) > most:
                break
            events.append(event)
            size += len(event)
        return b"".join(events), index + len(events)

    def _whole(self, first: int) -> Iterator[bytes]:
        """The events from index ``first`` on."""
        known = [each for each in self._last if each[0] <= first]
        for index in range(first, self.end):
            yield self._event(index, known)

    def _event(self, index: int, known: list[tuple[int, bytes]]) -> bytes:
        """The event at ``index``. ``known`` has earlier ones with their indices, and gets this one."""
        before = _before(index)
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
        """Index of the first event at this position or behind it."""
        return self.start + bisect_left(self._positions, position)

    def behind(self, position: Position) -> int | None:
        """Index behind the event at exactly this position; None when there is no such event."""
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
        # What is left must not need what goes.
        for later in [
            later for later in _following(index, self.end) if isinstance(self._events[later - self.start], Delta)
        ]:
            whole = self._event(later, [])
            self.size += len(whole) - len(self._events[later - self.start])
            self._events[later - self.start] = whole
        gone = [event for number, event in self._last if number < index]
        self._last = self._last[len(gone) :]
        self.size -= sum(map(len, gone)) + sum(len(event) + EVENT_OVERHEAD for event in self._events[:count])
        del self._events[:count], self._positions[:count]
        self.start = index
        return before - self.size


def _following(index: int, end: int) -> Iterator[int]:
    """The indices from ``index`` to ``end`` whose events may be stored as differences from ones before ``index``."""
    while index < end:
        yield index
        index += index & -index or end
