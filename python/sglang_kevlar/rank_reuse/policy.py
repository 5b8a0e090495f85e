"""Decides which processes of a worker group outlive its epoch, and which ones replace the others.

An epoch ends for all processes of a group at once. When one rank has crashed, the others may *leave* the epoch: they
stop their schedulers and wait. The next epoch is *re-formed* from them. Each missing rank is replaced by a spare if
there is one, and else by a new process. Two things may fail, and each has a circuit breaker:

* Processes that went through a failure may no longer work. So only an epoch that served is re-formed, a rank that does
  not leave in time is killed, and a re-formed epoch that is not ready in time is followed by one of new processes.
  After two consecutive failures, re-forms are suspended.
* Ranks can outlive an epoch only if their weights are loaded before their scheduler, unlike in SGLang. When a start
  fails that may be due to this, the next start loads weights as SGLang does. If that start succeeds, the following ones
  do the same while the circuit breaker is open.

Neither is disabled for good, because a supervisor runs for months and the cause may have been transient.
`core.circuit_breaker` sets how long a breaker stays open.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Iterable

from sglang_kevlar.core.circuit_breaker import CircuitBreaker

#: the signal that asks a rank to leave its epoch
LEAVE = signal.SIGUSR2
#: With this flag a rank loads its weights within its epoch, as in SGLang, and exits with that epoch.
IN_PLACE = "--in-place"
#: How long a rank has to leave its epoch. It first releases its CUDA graphs and NCCL resources, which has taken a
#: second.
LEAVE_TIMEOUT_S = 10.0
#: the interval at which the request to leave is repeated, because a rank may have been unable to receive it
LEAVE_RETRY_INTERVAL_S = 0.2
#: After a rank's loop has failed, wait this long before concluding that no other rank's crash was the cause.
CRASH_VISIBLE_S = 0.1
#: A re-formed epoch may take this factor times the startup time of the last epoch of new processes.
_STARTUP_TIME_FACTOR = 3.0
#: the lower bound of that timeout
_MIN_REFORM_TIMEOUT_S = 10.0
#: An epoch that has served this long counts as healthy, and the re-form that began it as a success.
HEALTHY_AFTER_S = 5.0


class Reforming:
    def __init__(self, spares: Iterable[str], start_timeout: float) -> None:
        """``spares``: the slots for which a spare is kept. ``start_timeout``: seconds that a start may take."""
        self._wanted = tuple(spares)
        self._start_timeout = start_timeout
        #: counts failed re-forms
        self._breaker = CircuitBreaker()
        #: counts starts that failed because weights were loaded first
        self._loading = CircuitBreaker(failures=1)
        #: whether the group became ready with weights loaded first, and no such start has failed since
        self._proved = False
        #: whether the last start failed, perhaps because weights were loaded first;
        #: then the next start loads them later
        self.suspect = False
        #: how many seconds the last epoch of new processes took to become ready
        self._startup_s: float | None = None
        self._began = 0.0
        #: whether the last epoch that began was re-formed
        self.reformed = False
        #: whether its new ranks load their weights when SGLang does, so that they cannot outlive it
        self.loads_in_place = False

    @property
    def loads_first_again(self) -> bool:
        """Whether the current epoch tries again to load weights first, after that had failed."""
        return not self.loads_in_place and self._loading.failures > 0

    @property
    def suspended_until(self) -> float:
        """Until this time no rank outlives its epoch, and no spare is kept."""
        return self._breaker.open_until

    def survivors(self, served: bool, planned: bool, alive: Collection[str], now: float) -> frozenset[str]:
        """Names of the ranks that are asked to leave an epoch that has ended. The others are killed.

        ``served``: the epoch became ready. ``planned``: an operator wants new processes. ``alive``: names of the ranks
        that are able to leave.
        """
        if self.loads_in_place or self._breaker.is_open(now) or not served or planned:
            return frozenset()
        return frozenset(alive)

    def keeps_spares(self, served: bool, now: float) -> bool:
        """Whether the spares may take part in the next epoch.
        If this one never served, they may have the same fault."""
        return served and not self._breaker.is_open(now)

    def form(self, filled: Collection[str], now: float) -> None:
        """An epoch begins. ``filled``: the slots that a rank of the previous epoch or a spare already fills."""
        self.reformed = bool(filled)
        self.loads_in_place = self.suspect or self._loading.is_open(now)
        self._began = now

    def missing_spares(self, spares: Collection[str]) -> list[str]:
        """The slots for which a spare has to be started while the group serves."""
        return [slot for slot in self._wanted if slot not in spares] if self._proved else []

    def deadline(self) -> float:
        """When the epoch that began last has to be ready."""
        if not self.reformed or self._startup_s is None:
            return self._began + self._start_timeout
        return self._began + min(
            self._start_timeout, max(_MIN_REFORM_TIMEOUT_S, _STARTUP_TIME_FACTOR * self._startup_s)
        )

    def succeeded(self, now: float) -> None:
        """The epoch is ready."""
        if not self.reformed:
            self._startup_s = now - self._began
        if self.suspect:
            self._loading.failed(now)
            self.suspect = False
        elif not self.loads_in_place:
            self._loading.succeeded()
            self._proved = True

    def ended(self, served_for: float | None, by_itself: bool, now: float) -> None:
        """The epoch has ended. ``served_for``: seconds for which it served; None if it never became ready.

        ``by_itself``: neither an operator nor a frontend ended it, and none of its processes was killed.
        """
        if self.reformed:
            if served_for is not None and served_for >= HEALTHY_AFTER_S:
                self._breaker.succeeded()
            elif by_itself:
                self._breaker.failed(now)
        elif served_for is None and by_itself:
            # If loading weights first has worked before, it is suspected only after a second failure. If the start also
            # fails without it, it was not the cause.
            first = not self.loads_in_place
            self.suspect, self._proved = first and not self._proved, self._proved and not first

    def forget(self, now: float) -> bool:
        """Reset both circuit breakers, because an operator may have fixed the cause. Returns whether one was open."""
        was_open = self._breaker.is_open(now) or self._loading.is_open(now)
        self._breaker.succeeded()
        self._loading.succeeded()
        self.suspect = False
        return was_open

    def breaker_notes(self, now: float) -> list[str]:
        """Which circuit breakers are open, for how long, and why, as texts for the log."""
        texts = []
        if self._breaker.is_open(now):
            seconds = self._breaker.open_until - now
            texts.append(f"no re-forms for {seconds:.0f} s, because {_in_a_row(self._breaker)}")
        if self._loading.is_open(now):
            seconds, why = self._loading.open_until - now, _in_a_row(self._loading)
            texts.append(
                f"for {seconds:.0f} s weights are not loaded first, and no rank outlives an epoch, because {why}"
            )
        return texts

    def tried_again(self) -> str:
        """What the current epoch retries after earlier failures, as a text for the log."""
        if self.reformed and self._breaker.failures:
            return f"a re-form is tried again, after {_in_a_row(self._breaker)}"
        if self.loads_first_again:
            return f"weights are loaded first again, after {_in_a_row(self._loading)}"
        return ""


def _in_a_row(breaker: CircuitBreaker) -> str:
    return "1 failed" if breaker.failures == 1 else f"{breaker.failures} in a row failed"
