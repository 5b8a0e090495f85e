"""Keeps the next free places for migrated streams, whose clients are in mid-response, and for high priorities.

Our own scheduler puts such a stream at the front of its queue. An external worker takes it for a new request. So while
a stream waits there, the frontend queues no unstarted request of equal or lower priority at any full worker, and
`core.rebalance` withdraws those that are in the stream's queue.

A scheduler orders only its own queue by priority. So while a request waits, the frontend holds all unstarted requests
of lower priority, and `core.rebalance` gives them the capacity that the waiting request cannot use.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad

#: how many requests queue at each group while the frontend keeps a backlog, so that no group runs out of work
SHORT_QUEUE_REQUESTS = 8


class Reservations:
    """`core.rebalance` renews them at each poll. In between, the dispatcher adds the streams that it sends."""

    def __init__(self) -> None:
        #: the highest priority among the streams that wait at each external worker
        self._waiting: dict[GroupLifecycle, float] = {}
        #: the highest of those
        self._highest = -math.inf
        #: for each group to which requests are about to move: the highest priority of the unstarted ones that must wait
        self._expected: dict[GroupLifecycle, float] = {}
        #: The groups that served at the last poll. Any other group has just joined, and waiting streams get it first.
        self._examined: set[GroupLifecycle] = set()
        #: the highest priority among all requests that have waited for a while, and could run on several groups
        self._first_priority = -math.inf
        #: how many requests each group may have before those of that priority are held too
        self._quotas: dict[GroupLifecycle, int] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting or self._expected or self.orders_priorities)

    @property
    def orders_priorities(self) -> bool:
        return self._first_priority > -math.inf

    def reset(self, serving: Iterable[GroupLoad]) -> None:
        self._waiting, self._expected, self._examined = {}, {}, {load.lifecycle for load in serving}
        self._highest = -math.inf

    def stream_waits(self, worker: GroupLifecycle, priority: float) -> None:
        self._waiting[worker] = max(priority, self._waiting.get(worker, priority))
        self._highest = max(priority, self._highest)

    def expect(self, group: GroupLifecycle, priority: float) -> None:
        self._expected[group] = max(priority, self._expected.get(group, priority))

    def priority_waits(self, priority: float) -> None:
        self._first_priority, self._quotas = priority, {}

    def limit_queue(self, group: GroupLifecycle, started: int) -> None:
        self._quotas[group] = started + SHORT_QUEUE_REQUESTS

    def is_outranked(self, priority: float) -> bool:
        return priority < self._first_priority

    def may_delay(self, priority: float) -> bool:
        """False if an unstarted request of this priority may stay in any queue."""
        return priority <= self._highest or self.is_outranked(priority)

    def spares_priorities(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request may go to this group, as far as requests of higher priority are concerned."""
        if priority == self._first_priority:
            return load.requests < self._quotas.get(load.lifecycle, math.inf)
        return priority > self._first_priority

    def spares_streams(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request may go to this group, as far as streams are concerned."""
        # Otherwise the first worker without a waiting stream would get all held requests.
        if priority <= self._highest and (load.is_full or load.lifecycle not in self._examined):
            return False
        return not self.is_reserved(load, priority)

    def is_reserved(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request must not go to this group even if the group would start it at once."""
        return priority <= self._expected.get(load.lifecycle, -math.inf) or self.would_delay(load, priority)

    def would_delay(self, load: GroupLoad, priority: float) -> bool:
        """Whether an unstarted request in this group's queue may take a place that is due to a stream."""
        return priority <= self._waiting.get(load.lifecycle, -math.inf) and (load.is_full or load.lifecycle.is_kv_full)
