"""Decides which processes of a worker group outlive its epoch, and which ones take the places of the others.

An epoch ends for all processes of a group at once. When one rank died, the others may *leave* the epoch: they end their
schedulers and wait. The next epoch is *re-formed* of them. Each missing rank is replaced by a spare if there is one,
and else by a new process. Two things may fail in that, and each is set aside for a time when it does:

* Processes that went through a failure may not work any more. So only an epoch that served is re-formed, a rank that
  does not leave in time is killed, and a re-formed epoch that is not ready in time is followed by one of new processes.
  After two failures in a row there are no re-forms for a time.
* Ranks can outlive an epoch only if their weights were loaded before the scheduler that uses them, unlike in SGLang.
  When a start fails that may be due to this, the next start loads weights as SGLang does. If that start succeeds, the
  following ones do the same for a time.

Neither is given up for good, because a supervisor lives for months, and the cause may have been a passing one.
`core.circuit_breaker` says for how long something is set aside.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Iterable

from sglang_kevlar.core.circuit_breaker import CircuitBreaker

#: the signal that asks a rank to leave its epoch
LEAVE = signal.SIGUSR2
#: With this flag a rank loads its weights within its epoch, as in SGLang, and ends with that epoch.
IN_PLACE = "--in-place"
#: Seconds within which a rank has to leave its epoch. It gives up its graphs and what belongs to NCCL first, which has
#: taken a second.
LEAVE_WITHIN = 10.0
#: seconds after which a rank is asked to leave again, because the first request may have come while it could not listen
ASK_AGAIN = 0.2
#: When the loop of a rank failed, so many seconds pass before we decide that no death of another rank was the cause.
DEATH_SHOWS_WITHIN = 0.1
#: A re-formed epoch may take so many times as long to become ready as the last epoch of new processes took.
_PATIENCE = 3.0
#: It may take so many seconds in any case.
_LEAST_PATIENCE = 10.0
#: After so many seconds of service an epoch counts as healthy, and the re-form that began it as a success.
HEALTHY_AFTER = 5.0


class Reforming:
    def __init__(self, spares: Iterable[str], start_timeout: float) -> None:
        """``spares``: the seats for which a spare is kept. ``start_timeout``: seconds that a start may take."""
        self._wanted = tuple(spares)
        self._start_timeout = start_timeout
        #: counts failed re-forms
        self._trust = CircuitBreaker()
        #: counts starts that failed because weights were loaded first
        self._loading = CircuitBreaker(failures=1)
        #: whether the group became ready with weights loaded first, and no such start has failed since
        self._proved = False
        #: whether the last start failed, perhaps because weights were loaded first;
        #: then the next start loads them later
        self.suspect = False
        #: how many seconds the last epoch of new processes took to become ready
        self._took: float | None = None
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
    def rests_until(self) -> float:
        """Until this time no rank outlives its epoch, and no spare is kept."""
        return self._trust.open_until

    def survivors(self, served: bool, planned: bool, alive: Collection[str], now: float) -> frozenset[str]:
        """Names of the ranks that are asked to leave an epoch that has ended. The others are killed.

        ``served``: the epoch became ready. ``planned``: an operator wants new processes. ``alive``: names of the ranks
        that are able to leave.
        """
        if self.loads_in_place or self._trust.is_open(now) or not served or planned:
            return frozenset()
        return frozenset(alive)

    def keeps_spares(self, served: bool, now: float) -> bool:
        """Whether the spares may take part in the next epoch.
        If this one never served, they may have the same fault."""
        return served and not self._trust.is_open(now)

    def form(self, there: Collection[str], now: float) -> None:
        """An epoch begins. ``there``: seats for which a rank of the last epoch, or a spare, is there already."""
        self.reformed = bool(there)
        self.loads_in_place = self.suspect or self._loading.is_open(now)
        self._began = now

    def missing_spares(self, spares: Collection[str]) -> list[str]:
        """Seats for which a spare has to be started while the group serves."""
        return [seat for seat in self._wanted if seat not in spares] if self._proved else []

    def deadline(self) -> float:
        """When the epoch that began last has to be ready."""
        if not self.reformed or self._took is None:
            return self._began + self._start_timeout
        return self._began + min(self._start_timeout, max(_LEAST_PATIENCE, _PATIENCE * self._took))

    def succeeded(self, now: float) -> None:
        """The epoch is ready."""
        if not self.reformed:
            self._took = now - self._began
        if self.suspect:
            self._loading.failed(now)
            self.suspect = False
        elif not self.loads_in_place:
            self._loading.worked()
            self._proved = True

    def ended(self, served_for: float | None, by_itself: bool, now: float) -> None:
        """The epoch has ended. ``served_for``: seconds for which it served; None if it never became ready.

        ``by_itself``: neither an operator nor a frontend ended it, and nobody killed one of its processes.
        """
        if self.reformed:
            if served_for is not None and served_for >= HEALTHY_AFTER:
                self._trust.worked()
            elif by_itself:
                self._trust.failed(now)
        elif served_for is None and by_itself:
            # If weights could be loaded first before, that is suspected only after a second failure. If the start fails
            # without it as well, that was not the cause.
            first = not self.loads_in_place
            self.suspect, self._proved = first and not self._proved, self._proved and not first

    def forget(self, now: float) -> bool:
        """An operator may have repaired what failed, so forget the failures.
        Returns whether something was set aside."""
        aside = self._trust.is_open(now) or self._loading.is_open(now)
        self._trust.worked()
        self._loading.worked()
        self.suspect = False
        return aside

    def set_aside(self, now: float) -> list[str]:
        """What is set aside for now, for how long, and why. These are texts for the log."""
        texts = []
        if self._trust.is_open(now):
            seconds = self._trust.open_until - now
            texts.append(f"no re-forms for {seconds:.0f} s, because {_in_a_row(self._trust)}")
        if self._loading.is_open(now):
            seconds, why = self._loading.open_until - now, _in_a_row(self._loading)
            texts.append(
                f"for {seconds:.0f} s weights are not loaded first, and no rank outlives an epoch, because {why}"
            )
        return texts

    def tried_again(self) -> str:
        """What the current epoch tries again although it had failed, as a text for the log."""
        if self.reformed and self._trust.failures:
            return f"a re-form is tried again, after {_in_a_row(self._trust)}"
        if self.loads_first_again:
            return f"weights are loaded first again, after {_in_a_row(self._loading)}"
        return ""


def _in_a_row(breaker: CircuitBreaker) -> str:
    return "1 failed" if breaker.failures == 1 else f"{breaker.failures} in a row failed"
