"""Holds tool calls or a structured output back until the response is complete.

The client then has all of that part or none, so a resume never has to continue or repeat it (``--hold-tool-calls``,
``--hold-structured-output``).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget

#: about 12,000 tokens
MAX_HELD_BYTES = 4 << 20
#: Events that only close a block or an item. They are held with the next one, which says why it has ended.
_CLOSING_EVENTS = re.compile(rb"(?:event: (?:content_block_stop|response\.[\w.]+\.done)\n.*\n\n)*\Z")


class EventHold:
    """Holds one event and all later ones. Beyond `MAX_HELD_BYTES` or the budget, they are streamed after all."""

    def __init__(self, budget: TranscriptBudget, starts: Sequence[bytes], is_last: Callable[[bytes], object]) -> None:
        """``starts``: patterns of the first event to hold. ``is_last``: whether some events end the stream."""
        self._budget, self._is_last = budget, is_last
        self._start = re.compile(b"|".join(starts))
        #: counted in the budget
        self._held = bytearray()
        self._has_overflowed = False

    def release(self, events: bytes) -> bytes:
        """Take whole events. Returns the events that the client gets now."""
        if self._has_overflowed:
            return events
        released = b""
        if not self._held:
            if (found := self._start.search(events)) is None:
                return events
            before = events[: events.rfind(b"\n\n", 0, found.start()) + 1]
            closing = _CLOSING_EVENTS.search(before + b"\n" if before else b"")
            assert closing is not None
            released, events = events[: closing.start()], events[closing.start() :]
        self._held += events
        budget = self._budget
        budget.used_bytes += len(events)
        self._has_overflowed = len(self._held) > MAX_HELD_BYTES or budget.used_bytes > budget.total_bytes
        if self._has_overflowed or self._is_last(events):
            released += self._held
            self.discard()
        return released

    def discard(self) -> None:
        self._budget.used_bytes -= len(self._held)
        self._held.clear()
