"""Finds the whole events in a stream whose chunks may end anywhere. Their bytes stay as they are.

Libraries for server-sent events (SSE) return parsed fields, but a relay or a record needs what was sent.
"""

from __future__ import annotations

#: ends a server-sent event; in a stream of JSON lines, a single newline does
EVENT_END = b"\n\n"
MAX_EVENT_BYTES = 64 << 20


class EventTooLongError(RuntimeError):
    """A stream has sent `MAX_EVENT_BYTES` without the end of an event."""


def whole_events(partial: bytearray, chunk: bytes, end: bytes = EVENT_END) -> bytes:
    """The events that ``chunk`` completes, in one piece. ``partial`` keeps the rest, and the caller bounds it."""
    if not partial and chunk.endswith(end):
        return chunk
    searched = max(0, len(partial) - len(end))
    partial += chunk
    if (last := partial.rfind(end, searched)) < 0:
        return b""
    size = last + len(end)
    events = bytes(partial[:size])
    del partial[:size]
    return events


class EventSplitter:
    """`whole_events` for one stream, event by event and with a bound."""

    def __init__(self, end: bytes = EVENT_END) -> None:
        self._end = end
        self._partial = bytearray()

    def feed(self, chunk: bytes) -> list[bytes]:
        """The events that ``chunk`` completes, each with its end. Raises EventTooLongError."""
        if not self._partial and 0 <= chunk.find(self._end) == len(chunk) - len(self._end):
            return [chunk]  # SGLang writes one event per chunk
        *events, odd_newline = whole_events(self._partial, chunk, self._end).split(self._end)
        self._partial[:0] = odd_newline
        if len(self._partial) > MAX_EVENT_BYTES:
            raise EventTooLongError(f"an event is longer than {MAX_EVENT_BYTES >> 20} MiB")
        return [event + self._end for event in events]

    def rest(self) -> bytes:
        """Take the bytes after the last whole event."""
        rest = bytes(self._partial)
        self._partial.clear()
        return rest
