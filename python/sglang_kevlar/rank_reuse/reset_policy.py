"""Decides whether a group's ranks begin the next epoch in the same processes: a *reset*. Nothing here does I/O.

A reset follows an exception that all ranks have raised, or a failure of the detokenizer. Each rank leaves its loop,
waits until its device is idle, and reports the place at which it has left. Equal places and idle devices show that no
collective is half done. The ranks agree through their supervisor, because a collective could pair with an unfinished
one. Any doubt rules the reset out. A rank finds its own (`rank_reuse.reset_plugin`), and this module finds the others.
"""

from __future__ import annotations

import signal
from collections.abc import Collection

import msgspec

from sglang_kevlar.core import recovery
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.recovery import OPERATOR, Obstacle, Probation
from sglang_kevlar.rank_reuse.policy import HEALTHY_AFTER_S

#: the signal that asks the first rank to end the loops of all ranks in the same step
STOP_LOOPS = signal.SIGRTMIN + 8
#: From the end of an epoch until all ranks have left their loops and their devices are idle.
IDLE_TIMEOUT_S = 10.0
#: From the beginning of a reset until it is ready. A failed reset delays the restart by at most both timeouts.
READY_TIMEOUT_S = 30.0
#: So many failures in one probation may be put down to the load. Smaller batches should have helped by then.
MAX_LOAD_RESETS = 3


class RankReport(msgspec.Struct, frozen=True, tag_field="status", tag="reset"):
    """What a rank tells its supervisor: when it leaves its loop or finds a doubt, and again when its device is idle."""

    #: the rank's exception; empty if it was asked to leave
    error: str = ""
    #: If this is set, the rank does not wait for a reset.
    doubt: Obstacle | None = None
    #: a digest of where it has left its loop; empty until its device is idle
    place: str = ""


class Resetting:
    """The state of a group's resets. A supervisor has one instance for its lifetime."""

    def __init__(self, ranks: Collection[str]) -> None:
        """``ranks``: their slots."""
        self._ranks = ranks
        #: the latest report of each rank about the epoch that began last
        self.reports: dict[str, RankReport] = {}
        #: whether that epoch is a reset
        self.is_reset = False
        #: For how many more seconds of service the last reset is under suspicion. New processes do not end that: a
        #: fault that recurs would otherwise cost each restart a second failure.
        self._probation_s = 0.0
        #: the resets of this probation that have followed a batch that was too large, and whether one is due
        self._load_resets = 0
        self._was_too_large = False
        self._breaker = CircuitBreaker()

    def begin(self, is_reset: bool) -> None:
        """An epoch begins."""
        if is_reset:
            if self._was_too_large:
                self._load_resets += 1
            self._probation_s = recovery.PROBATION_S
        self.is_reset = is_reset
        self.reports = {}

    def probation(self, served_s: float) -> Probation:
        """Of the epoch that began last, when it has served for so long."""
        return Probation(max(0.0, self._probation_s - served_s), self.is_reset)

    def ended(self, facts: FailureFacts, served_for: float | None, by_itself: bool, now: float) -> None:
        """See `policy.Reforming.ended`."""
        self._probation_s = self.probation(served_for or 0.0).remaining_s
        self._was_too_large = facts.batch is not None and facts.batch.is_too_large
        if not self._probation_s:
            self._load_resets = 0
        if self.is_reset and served_for is None and by_itself:
            self._breaker.failed(now)
        elif self.is_reset and (served_for or 0.0) >= HEALTHY_AFTER_S:
            self._breaker.succeeded()

    def forget(self, now: float) -> bool:
        """An operator may have fixed the cause. Returns whether the circuit breaker was open."""
        was_open = self._breaker.is_open(now)
        self._breaker.succeeded()
        self._probation_s = 0.0
        return was_open

    def obstacle(self, is_planned: bool, facts: FailureFacts, exiting: Collection[str], now: float) -> Obstacle | None:
        """Why no reset may follow the epoch, as far as is known yet.

        ``exiting``: the slots whose processes are exiting.
        """
        if is_planned:
            return OPERATOR
        if (doubt := self.doubt) is not None:
            return doubt
        # A rank that has raised an exception and not reported it is still in its bisection, or hangs there.
        has_exception = bool(facts.exception) and bool(self.reports)
        has_lost_rank = any(rank in exiting for rank in self._ranks)
        if has_lost_rank or not (has_exception or facts.site == "detokenizer"):
            return Obstacle("failure_type", "the failure was neither an exception nor the detokenizer's")
        if self._breaker.is_open(now):
            return Obstacle("circuit_breaker", f"{self._breaker.failures} resets in a row failed")
        is_explained = facts.is_poison or (self._was_too_large and self._load_resets < MAX_LOAD_RESETS)
        if has_exception and facts.probation_s and not is_explained:
            soon = f"within {recovery.PROBATION_S / 60:g} minutes of a reset"
            return Obstacle("probation", f"the exception came {soon}, and neither a request nor the load explains it")
        return None

    @property
    def doubt(self) -> Obstacle | None:
        """What the ranks' reports have against a reset."""
        if doubts := [report.doubt for report in self.reports.values() if report.doubt is not None]:
            return doubts[0]
        places = {report.place for report in self.reports.values() if report.place}
        return Obstacle("ranks_differ", "the ranks have failed at different places") if len(places) > 1 else None

    @property
    def are_all_idle(self) -> bool:
        return all(rank in self.reports and self.reports[rank].place for rank in self._ranks)

    def timeout_obstacle(self) -> Obstacle:
        """`IDLE_TIMEOUT_S` is over."""
        if missing := [rank for rank in self._ranks if rank not in self.reports]:
            return Obstacle("ranks_differ", f"{', '.join(missing)} had not left its loop after {IDLE_TIMEOUT_S:g} s")
        return Obstacle("device", f"a device was not idle after {IDLE_TIMEOUT_S:g} s")

    @property
    def spent_ranks(self) -> set[str]:
        """The ranks that cannot re-form the group: they have raised an exception, or wait for a reset."""
        return {rank for rank, report in self.reports.items() if report.error or report.doubt is None}
