"""Decides when a group's weight cache daemons are kept, replaced or given up. Nothing here does I/O or reads a clock.

The daemons load as one process group, so they are kept or replaced together. The worst result of a wrong decision is a
restart that loads the weights, as it does without daemons.
"""

from __future__ import annotations

from enum import Enum, auto

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE
from sglang_kevlar.core.feature_switches import UNRELATED_AFTER_S
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

#: So many unexplained crashes are a crash loop, unless the group has served for `UNRELATED_AFTER_S` in between.
CRASH_LOOP_LENGTH = 3
#: Daemons are given up when so many sets in a row have crashed by themselves, or have ended in a crash loop.
MAX_UNSTABLE_SETS = 2
#: After so many killed starts, daemons are replaced if they have served, and else given up. That may be the OOM killer.
MAX_FAILED_STARTS = 3


class Start(Enum):
    """Where the ranks of an epoch get their weights."""

    #: from the daemons that run
    MAP = auto()
    #: from new daemons
    LOAD = auto()
    #: each rank loads them itself
    WITHOUT_DAEMONS = auto()


class Daemons(Enum):
    NONE = auto()
    LOADING = auto()
    #: loaded, but no epoch has become ready with them
    UNPROVEN = auto()
    PROVEN = auto()


class Fallback(Enum):
    """Why the group starts no daemons."""

    #: They have failed, and the next start shows whether the group does better without them.
    TRIAL = auto()
    #: It has not, so they were not the cause. They get another try after an epoch has served.
    UNRELATED = auto()
    #: It has. Another try would make an outage twice as long, so only an operator's restart causes one.
    BLAMED = auto()


class DaemonPolicy:
    def __init__(self) -> None:
        self.daemons = Daemons.NONE
        self.fallback: Fallback | None = None
        #: how the first of the present daemons has exited; empty while all run
        self._exit = ""
        self._has_exited_by_itself = False
        self._is_distrusted = False
        #: None unless an epoch serves
        self._ready_at: float | None = None
        #: of epochs with the present daemons
        self._crashes = 0
        self._unstable_sets = 0
        self._failed_starts = 0

    @property
    def is_intact(self) -> bool:
        return self.daemons is not Daemons.NONE and not self._exit

    def choose(self, has_ranks: bool) -> Start:
        """``has_ranks``: whether ranks of an earlier epoch, or spare ranks, take part in the epoch."""
        if self.daemons is not Daemons.NONE:
            return Start.MAP
        # Those ranks hold weights of their own, beside which a daemon would load a second copy.
        return Start.WITHOUT_DAEMONS if has_ranks or self.fallback is not None else Start.LOAD

    def on_load(self) -> None:
        self.forget_daemons()
        self.daemons = Daemons.LOADING

    def on_loaded(self) -> None:
        self.daemons = Daemons.UNPROVEN

    def on_exit(self, cause: str, by_itself: bool) -> None:
        """A daemon has exited. Ranks that outlive it (``--weight-cache-transport vmm_fd``) may serve on."""
        if self.is_intact:
            self._exit = cause
            self._has_exited_by_itself = by_itself

    def on_corruption(self) -> None:
        """An audit has found corruption in the group, so its next ranks need newly loaded weights."""
        self._is_distrusted = True

    def on_ready(self, now: float) -> None:
        self._ready_at = now
        if self.daemons is not Daemons.NONE:
            self.daemons = Daemons.PROVEN
            self._failed_starts = 0
        elif self.fallback is Fallback.TRIAL:
            self.fallback = Fallback.BLAMED
        elif self.fallback is Fallback.UNRELATED:
            self.fallback = None

    def on_epoch_end(self, end: EpochEnd, was_ready: bool, now: float) -> str:
        """Returns why all ranks and daemons have to exit; empty if they may stay."""
        if self._ready_at is not None and now - self._ready_at >= UNRELATED_AFTER_S:
            self._crashes = self._unstable_sets = 0
        self._ready_at = None
        if end.planned:
            self.fallback = None
            self._unstable_sets = self._failed_starts = 0
            reason = "the group is restarted on purpose"
        elif self.daemons is Daemons.NONE:
            if self.fallback is Fallback.TRIAL and _has_failed_by_itself(end):
                self.fallback = Fallback.UNRELATED
            reason = ""
        elif self._is_distrusted:
            reason = "an audit has found corruption"
        else:
            reason = self._after_crash(end) if was_ready else self._after_failed_start(end)
        if reason:
            self.forget_daemons()
        return reason

    def forget_daemons(self) -> None:
        self.daemons = Daemons.NONE
        self._exit = ""
        self._has_exited_by_itself = self._is_distrusted = False
        self._crashes = 0

    def _after_crash(self, end: EpochEnd) -> str:
        facts = end.facts
        if facts.is_hardware:
            return "a GPU has failed"
        if end.kind == "left":
            return "a node has left the group"
        if self._exit or facts.exit_status == EXIT_WEIGHTS_GONE:  # the daemon may be one of another node
            if self._has_exited_by_itself:
                self._count_unstable_set()
            return self._exit or "one of them has exited"
        is_explained = facts.is_from_outside or facts.is_injected or facts.is_poison or facts.is_out_of_memory
        if not is_explained:
            self._crashes += 1
        if self._crashes < CRASH_LOOP_LENGTH:
            return ""
        self._count_unstable_set()
        return f"the group has crashed {CRASH_LOOP_LENGTH} times in a row"

    def _after_failed_start(self, end: EpochEnd) -> str:
        # A rank fails by itself when its daemon is killed.
        by_itself = self._has_exited_by_itself if self._exit else _has_failed_by_itself(end)
        has_other_cause = not by_itself and not self._exit and end.kind is None  # a kill, or an optional feature
        self._failed_starts += 1
        keeps_failing = self._failed_starts >= MAX_FAILED_STARTS
        if self.daemons is Daemons.PROVEN:
            may_stay = has_other_cause and not keeps_failing
            if not may_stay:
                self._failed_starts = 0  # their successors get as many starts
        else:
            if by_itself or keeps_failing:
                self._fall_back()
            may_stay = has_other_cause and self.daemons is not Daemons.LOADING and self.fallback is None
        return "" if may_stay else self._exit or "a start has failed"

    def _count_unstable_set(self) -> None:
        self._unstable_sets += 1
        if self._unstable_sets >= MAX_UNSTABLE_SETS:
            self._fall_back()

    def _fall_back(self) -> None:
        self.fallback = Fallback.TRIAL
        self._unstable_sets = self._failed_starts = 0


def _has_failed_by_itself(end: EpochEnd) -> bool:
    """The first node of a group learns only that a start has ended on another node, and not who has ended it."""
    return end.by_itself or (end.kind == "exit" and not end.passing)
