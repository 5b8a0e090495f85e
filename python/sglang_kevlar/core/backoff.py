"""Exponential backoff between restarts. It reads no clock: the caller says how long the last run was healthy."""

from __future__ import annotations

#: the delay that follows a delay of 0
_AFTER_ZERO_S = 0.5


class Backoff:
    """Delays of ``base * 2**n`` seconds, at most ``cap``. After a healthy period they begin at ``base`` again.

    With a ``base`` of 0 the second one is half a second.
    """

    def __init__(self, base: float, cap: float, healthy_after: float | None = None) -> None:
        """``healthy_after``: a run that was healthy for so many seconds resets the delay (default: ``cap``)."""
        if not 0 <= base <= cap:
            raise ValueError(f"0 <= base <= cap does not hold for base={base}, cap={cap}")
        self._base = base
        self._cap = cap
        self._healthy_after = cap if healthy_after is None else healthy_after
        self._delay = base

    def failed(self, healthy_for: float) -> float:
        """Seconds to wait after a run that was healthy for so many seconds; 0 if it never became ready."""
        if healthy_for >= self._healthy_after:
            self._delay = self._base
        delay = self._delay
        self._delay = min(self._cap, delay * 2 or _AFTER_ZERO_S)
        return delay
