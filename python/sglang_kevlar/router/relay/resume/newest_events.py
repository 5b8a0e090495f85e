"""Records a cumulative stream, in which each event repeats the earlier ones of its choice."""

from __future__ import annotations

from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget, TranscriptLostError


class NewestEvents:
    """The newest event of each choice, uncompressed, within the bounds of a `Transcript`."""

    __slots__ = ("_budget", "_bytes", "_events", "is_lost")

    def __init__(self, budget: TranscriptBudget) -> None:
        self._budget = budget
        self._events: dict[bytes, bytes] = {}
        self._bytes = 0
        self.is_lost = False

    def put(self, index: bytes, event: bytes) -> None:
        if self.is_lost:
            return
        budget, growth = self._budget, len(event) - len(self._events.get(index, b""))
        self._events[index] = event
        self._bytes += growth
        budget.used_bytes += growth
        if self._bytes > budget.stream_bytes or budget.used_bytes > budget.total_bytes:
            self.close()
            self.is_lost = True

    def events(self) -> list[bytes]:
        """Raises TranscriptLostError."""
        if self.is_lost:
            raise TranscriptLostError("its events exceed the memory for one stream, or for all (--relay-memory)")
        return list(self._events.values())

    def close(self) -> None:
        self._budget.used_bytes -= self._bytes
        self._events, self._bytes = {}, 0
