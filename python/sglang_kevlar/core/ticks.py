"""Aligns periodic work to multiples of its interval.

An idle process then wakes once for all of its timers, and waking costs more than the work itself. The processes of a
host share the clock, so their periodic messages arrive at these moments too.
"""

from __future__ import annotations

#: A timer may fire a little early. Its tick is skipped if less than this share of the interval remains.
_EARLY = 0.1


def until_next(now: float, interval: float) -> float:
    """Seconds until the next multiple of ``interval`` on the clock that says ``now``."""
    remains = interval - now % interval
    return remains if remains > _EARLY * interval else remains + interval
