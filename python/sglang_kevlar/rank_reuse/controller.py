"""The life cycle of a group whose ranks may outlive an epoch, and take part in the next one.

`rank_reuse.reset_policy` and `rank_reuse.policy` decide which ranks may. This class asks ranks to leave, holds
those that have left, and keeps spares.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol, TypeVar

import msgspec

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.group_messages import GroupFormed
from sglang_kevlar.core.recovery import OFF, Obstacle, Obstacles, Probation
from sglang_kevlar.rank_reuse.policy import (
    CRASH_VISIBLE_S,
    HEALTHY_AFTER_S,
    LEAVE_RETRY_INTERVAL_S,
    LEAVE_TIMEOUT_S,
    Reforming,
)
from sglang_kevlar.rank_reuse.reset_policy import IDLE_TIMEOUT_S, READY_TIMEOUT_S, RankReport, Resetting
from sglang_kevlar.runtime.supervisor.controller import STUCK_AFTER_S, EpochController, EpochEnd, MemberState

#: the shortest backoff before a reset or a re-formed epoch
_REFORM_BACKOFF_S = 0.02
#: the delay before a failed spare is replaced
_SPARE_RETRY_S = 5.0
_NO_SURVIVOR = Obstacle("unavailable", "no rank has survived, and there is no spare")
#: reasons against a reset that are too obvious to log
_OBVIOUS_REASONS = ("off", "unsupported", "operator", "failure_type", "failed_start")


class LeavingMemberState(MemberState, Protocol):
    #: whether the process could leave its epoch and take part in the next
    can_leave: bool
    #: whether it was asked to leave
    leaving: bool

    def ask_to_leave(self) -> None: ...
    def ask_to_stop_loops(self) -> None: ...


L = TypeVar("L", bound=LeavingMemberState)


@dataclass(frozen=True)
class BlamedEnd(EpochEnd):
    """The end of an epoch that is attributed to specific members."""

    #: names of members that may not take part in the next epoch
    guilty: Collection[str] = ()


class ReformingGroup(EpochController[L]):
    """An `EpochController` that resets or re-forms epochs. Such a group has no warm standby."""

    #: False if the group only resets
    _reforms = True

    def _prepare(self) -> None:
        longest = self._kevlar.restart_backoff_max
        self._reform_backoff = Backoff(min(_REFORM_BACKOFF_S, longest), longest, HEALTHY_AFTER_S)
        ranks = [slot for slot in self._slots if slot.startswith("rank")]
        spares = ranks[: self._kevlar.spare_ranks] if self._reforms else []
        self._reforming = Reforming(spares, self._kevlar.start_timeout)
        self._resetting = Resetting(ranks)
        #: all ranks of the last epoch, from its end until they reset or the reset is given up; otherwise empty
        self._held: dict[str, L] = {}
        #: why the last epoch has ended
        self._last_end = EpochEnd("")
        #: ranks that have left the last epoch and wait for the next one
        self._left: dict[str, L] = {}
        #: processes that wait to replace a crashed rank, by slot
        self._spares: dict[str, L] = {}
        #: when the next spare may be started
        self._spare_at = 0.0
        #: ranks whose loop failed, with their errors
        self._failed_loops: dict[str, str] = {}
        #: names of the ranks that are to leave the epoch that ends
        self._survivors: frozenset[str] = frozenset()
        #: when ranks that were asked to leave are asked again, and when they are killed
        self._ask_at = self._leave_deadline = float("inf")

    def _all(self) -> list[L]:
        return [*super()._all(), *self._held.values(), *self._left.values(), *self._spares.values()]

    # -- deadlines

    def _start_at(self) -> float:
        at = float("inf") if self._awaits_idle_ranks else super()._start_at()
        waiting = [*self._held.values(), *self._left.values(), *self._spares.values()]
        if at < float("inf") and any(member.process.ending() for member in waiting):
            return float("inf")  # an exiting process would get a slot; called again when it has exited
        return at

    def _next_deadline(self) -> float:
        spare_at = self._spare_at if self._missing_spare() is not None else float("inf")
        return min(super()._next_deadline(), self._ask_at, self._leave_deadline, self._idle_deadline, spare_at)

    @property
    def _awaits_idle_ranks(self) -> bool:
        return bool(self._held) and not self._resetting.are_all_idle

    @property
    def _idle_deadline(self) -> float:
        return self._ended_at + IDLE_TIMEOUT_S if self._awaits_idle_ranks else float("inf")

    def _check_deadlines(self) -> None:
        super()._check_deadlines()
        now = self._clock()
        if now >= self._idle_deadline:
            self._give_up_reset(self._resetting.timeout_obstacle())
        self._check_leavers(now)
        if now >= self._spare_at and (slot := self._missing_spare()) is not None:
            try:
                self._spares[slot] = self._new_member(slot)
            except OSError as error:  # out of processes; the group serves without a spare
                self._log(f"{slot}, a spare, cannot be started: {error}")
                self._spare_at = now + _SPARE_RETRY_S

    def _check_leavers(self, now: float) -> None:
        leaving = [member for member in self._members.values() if member.leaving]
        if now >= self._ask_at:
            self._ask_at = now + LEAVE_RETRY_INTERVAL_S
            for member in leaving:
                member.ask_to_leave()
        if now >= self._leave_deadline:
            self._leave_deadline = float("inf")
            for member in leaving:
                self._log(f"{member.name} (pid {member.process.pid}) does not leave epoch {self._epoch}: killed")
                member.process.kill()

    def _missing_spare(self) -> str | None:
        if self._phase != "ready" or self._fork_server.importing:
            return None
        return next(iter(self._reforming.missing_spares(self._spares)), None)

    # -- an epoch begins

    def _start_new_processes(self, now: float) -> None:
        self._resetting.begin(is_reset=bool(self._held))
        self._epoch = self._begin_epoch()
        if self._held:
            self._reset(now)
        else:
            self._form(now)

    def _reset(self, now: float) -> None:
        self._log(f"epoch {self._epoch} resets the ranks of the last one, {now - self._ended_at:.2f} s after it ended")
        self._fork_server.begin()
        self._start_deadline = now + READY_TIMEOUT_S
        for slot in self._slots:
            self._members[slot] = self._held.pop(slot, None) or self._new_member(slot)
            self._join(self._members[slot])

    def _form(self, now: float) -> None:
        left, self._left = self._left, {}
        missing = sorted(set(self._slots) - left.keys())
        spares = [slot for slot in missing if slot in self._spares]
        self._reforming.form([*left, *spares], now)
        self._fork_server.begin(cold=self._reforming.loads_first_again)
        self._start_deadline = self._reforming.deadline()
        if self._reforming.reformed:
            around, after = ", ".join(sorted(left)) or "nobody", now - self._ended_at
            self._log(
                f"epoch {self._epoch} is re-formed around {around}, {after:.2f} s after the last one ended; "
                f"new: {', '.join(missing)}" + (f", of which {', '.join(spares)} from the spares" if spares else "")
            )
        else:
            self._rule_out("reform", _NO_SURVIVOR)
        if again := self._reforming.tried_again():
            self._log(f"epoch {self._epoch}: {again}")
        for slot in self._slots:
            self._members[slot] = left.get(slot) or self._spares.pop(slot, None) or self._new_member(slot)
            self._join(self._members[slot])

    def _in_place(self, slot: str) -> bool:
        """Whether a new process for this slot loads its weights only after it has joined an epoch."""
        return self._reforming.loads_in_place and slot.startswith("rank")

    def _become_ready(self, now: float) -> None:
        if not self._resetting.is_reset:
            blamed = self._reforming.suspect
            self._reforming.succeeded(now)
            if blamed:
                self._log("; ".join(self._reforming.breaker_notes(now)))
        if self._resetting.is_reset or self._reforming.reformed:
            self._log(f"epoch {self._epoch} is ready, {now - self._started_at:.2f} s after it was begun")
        super()._become_ready(now)

    def _probation(self) -> Probation:
        return self._resetting.probation(0.0 if self._ready_at is None else self._clock() - self._ready_at)

    def _how_formed(self) -> GroupFormed:
        if self._resetting.is_reset:
            return "reset"
        return "reformed" if self._reforming.reformed else super()._how_formed()

    # -- members leave and exit

    def _on_status(self, member: L, message: dict[str, object]) -> None:
        if message.get("status") == "left" and self._members.get(member.name) is member:
            self._on_left(member, str(message.get("error", "")))
        elif message.get("status") == "reset":
            self._on_reset_report(member, msgspec.convert(message, RankReport))
        else:
            super()._on_status(member, message)

    def _on_reset_report(self, member: L, report: RankReport) -> None:
        self._resetting.reports[member.name] = report
        if self._held:
            if (doubt := self._resetting.doubt) is not None:
                self._give_up_reset(doubt)
        elif report.doubt is not None:
            # The rank exits or leaves, which ends the epoch.
            if self._phase == "starting":
                self._rule_out("reset", report.doubt)
        elif self._phase == "ready":
            why = report.error or "it received a signal from outside"
            self._end_epoch(BlamedEnd(f"{member.name}'s scheduler failed: {why}", kind="report", guilty=[member.name]))
        else:
            member.process.kill()  # it waits for a reset that is ruled out

    def _on_left(self, member: L, error: str) -> None:
        if self._phase == "ready":
            # This rank's loop failed, by itself or because another rank crashed. Without an error, the rank got the
            # signal to leave from outside.
            self._failed_loops[member.name] = error or "it received SIGUSR2 from outside"
            self._end_soon("loop", CRASH_VISIBLE_S, self._failed)
        elif not self._ending:
            self._end_epoch(EpochEnd(f"{member.name}'s scheduler failed: {error}"))
        elif member.leaving:
            self._keep_member(member)

    def _keep_member(self, member: L) -> None:
        """A process has left the epoch, and waits for the next one."""
        member.leaving = False
        self._left[member.name] = self._members.pop(member.name)
        self._gone_if_empty()

    def _remove(self, member: L, how: str) -> None:
        if self._held.get(member.name) is member:
            self._give_up_reset(Obstacle("failure_type", how))
        if self._left.get(member.name) is member:
            self._log(f"{how}: it waited for the next epoch")
            del self._left[member.name]
        elif self._spares.get(member.name) is member:
            self._log(f"{how}: it was a spare")
            del self._spares[member.name]
            self._spare_at = self._clock() + _SPARE_RETRY_S
        else:
            super()._remove(member, how)

    def _gone_if_empty(self) -> None:
        super()._gone_if_empty()
        if not self._members:
            self._ask_at = self._leave_deadline = float("inf")
            if self._exit_status or self._stop_deadline is not None:
                for member in self._all():
                    member.process.kill()

    # -- an epoch ends

    def _end_epoch(self, end: EpochEnd) -> None:
        failed = self._failed_loops.keys()
        self._last_end = end
        super()._end_epoch(end)
        for name in failed & self._survivors:
            self._keep_member(self._members[name])
        self._failed_loops = {}

    def _record_outcome(self, end: EpochEnd, now: float) -> list[str]:
        self._resetting.ended(end.facts, self._served_for(), end.by_itself, now)
        if self._reforms and not self._resetting.is_reset:
            self._reforming.ended(self._served_for(), end.by_itself, now)
        notes = super()._record_outcome(end, now)
        if not end.planned:
            notes += self._reforming.breaker_notes(now)
            # While the circuit breaker of re-forms is open, no spares are kept.
            self._spare_at = max(self._spare_at, self._reforming.suspended_until)
        self._choose_survivors(end, now)
        return notes

    def _choose_survivors(self, end: EpochEnd, now: float) -> None:
        guilty = {*(end.guilty if isinstance(end, BlamedEnd) else ()), *self._resetting.spent_ranks}
        members = self._members.values()
        fit = [m.name for m in members if m.can_leave and m.name not in guilty and not m.process.ending()]
        served = self._served_for() is not None
        self._survivors = self._reforming.survivors(served, end.planned, fit, now)
        if not self._reforming.keeps_spares(served, now):
            self._terminating += [*self._left.values(), *self._spares.values()]
            self._left, self._spares = {}, {}
            for member in self._terminating:
                member.process.kill()

    def _find_obstacles(self, end: EpochEnd) -> Obstacles:
        return {**super()._find_obstacles(end), "reset": self._reset_obstacle(end), "reform": self._reform_obstacle()}

    def _reset_obstacle(self, end: EpochEnd) -> Obstacle | None:
        exiting = [name for name, member in self._members.items() if member.process.ending()]
        lost = [*exiting, *self._failed_loops]
        return self._fixed_reset_obstacle() or self._resetting.obstacle(end.planned, end.facts, lost, self._clock())

    def _reform_obstacle(self) -> Obstacle | None:
        if not self._reforms:
            return OFF
        if self._survivors or self._spares:
            return None
        notes = self._reforming.breaker_notes(self._clock())
        return Obstacle("circuit_breaker", notes[0]) if notes else _NO_SURVIVOR

    def _give_up_reset(self, obstacle: Obstacle) -> None:
        """The ranks were held for a reset. Take the next slower method."""
        now = self._clock()
        self._members |= self._held
        self._held = {}
        self._rule_out("reset", obstacle)
        self._choose_survivors(self._last_end, now)
        self._obstacles["reform"] = self._reform_obstacle()
        if self._epoch != self._urgent_epoch:
            self._next_start = self._ended_at + self._delay()
        self._stuck_report_at = now + STUCK_AFTER_S
        self._dismiss(now)

    def _on_no_reset(self, end: EpochEnd) -> None:
        """It is certain now that no reset follows this end of an epoch."""

    def _forget_failures(self, now: float) -> bool:
        self._spare_at = now
        return any([self._reforming.forget(now), self._resetting.forget(now), super()._forget_failures(now)])

    def _delay(self) -> float:
        if self._recovery.method == "new_processes":
            return super()._delay()
        return self._reform_backoff.failed(self._served_for() or 0.0)

    def _has_fallback(self, end: EpochEnd) -> bool:
        return self._reforming.suspect or super()._has_fallback(end)

    def _what_next(self, delay: float) -> str:
        return "resetting its ranks" if self._held else super()._what_next(delay)

    def _dismiss(self, now: float) -> None:
        obstacle = self._obstacles.get("reset")
        if self._recovery.method == "reset":
            self._hold_ranks()
            return
        if obstacle is not None and obstacle.reason not in _OBVIOUS_REASONS:
            self._log(f"no reset after epoch {self._epoch}: {obstacle.text}")
        self._on_no_reset(self._last_end)
        self._keep_survivors(now)

    def _hold_ranks(self) -> None:
        self._held = {slot: self._members.pop(slot) for slot in self._slots if slot.startswith("rank")}
        for member in self._members.values():
            member.process.kill()
        if not self._resetting.reports:
            self._held["rank0"].ask_to_stop_loops()

    def _keep_survivors(self, now: float) -> None:
        """Ask survivors to leave the epoch, and kill the other members. Those whose loop failed have left already."""
        self._leave_deadline, self._ask_at = now + LEAVE_TIMEOUT_S, now + LEAVE_RETRY_INTERVAL_S
        for member in self._members.values():
            if member.name not in self._survivors:
                member.process.kill()
            elif member.name not in self._failed_loops:
                member.leaving = True
                member.ask_to_leave()

    def _given_up(self, cause: str) -> EpochEnd:
        # When several members hang, the cause is unknown. But members that are stopped or exiting can be identified.
        guilty = [m.name for m in self._members.values() if m.process.stopped() or m.process.ending()]
        return BlamedEnd(cause, by_itself=False, guilty=guilty or list(self._members))

    def _failed(self) -> EpochEnd:
        cause = "; ".join(f"{name}'s scheduler failed: {error}" for name, error in self._failed_loops.items())
        # If no other process is exiting, the loops failed by themselves. A large process may take longer to exit.
        dying = [m.name for m in self._members.values() if m.process.ending()]
        if dying:
            cause = f"{', '.join(dying)} ended; {cause}"
        # The exiting process may have been killed, so this does not count as a failure of the group.
        return BlamedEnd(cause, by_itself=not dying, guilty=dying or list(self._failed_loops))
