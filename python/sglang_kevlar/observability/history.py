"""GET /kevlar/history: the states of the groups over time, and latencies, for the dashboard's charts."""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias

from sglang_kevlar.core import clock
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.observability.latency import RollingLatency

States: TypeAlias = list[tuple[int, str, int]]

#: How often the states are polled. When a group changes, the frontend also calls `look` at once.
POLL_INTERVAL_S = 0.25
#: for how many seconds changes are kept
WINDOW_S = 900.0
#: How many changes of one group are kept. If a group changes very often, its timeline becomes shorter.
CHANGES = 256
#: state of a group that no longer exists
GONE = "gone"


class Change(NamedTuple):
    at: float
    state: str
    epoch: int


class Timeline:
    """Which state each group was in, and since when. All times are monotonic seconds, which the caller passes in."""

    def __init__(self) -> None:
        self._changes: dict[int, deque[Change]] = {}

    def observe(self, now: float, groups: Iterable[tuple[int, str, int]]) -> None:
        """Note the state of all groups, each as (id, state, epoch). Only changes are stored."""
        seen = set()
        for group, state, epoch in groups:
            seen.add(group)
            changes = self._changes.get(group)
            if changes is None:
                changes = self._changes[group] = deque(maxlen=CHANGES)
            if not changes or (changes[-1].state, changes[-1].epoch) != (state, epoch):
                changes.append(Change(now, state, epoch))
        for group, changes in list(self._changes.items()):
            if group not in seen and changes[-1].state != GONE:
                changes.append(Change(now, GONE, changes[-1].epoch))
            # The last change before the window shows the state at its beginning.
            while len(changes) > 1 and changes[1].at < now - WINDOW_S:
                changes.popleft()
            if changes[-1].state == GONE and changes[-1].at < now - WINDOW_S:
                del self._changes[group]

    def changes(self) -> list[dict[str, Any]]:
        return [
            {"group": group, "changes": [[round(c.at, 3), c.state, c.epoch] for c in changes]}
            for group, changes in sorted(self._changes.items())
        ]


class History:
    def __init__(self, latency: RollingLatency, states: Callable[[], States]) -> None:
        """``states`` returns id, state and epoch of each group, as /kevlar/status has them."""
        self._latency = latency
        self._states = states
        self._timeline = Timeline()
        #: Identifies this process in responses. Its timestamps mean nothing to a process on another host.
        self.instance = uuid.uuid4().hex

    def look(self) -> None:
        self._timeline.observe(clock.monotonic(), self._states())

    async def watch(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(until_next(clock.monotonic(), POLL_INTERVAL_S))

    def json(self, instance: str | None, after: int) -> dict[str, Any]:
        """The response to a dashboard that has all seconds up to ``after`` from the process ``instance``.

        A dashboard that has the seconds of another process gets all of them. None stands for this process.
        """
        now = clock.monotonic()
        return {
            "instance": self.instance,
            "now": round(now, 3),
            "at": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "window_s": WINDOW_S,
            "groups": self._timeline.changes(),
            "rolling": self._latency.rolling(now),
            "seconds": self._latency.seconds(now, after if instance in (None, self.instance) else -1),
        }
