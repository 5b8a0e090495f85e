"""The *reset*: a group's ranks begin the next epoch in the same processes. Nothing here does I/O.

A reset follows an exception that all ranks have raised, or a failure of the detokenizer. Each rank leaves its loop,
waits until its device is idle, and reports the place at which it has left. Equal places and idle devices show that no
collective is half done. The ranks agree through their supervisor, because a collective could pair with an unfinished
one. Any doubt rules the reset out. A rank finds its own (`rank_reuse.reset_plugin`), and this module finds the others.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

import msgspec

from sglang_kevlar.core import recovery
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.group_messages import GroupFormed
from sglang_kevlar.core.recovery import OPERATOR, Obstacle, Probation
from sglang_kevlar.runtime.supervisor.controller import HEALTHY_AFTER_S, EpochController, EpochEnd, M, RecoveryMethod

#: the signal that asks the first rank to end the loops of all ranks in the same step
STOP_LOOPS = signal.SIGRTMIN + 8
#: From the end of an epoch until all ranks have left their loops and their devices are idle.
IDLE_TIMEOUT_S = 10.0
#: From the beginning of a reset until it is ready. A failed reset delays the restart by at most both timeouts.
READY_TIMEOUT_S = 30.0
#: So many failures in one probation may be put down to the load. Smaller batches should have helped by then.
MAX_LOAD_RESETS = 3
#: reasons against a reset that are too obvious to log
_OBVIOUS_REASONS = ("operator", "failure_type", "failed_start")


class RankReport(msgspec.Struct, frozen=True, tag_field="status", tag="reset"):
    """What a rank tells its supervisor: when it leaves its loop or finds a doubt, and again when its device is idle."""

    #: the rank's exception; empty if it was asked to leave
    error: str = ""
    #: If this is set, the rank does not wait for a reset.
    doubt: Obstacle | None = None
    #: a digest of where it has left its loop; empty until its device is idle
    place: str = ""


class Reset(RecoveryMethod[M]):
    name = "reset"
    starts_ranks = False

    def __init__(self, group: EpochController[M], backoff: Backoff) -> None:
        super().__init__(group)
        self._backoff = backoff
        #: all ranks of the last epoch, from its end until they reset or the reset is given up; otherwise empty
        self._held: dict[str, M] = {}
        #: the latest report of each rank, until the reset begins or is given up
        self._reports: dict[str, RankReport] = {}
        #: For how many more seconds of service the last reset is under suspicion. New processes do not end that: a
        #: fault that recurs would otherwise cost each restart a second failure.
        self._probation_s = 0.0
        #: the resets of this probation that have followed a batch that was too large, and whether one is due
        self._load_resets = 0
        self._was_too_large = False

    @property
    def processes(self) -> Iterable[M]:
        return self._held.values()

    # -- an epoch ends

    def record(self, end: EpochEnd) -> None:
        # Poison requests may end epochs that were reset well, one after the other.
        served_s = self.group.served_s
        if served_s is None or served_s >= HEALTHY_AFTER_S:
            super().record(end)

    def forget(self) -> bool:
        self._probation_s = 0.0
        return super().forget()

    def probation(self) -> Probation:
        served_s = self.group.served_s or 0.0
        return Probation(max(0.0, self._probation_s - served_s), was_reset=self.group.method is self)

    def on_end(self, end: EpochEnd) -> None:
        self._probation_s = self.probation().remaining_s
        self._was_too_large = end.facts.batch is not None and end.facts.batch.is_too_large
        if not self._probation_s:
            self._load_resets = 0

    def obstacle(self, end: EpochEnd) -> Obstacle | None:
        if end.planned:
            return OPERATOR
        if (doubt := self._doubt) is not None:
            return doubt
        facts = end.facts
        # A rank that has raised an exception and not reported it is still in its bisection, or hangs there.
        has_exception = bool(facts.exception) and bool(self._reports)
        ranks = [self.group.members[slot] for slot in self.group.ranks]
        has_lost_rank = any(rank.process.ending() or not rank.ready for rank in ranks)
        if has_lost_rank or not (has_exception or facts.site == "detokenizer"):
            return Obstacle("failure_type", "the failure was neither an exception nor the detokenizer's")
        if self.suspended_s:
            return Obstacle("circuit_breaker", f"{self.breaker.failures} resets in a row failed")
        is_explained = facts.is_poison or (self._was_too_large and self._load_resets < MAX_LOAD_RESETS)
        if has_exception and facts.probation_s and not is_explained:
            soon = f"within {recovery.PROBATION_S / 60:g} minutes of a reset"
            return Obstacle("probation", f"the exception came {soon}, and neither a request nor the load explains it")
        return None

    @property
    def _doubt(self) -> Obstacle | None:
        """What the ranks' reports have against a reset."""
        if doubts := [report.doubt for report in self._reports.values() if report.doubt is not None]:
            return doubts[0]
        places = {report.place for report in self._reports.values() if report.place}
        return Obstacle("ranks_differ", "the ranks have failed at different places") if len(places) > 1 else None

    def release(self, obstacle: Obstacle) -> None:
        group = self.group
        group.members |= self._held
        # No slower method can use a rank that has raised an exception, or that waits for a reset.
        group.guilty |= {rank for rank, report in self._reports.items() if report.error or report.doubt is None}
        self._held, self._reports = {}, {}
        if obstacle.reason not in _OBVIOUS_REASONS:
            group.log(f"no reset after epoch {group.epoch}: {obstacle.text}")

    def hold(self) -> None:
        members = self.group.members
        self._held = {slot: members.pop(slot) for slot in self.group.ranks}
        for member in members.values():
            member.process.kill()
        if not self._reports:
            self._held["rank0"].process.signal(STOP_LOOPS)

    def delay(self) -> float:
        return self._backoff.failed(self.group.served_s or 0.0)

    def describe(self, delay: float) -> str:
        return "resetting its ranks"

    # -- the ranks become idle

    def on_status(self, member: M, message: dict[str, object]) -> None:
        if message.get("status") != "reset":
            return
        group, report = self.group, msgspec.convert(message, RankReport)
        if self._held or not group.has_ended:
            self._reports[member.name] = report
        if self._held:
            if (doubt := self._doubt) is not None:
                group.fall_back(doubt)
        elif report.doubt is not None:
            # The rank exits or leaves, which ends the epoch.
            if group.phase == "starting" and group.method is self:
                group.rule_out(report.doubt)
        elif group.phase == "ready":
            why = report.error or "it received a signal from outside"
            group.end_epoch(EpochEnd(f"{member.name}'s scheduler failed: {why}", kind="report", guilty=[member.name]))
        else:
            member.process.kill()  # it waits for a reset that is ruled out

    def on_exit(self, member: M, how: str) -> None:
        if self._held.get(member.name) is member:
            self.group.fall_back(Obstacle("failure_type", how))

    @property
    def _awaits_idle_ranks(self) -> bool:
        return not all(rank in self._reports and self._reports[rank].place for rank in self._held)

    def next_deadline(self) -> float:
        return self.group.ended_at + IDLE_TIMEOUT_S if self._awaits_idle_ranks else float("inf")

    def check_deadlines(self, now: float) -> None:
        if now < self.next_deadline():
            return
        if missing := [rank for rank in self._held if rank not in self._reports]:
            why = Obstacle("ranks_differ", f"{', '.join(missing)} had not left its loop after {IDLE_TIMEOUT_S:g} s")
        else:
            why = Obstacle("device", f"a device was not idle after {IDLE_TIMEOUT_S:g} s")
        self.group.fall_back(why)

    # -- an epoch begins

    def begins_at(self) -> float:
        return float("inf") if self._awaits_idle_ranks else super().begins_at()

    def begin(self, now: float) -> float:
        group = self.group
        if self._was_too_large:
            self._load_resets += 1
        self._probation_s = recovery.PROBATION_S
        held, self._held, self._reports = self._held, {}, {}
        group.epoch = group.begin_epoch()
        group.log(f"epoch {group.epoch} resets the ranks of the last one, {now - group.ended_at:.2f} s after it ended")
        group.fork_server.begin()
        group.fill(held)
        return now + READY_TIMEOUT_S

    @property
    def formed(self) -> GroupFormed:
        return "reset"

    def on_ready(self, now: float) -> None:
        group = self.group
        if group.method is self:
            group.log(f"epoch {group.epoch} is ready, {now - group.started_at:.2f} s after it was begun")
