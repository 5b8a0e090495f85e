"""Keeps the next free places for migrated streams, whose clients are in mid-response.

Our own scheduler puts such a stream at the front of its queue. An external worker takes it for a new request. So while
a stream waits there, the frontend sends no unstarted request of equal or lower priority to any full worker, and
`core.rebalance` withdraws those that are in the stream's queue.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.routing import GroupLoad


class Reservations:
    """`core.rebalance` renews them at each poll. In between, the dispatcher adds the streams that it sends."""

    def __init__(self) -> None:
        #: the highest priority among the streams that wait at each external worker
        self._waiting: dict[GroupLifecycle, float] = {}
        #: the highest of those
        self._highest = -math.inf
        #: the highest priority among the streams that are about to move to each group
        self._expected: dict[GroupLifecycle, float] = {}
        #: The groups that served at the last poll. Any other group has just joined, and waiting streams get it first.
        self._examined: set[GroupLifecycle] = set()

    def __bool__(self) -> bool:
        return bool(self._waiting or self._expected)

    def reset(self, serving: Iterable[GroupLoad]) -> None:
        self._waiting, self._expected, self._examined = {}, {}, {load.lifecycle for load in serving}
        self._highest = -math.inf

    def stream_waits(self, worker: GroupLifecycle, priority: float) -> None:
        self._waiting[worker] = max(priority, self._waiting.get(worker, priority))
        self._highest = max(priority, self._highest)

    def expect_stream(self, group: GroupLifecycle, priority: float) -> None:
        self._expected[group] = max(priority, self._expected.get(group, priority))

    def admits(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request may go to this group."""
        # Otherwise the first worker without a waiting stream would get all held requests.
        if priority <= self._highest and (load.is_full or load.lifecycle not in self._examined):
            return False
        return priority > self._expected.get(load.lifecycle, -math.inf) and not self.would_delay(load, priority)

    def would_delay(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request in this group's queue may take a place that is due to a stream."""
        return priority <= self._waiting.get(load.lifecycle, -math.inf) and (load.is_full or load.lifecycle.is_kv_full)
