"""Holds tool calls back until the response is complete (``--hold-tool-calls``).

A worker cannot continue inside or between tool calls, so all calls of a response are released together. The client
then has either all of them or none, and a resume never has to repeat a call.
"""

from __future__ import annotations

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget

#: about 12,000 tokens of arguments
MAX_HELD_BYTES = 4 << 20
#: Inside a JSON string the quotes would be escaped.
_TOOL_CALL = b'"tool_calls":[{'


class ToolCallHold:
    """Holds the first tool call and all later events. Beyond `MAX_HELD_BYTES` or the budget, the calls are streamed."""

    def __init__(self, budget: TranscriptBudget) -> None:
        self._budget = budget
        #: counted in the budget
        self._held = bytearray()
        self._has_overflowed = False

    def release(self, events: bytes) -> bytes:
        """Take whole events. Returns the events that the client gets now."""
        if self._has_overflowed:
            return events
        released = b""
        if not self._held:
            if (call := events.find(_TOOL_CALL)) < 0:
                return events
            start = events.rfind(b"\n", 0, call) + 1
            released, events = events[:start], events[start:]
        self._held += events
        budget = self._budget
        budget.used_bytes += len(events)
        self._has_overflowed = len(self._held) > MAX_HELD_BYTES or budget.used_bytes > budget.total_bytes
        if self._has_overflowed or events.endswith(sse.DONE) or b'data: {"error"' in events:
            released += self._held
            self.discard()
        return released

    def discard(self) -> None:
        self._budget.used_bytes -= len(self._held)
        self._held.clear()
