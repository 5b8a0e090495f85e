"""Finds streams that stalled although their group did not crash, and what the group did meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang_kevlar.core.group_lifecycle import GroupLifecycle

#: A stream has stalled when its next token is this many seconds late, and this many times the median ITL.
STALL_MIN_S = 1.0
STALL_ITL_FACTOR = 10
#: Streams of a group that continue within this time are reported together.
STALL_MERGE_WINDOW_S = 1.0


@dataclass
class Stall:
    """Streams of one group that stalled at the same time."""

    lifecycle: GroupLifecycle
    #: when the first stream had its last token, and when the first stream continued
    since: float
    until: float
    rids: list[str] = field(default_factory=list)
    #: whether the group retracted one of the requests for lack of KV memory
    retracted: bool = False

    def meanwhile(self, requests: int) -> str:
        did = self.lifecycle.watch.activity.between(self.since, self.until, requests)
        return f"the KV cache was full; {did}" if self.retracted else did


class StallDetector:
    """Collects stalls. ``usual`` returns the median ITL in seconds at a given time, or infinity if it is unknown."""

    def __init__(self, usual: Callable[[float], float]) -> None:
        self._usual = usual
        self._gap, self._known_at = 0.0, float("-inf")
        self._open: dict[GroupLifecycle, Stall] = {}

    def on_output(
        self, lifecycle: GroupLifecycle, rid: str, since: float, now: float, tokens: int, retracted: bool
    ) -> None:
        """A stream has got ``tokens``, its first ones since a time that is at least `STALL_MIN_S` ago."""
        if now - self._known_at > STALL_MERGE_WINDOW_S:
            self._known_at, self._gap = now, self._usual(now)
        if now - since - tokens * self._gap <= max(STALL_MIN_S, STALL_ITL_FACTOR * self._gap):
            return
        found = self._open.setdefault(lifecycle, Stall(lifecycle, since, now))
        found.since = min(found.since, since)
        found.rids.append(rid)
        found.retracted |= retracted

    def over(self, now: float) -> list[Stall]:
        """The stalls that no stream can join any more. Each is returned once."""
        over = [one for one in self._open.values() if now - one.until > STALL_MERGE_WINDOW_S]
        for one in over:
            del self._open[one.lifecycle]
        return over
