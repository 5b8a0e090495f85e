"""A circuit breaker: it stops for a time what fails repeatedly, and then allows another try."""

from __future__ import annotations

#: What fails is set aside for so many seconds at first, and at most. So what always fails costs few tries a day.
SHORTEST, LONGEST = 300.0, 86400.0


class CircuitBreaker:
    """Counts failures in a row. After ``failures`` of them the breaker is open, which means that the caller should not
    try.

    It first stays open for ``shortest`` seconds, and after each further failure for twice as long, at most ``longest``.
    So what never works is tried ever more rarely, and what works again is tried again within ``longest``.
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

    def worked(self) -> None:
        self.failures, self._length, self.open_until = 0, self._shortest, float("-inf")
