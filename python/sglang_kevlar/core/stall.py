"""When a group has stalled: it has shown no progress for so long that its requests should go elsewhere.

A stall is no verdict. The group may be compiling a kernel, so nothing is killed, and `core.stall_relief` bounds what a
wrong guess costs. Our own groups are judged by their heartbeats (`core.failure_detection`), and external workers by
their output (`router.workers.stall_watch`). Nothing here reads a clock.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from sglang_kevlar.core.evidence import Site

#: Work has stalled after this multiple of its expected time, and no sooner than after `MIN_STALL_S`.
STALL_FACTOR = 5.0
MIN_STALL_S = 3.0
#: Work without an estimate has stalled after these seconds. So has long work that is late by `OVERDUE_FACTOR`.
LONG_STALL_S = 10.0
OVERDUE_FACTOR = 2.0
#: A group is remembered to have been quiet for this long. Groups that pause together are not seen to resume together.
QUIET_MEMORY_S = 1.5
#: An external worker that was late, and has recovered by itself, gets this multiple of its delay for so long.
SLOWNESS_FACTOR = 2.0
SLOWNESS_MEMORY_S = 60.0


def stall_limit_s(expected_s: float) -> float:
    """``expected_s``: how long the work should take; 0 if that is unknown."""
    if not expected_s:
        return LONG_STALL_S
    return min(max(MIN_STALL_S, STALL_FACTOR * expected_s), max(LONG_STALL_S, OVERDUE_FACTOR * expected_s))


class Stall(NamedTuple):
    """When a stall began, which says what requests may have caused it. All fields are monotonic times."""

    #: the group's last sign of progress
    since: float
    #: a request that was sent after this has not caused the stall
    certain_since: float
    #: The scheduler may hang on taking in a request that was sent after this, although that request has not started.
    intake_since: float = math.inf
    #: A request without output that was sent before this is past its prefill.
    prefilled_before: float = -math.inf
    #: the process that has stalled first
    site: Site = "rank"


class QuietTime:
    """The longest time without progress, innocent or not, that lasts or has just ended."""

    def __init__(self, memory_s: float = QUIET_MEMORY_S) -> None:
        self._memory_s = memory_s
        self._longest_s = 0.0
        self._seen_at = -math.inf

    def note(self, quiet_s: float, now: float) -> None:
        if quiet_s >= self.recent_s(now):
            self._longest_s = quiet_s
            self._seen_at = now

    def recent_s(self, now: float) -> float:
        return self._longest_s if now - self._seen_at <= self._memory_s else 0.0

    def reported_s(self, now: float) -> int:
        """For another host. It is 0 while the group is healthy, so that it causes no message."""
        return round(recent_s) if (recent_s := self.recent_s(now)) > MIN_STALL_S / 2 else 0
