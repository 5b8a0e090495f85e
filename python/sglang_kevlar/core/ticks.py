"""Lets things that are due regularly be due at the same moments.

A process that has nothing else to do then wakes up once for all of them. That costs more than what it does each time.
Processes of one host have the same clock, so what they send each other regularly comes at these moments, too.
"""

from __future__ import annotations

#: A timer may fire a little early. The moment that it was for is skipped then, if so small a share of the interval
#: remains.
_EARLY = 0.1


def until_next(now: float, interval: float) -> float:
    """Seconds until the next multiple of ``interval`` on the clock that says ``now``."""
    remains = interval - now % interval
    return remains if remains > _EARLY * interval else remains + interval
