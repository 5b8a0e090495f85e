"""A circuit breaker: it suspends an operation that fails repeatedly, and allows another try later."""

from __future__ import annotations

#: How long a breaker stays open at first, and at most. An operation that always fails is tried only a few times a day.
SHORTEST, LONGEST = 300.0, 86400.0


class CircuitBreaker:
    """Opens after ``failures`` consecutive failures; while it is open, the caller should not try.

    It first stays open for ``shortest`` seconds, with exponential backoff up to ``longest``. So an operation that works
    again is tried again within ``longest``.
    """

    def __init__(self, failures: int = 2, shortest: float = SHORTEST, longest: float = LONGEST) -> None:
        self._allowed = failures
        self._shortest = shortest
        self._longest = longest
        #: how many tries have failed in a row
        self.failures = 0
        self._length = shortest
        self.open_until = float("-inf")

    def is_open(self, now: float) -> bool:
        return now < self.open_until

    def failed(self, now: float) -> None:
        self.failures += 1
        if self.failures >= self._allowed:
            self.open_until = now + self._length
            self._length = min(self._longest, 2 * self._length)

    def succeeded(self) -> None:
        self.failures, self._length, self.open_until = 0, self._shortest, float("-inf")
