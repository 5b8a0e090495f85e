"""The life cycle of a worker group on its host: when its epochs begin and end, and which processes each one has.

An epoch is *starting* until all its members are ready. Then it serves, until it ends for all members at once. If there
is a warm standby (`runtime.supervisor.warm_standby`), it is promoted as soon as no member of the previous epoch can
write to memory any more. Otherwise new processes start when all members of the previous epoch have exited.
`core.recovery` chooses between these methods, and those that a subclass adds.

This class is the supervisor without processes, sockets and clock: `runtime.supervisor.main` adds real ones, and
`test/kevlar_testing/sim/warm_standby_world.py` simulated ones.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Generic, Protocol, TypeVar

import msgspec

from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_FAILED_START, KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.evidence import FailureFacts, Site
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S, EpochWatch
from sglang_kevlar.core.group_messages import GroupFormed, GroupPhase, LossKind
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.recovery import (
    OFF,
    OPERATOR,
    Method,
    Obstacle,
    Obstacles,
    Probation,
    Recovery,
    after_failed_start,
    choose_recovery,
)
from sglang_kevlar.runtime.supervisor.warm_standby import WarmStandby

#: the delay between the exit of a process's main thread, which a frontend may see, and the exit of the process
_EXIT_VISIBLE_S = 0.1
#: Killed processes are polled until they cannot run: at least this far apart, or this share of the time waited.
_MIN_POLL_INTERVAL_S, _POLL_INTERVAL_SHARE = 0.0005, 0.01
#: killed processes that have not exited after this long are reported
STUCK_AFTER_S = 15.0
#: the time between SIGTERM and SIGKILL at shutdown
_STOP_TIMEOUT_S = 5.0
#: how long to wait for the exit of a member that sent SIGQUIT; its exit status says more about the cause
_QUIT_GRACE_S = 2.0
#: how often a start is checked for a download or a compilation, and how much of either is not counted at most
PROGRESS_INTERVAL_S, MAX_PROGRESS_S = 2.0, 12 * 3600.0


class Running(Protocol):
    """A process, as the controller sees it."""

    @property
    def pid(self) -> int: ...
    def kill(self) -> None: ...
    def ending(self) -> bool: ...
    def can_run(self) -> bool: ...
    def stopped(self) -> bool: ...
    def times_run(self) -> int: ...


class MemberState(Protocol):
    """A process that fills a slot of the group, such as rank 1, or that waits to fill one."""

    name: str
    #: whether the process serves in its epoch
    ready: bool

    @property
    def process(self) -> Running: ...


M = TypeVar("M", bound=MemberState)


class ForkServerState(Protocol):
    """The state of warm starts, which fork the fork server (`runtime.supervisor.forkserver_client`)."""

    @property
    def warm(self) -> bool: ...
    @property
    def importing(self) -> bool: ...
    @property
    def suspect(self) -> bool: ...
    def begin(self, cold: bool = False) -> None: ...
    def failed(self) -> None: ...
    def succeeded(self) -> None: ...
    def forget(self) -> bool: ...


@dataclass(frozen=True)
class EpochEnd:
    """Why an epoch ends."""

    cause: str
    #: whether an operator or the frontend asked for another epoch
    planned: bool = False
    #: whether the epoch failed without being ended from outside the group
    by_itself: bool = True
    #: how the group was lost, if only this process can know that
    kind: LossKind | None = None
    #: whether the cause may be transient, so that even a failed first start is retried
    passing: bool = False
    #: At first what the frontend, a member or another node has reported. The supervisor completes it.
    facts: FailureFacts = field(default_factory=FailureFacts)


class EpochController(ABC, Generic[M]):
    """Decides when epochs begin and end. A subclass carries out the decisions, and must never block on a process."""

    def __init__(
        self,
        kevlar: KevlarArgs,
        slots: Sequence[str],
        *,
        makes_next: bool,
        fork_server: ForkServerState,
        clock: Callable[[], float],
        exit_on_failed_start: bool,
        on_device: bool = False,
    ) -> None:
        """``slots``: the names of an epoch's members. ``makes_next``: whether the group has a warm standby.
        ``fork_server``: decides between warm and cold starts. ``clock``: monotonic seconds. ``exit_on_failed_start``:
        whether to give up if the first start fails and no other method is left. ``on_device``: whether members use a
        GPU, where their kernels may keep running until the process has exited completely.
        """
        self._slots = tuple(slots)
        self._clock = clock
        self._kevlar = kevlar
        self._fork_server = fork_server
        self._exit_on_failed_start = exit_on_failed_start
        self._on_device = on_device
        self._backoff = Backoff(kevlar.restart_backoff, kevlar.restart_backoff_max)
        self._epoch = 0
        #: members of the current epoch, by slot
        self._members: dict[str, M] = {}
        self._standby = WarmStandby[M](makes_next, kevlar.start_timeout)
        #: processes that were killed but have not exited yet
        self._terminating: list[M] = []
        self._phase: GroupPhase = "starting"
        self._formed: GroupFormed = "cold"
        #: Pending failure signals, as ``name -> (deadline, cause)``. The epoch ends at the earliest deadline. If a
        #: member exits first, that exit is reported as the cause.
        self._pending_failures: dict[str, tuple[float, Callable[[], EpochEnd]]] = {}
        self._started_at = self._ended_at = 0.0
        #: whether the previous epoch ended by a planned restart
        self._was_planned = False
        #: of the recovery that is under way or was the last; empty until an epoch has served and ended
        self._obstacles: Obstacles = {}
        self._cause = ""
        self._kind: LossKind | None = None
        self._ready_at: float | None = None
        self._start_deadline = float("inf")
        self._progress_checked_at = 0.0
        self._start_watch = EpochWatch(kevlar, 0.0)
        self._next_start = 0.0
        #: the epoch after whose end there is no backoff
        self._urgent_epoch = -1
        #: the last epoch that the frontend could not use
        self._refused_epoch = -1
        #: when to report killed processes that have not exited, and the text of that report
        self._stuck_report_at = float("inf")
        self._stuck_text = ""
        #: when the remaining processes get SIGKILL; None until the shutdown begins
        self._stop_deadline: float | None = None
        self._exit_status = 0
        self._prepare()

    def _prepare(self) -> None:
        """Initialize the state of a subclass. Called at the end of the constructor."""

    @property
    def _ending(self) -> bool:
        """Whether the epoch is over. Some members may not have exited yet."""
        return self._phase in ("down", "stopped")

    @property
    def _recovery(self) -> Recovery:
        return choose_recovery(self._obstacles)

    def _rule_out(self, method: Method, obstacle: Obstacle) -> None:
        """A method that was to apply has turned out not to."""
        if method in self._obstacles and self._obstacles[method] is None:
            self._obstacles[method] = obstacle

    def _all(self) -> list[M]:
        return [*self._members.values(), *self._standby.members.values(), *self._terminating]

    def _is_standby(self, member: M) -> bool:
        return self._standby.members.get(member.name) is member

    def _discard_standby(self) -> None:
        for member in self._standby.give_up():
            self._terminating.append(member)
            member.process.kill()

    # -- hooks for subclasses

    @abstractmethod
    def _new_member(self, slot: str) -> M:
        """Start a process for a slot."""

    @abstractmethod
    def _join(self, member: M) -> None:
        """Order a process to join the epoch that has begun."""

    @abstractmethod
    def _promote_member(self, member: M) -> None:
        """Tell a member of the warm standby that it is promoted."""

    @abstractmethod
    def _read_status(self, member: M) -> None:
        """Handle the status messages that a process has sent since the last call."""

    @abstractmethod
    def _log(self, text: str) -> None: ...

    @abstractmethod
    def _begin_epoch(self, ahead: bool = False) -> int:
        """Begin a new epoch, and return its number. `_join` then adds its members. Raises OSError.

        ``ahead``: the epoch is a warm standby, whose ranks wait before they touch the memory of the serving epoch.
        """

    def _is_start_progressing(self) -> bool:
        """Whether a download or a compilation has progressed since the last call."""
        return False

    def _why_no_standby(self) -> str:
        """Why a warm standby cannot be started now; empty if it can."""
        return ""

    def _why_state_is_unusable(self, permanent_only: bool = False) -> str:
        """Why a warm standby cannot adopt this epoch's state; empty if it can.

        ``permanent_only``: ignore reasons that will pass.
        """
        return ""

    @abstractmethod
    def _on_ready(self) -> None:
        """The epoch serves now."""

    @abstractmethod
    def _on_epoch_gone(self) -> None:
        """All members of the previous epoch have exited, so their files can be removed. The next epoch may already
        serve.
        """

    @abstractmethod
    def _report(self) -> None:
        """Report the group's state to the frontend."""

    @abstractmethod
    def _report_first(self) -> None:
        """Report the group's state, and give the frontend time to receive it before any consequence is visible."""

    @abstractmethod
    def _quit_cause(self) -> str:
        """Why a member sent SIGQUIT, which asks to stop the whole group."""

    # -- deadlines

    def _start_at(self) -> float:
        """When the next epoch may start, as far as is known now."""
        if self._members or self._stop_deadline is not None:
            return float("inf")
        if self._standby.members and self._on_device:
            return float("inf") if self._terminating else self._next_start  # called again when a process has exited
        if self._standby.members:
            # A process with much memory takes long to exit. But it writes nothing once none of its threads can run.
            quiet = not any(member.process.can_run() for member in self._terminating)
            now = self._clock()
            return (
                self._next_start
                if quiet
                else now + max(_MIN_POLL_INTERVAL_S, _POLL_INTERVAL_SHARE * (now - self._ended_at))
            )
        return float("inf") if self._terminating or self._fork_server.importing else self._next_start

    def _next_deadline(self) -> float:
        """When `_check_deadlines` has to be called at the latest."""
        deadlines = [
            self._start_at(),
            self._stuck_report_at,
            self._standby.late,
            *(at for at, _ in self._pending_failures.values()),
        ]
        if self._phase == "ready" and not self._fork_server.importing:
            deadlines.append(self._standby.due)
        if self._phase == "starting":
            deadlines += [self._start_deadline, self._clock() + HEALTHY_POLL_INTERVAL_S]
        if self._stop_deadline is not None:
            deadlines.append(self._stop_deadline)
        return min(deadlines)

    def _check_deadlines(self) -> None:
        now = self._clock()
        if self._phase == "starting":
            self._check_start_deadline(now)
        if self._phase == "starting":
            self._check_for_stopped_processes(now)
        for at, end in sorted(self._pending_failures.values(), key=itemgetter(0))[:1]:
            if now >= at:
                self._end_epoch(end())
        if now >= self._stuck_report_at:
            self._report_stuck_processes()
        self._check_standby(now)
        if self._stop_deadline is not None and now >= self._stop_deadline:
            for member in self._all():
                member.process.kill()
            self._stop_deadline = float("inf")

    def _check_start_deadline(self, now: float) -> None:
        unchecked_s = now - max(self._progress_checked_at, self._started_at)
        if unchecked_s >= PROGRESS_INTERVAL_S:
            self._progress_checked_at = now
            if now - self._started_at < MAX_PROGRESS_S and self._is_start_progressing():
                self._start_deadline += unchecked_s
        if now < self._start_deadline:
            return
        # The supervisor itself may have been stopped, so first read the messages that arrived in time.
        for member in list(self._members.values()):
            self._read_status(member)
        if self._phase == "starting":
            late = [m.name for m in self._members.values() if not m.ready]
            self._end_epoch(EpochEnd(f"{', '.join(late)} not ready after {now - self._started_at:.0f} s"))

    def _check_for_stopped_processes(self, now: float) -> None:
        """The frontend detects stopped processes in a serving group. During startup, the supervisor does."""
        stopped = {m.name: m.process.times_run() for m in self._members.values() if m.process.stopped()}
        seen = Observation({}, frozenset(stopped), runs=stopped)
        if (loss := self._start_watch.observe(seen, now)) is not None:
            self._end_epoch(EpochEnd(loss.cause, by_itself=False))

    def _check_standby(self, now: float) -> None:
        if (
            self._phase == "ready"
            and self._standby.members
            and (why := self._why_state_is_unusable(permanent_only=True))
        ):
            self._postpone_standby(why, now)  # it would hold memory for nothing
        if now >= self._standby.late:
            self._postpone_standby(f"its processes were not ready after {self._kevlar.start_timeout:g} s", now)
        if self._phase == "ready" and not self._fork_server.importing and now >= self._standby.due:
            self._start_standby(now)

    # -- an epoch begins

    def _start(self) -> None:
        assert not self._members, f"epoch {self._epoch} is not over"
        if self._standby.members and (why := self._why_not_promotable()):
            self._log(f"warm standby epoch {self._standby.number} is not promoted: {why}")
            self._rule_out("standby", Obstacle("unavailable", why))
            self._discard_standby()
            return
        now = self._started_at = self._clock()
        self._phase, self._ready_at = "starting", None
        self._stuck_report_at, self._stuck_text = float("inf"), ""
        self._start_watch = EpochWatch(self._kevlar, now)
        if self._standby.members:
            self._promote_standby(now)
        else:
            self._rule_out("standby", Obstacle("unavailable", "it has failed before its promotion"))
            self._start_new_processes(now)
        self._report()

    def _start_new_processes(self, now: float) -> None:
        self._standby.on_new_processes()
        self._epoch = self._begin_epoch()
        self._fork_server.begin()
        self._start_deadline = now + self._kevlar.start_timeout
        for slot in self._slots:
            self._members[slot] = self._new_member(slot)
            self._join(self._members[slot])

    def _start_standby(self, now: float) -> None:
        """Start the processes of a warm standby, and let them join its epoch."""
        if why := self._why_no_standby():
            self._postpone_standby(why, now)
            return
        members: dict[str, M] = {}
        try:
            self._standby.begin(self._begin_epoch(ahead=True), members, now)
            self._fork_server.begin()
            for slot in self._slots:
                members[slot] = self._new_member(slot)
        except OSError as error:  # out of processes or disk space; the group serves without a standby
            self._postpone_standby(str(error), now)
            return
        for member in members.values():
            self._join(member)

    def _postpone_standby(self, why: str, now: float) -> None:
        if self._standby.should_log():
            self._log(f"no warm standby for now: {why}")
        if self._standby.members:
            self._standby.failed_at = now
            self._discard_standby()
            self._report()
        self._standby.fail(now)

    def _promote_standby(self, now: float) -> None:
        """Promote the warm standby to the current epoch."""
        self._start_deadline = now + self._standby.promotion_timeout
        self._epoch, self._members = self._standby.take()
        self._log(f"epoch {self._epoch} takes over, {1e3 * (now - self._ended_at):.0f} ms after the last one ended")
        for member in self._members.values():
            self._promote_member(member)

    # -- status messages of members

    def _on_status(self, member: M, message: dict[str, object]) -> None:
        ours = self._members.get(member.name) is member
        status = message.get("status")
        if status in ("error", "not now") and ours and not self._ending:
            cause = f"{member.name} failed to start: {message.get('error', 'unknown error')}"
            self._end_epoch(EpochEnd(cause, facts=msgspec.convert(message.get("facts", {}), FailureFacts)))
        elif status == "error" and not ours:
            who = f"{member.name} (pid {member.process.pid}), which does not serve"
            self._log(f"{who}: {message.get('error', 'unknown error')}")
            if self._is_standby(member):
                self._on_standby_failed()
        elif status == "not now" and self._is_standby(member):
            self._postpone_standby(str(message.get("error", "")), self._clock())
        elif status in ("waits", "ready") and self._is_standby(member):
            self._standby.arrive(member.name)
            if self._standby.is_complete:
                self._report()
        elif status == "ready" and not self._ending:
            self._ready_if_all()

    def _all_ready(self) -> bool:
        return all(m.ready for m in self._members.values())

    def _ready_if_all(self) -> None:
        if self._phase == "starting" and self._members and self._all_ready():
            self._become_ready(self._clock())

    def _become_ready(self, now: float) -> None:
        self._phase, self._ready_at, self._formed = "ready", now, self._how_formed()
        self._standby.serves(now, now - self._started_at)
        self._fork_server.succeeded()
        self._report()
        self._on_ready()
        self._exit_on_failed_start = False
        self._gone_if_empty()

    def _how_formed(self) -> GroupFormed:
        return "ahead" if self._standby.was_promoted else "warm" if self._fork_server.warm else "cold"

    # -- an epoch ends

    def _on_dead(self, member: M, how: str, *, by_itself: bool, hopeless: bool) -> None:
        """A process has exited.

        ``by_itself``: it was not killed. ``hopeless``: its exit status says that every start will fail.
        """
        if self._members.get(member.name) is member:
            if hopeless:
                self._exit_status = EXIT_CONFIG
            if not self._ending:
                self._end_epoch(EpochEnd(how, by_itself=by_itself))
        self._remove(member, how)

    def _remove(self, member: M, how: str) -> None:
        """Forget a process that has exited."""
        if self._members.get(member.name) is member:
            del self._members[member.name]
        elif self._is_standby(member):
            if self._stop_deadline is None:
                self._log(f"{how}: it belonged to the warm standby, which is restarted")
            self._on_standby_failed()
            del self._standby.members[member.name]
            self._discard_standby()
            self._standby.fail(self._standby.failed_at)
            self._report()
        else:
            self._terminating.remove(member)

    def _on_standby_failed(self) -> None:
        """A member of the warm standby has failed. Its SIGQUIT must not end the serving epoch."""
        self._standby.failed_at = self._clock()
        self._pending_failures.pop("quit", None)

    def _on_ending(self, member: M, how: str, *, by_itself: bool) -> None:
        """A process has begun to exit. A warm standby need not wait until the exit is complete."""
        ours = self._members.get(member.name) is member and self._phase == "ready"
        if ours and self._standby.members and not self._why_not_promotable():
            self._end_epoch(EpochEnd(how, by_itself=by_itself))

    def _gone_if_empty(self) -> None:
        if self._standby.was_promoted and self._phase == "ready" and not self._terminating:
            self._on_epoch_gone()  # the epoch that the standby replaced
        if not self._members and self._standby.members and self._on_device and not self._terminating:
            self._on_epoch_gone()  # so that the children of dead members are gone before the promotion
        if not self._members and not self._standby.members:
            self._on_epoch_gone()

    def _end_epoch(self, end: EpochEnd) -> None:
        """The group is lost: report to the frontend, kill what must not survive, and schedule the next start."""
        now = self._ended_at = self._clock()
        served = self._phase == "ready"
        self._was_planned = end.planned
        self._phase, self._cause, self._kind = "down", end.cause, end.kind
        self._pending_failures.clear()
        notes = self._record_outcome(end, now)
        self._obstacles = self._find_obstacles(end) if served else after_failed_start(self._obstacles, end.cause)
        promotes = self._recovery.method == "standby"
        obstacle = self._obstacles.get("standby")
        if served and not end.planned and self._standby.members and obstacle is not None:
            notes.append(f"warm standby epoch {self._standby.number} is not promoted: {obstacle.text}")
        if not promotes:
            self._discard_standby()
        at_once = end.planned or self._epoch == self._urgent_epoch or (promotes and not self._was_refused_early())
        delay = 0.0 if at_once else self._delay()
        self._next_start, self._stuck_report_at = now + delay, now + STUCK_AFTER_S
        if end.kind is not None:
            # Report this before others see processes exit, or they would take those exits for the cause.
            self._report_first()
        self._dismiss(now)
        then = self._what_next(delay)
        if self._standby.members:
            then = f"promoting warm standby epoch {self._standby.number}" + (f" in {delay:g} s" if delay else "")
        self._log(f"epoch {self._epoch} ended: {end.cause}; {'; '.join([then, *notes])}")
        if self._exit_on_failed_start and self._ready_at is None and not self._has_fallback(end):
            self._exit_status = self._exit_status or EXIT_FAILED_START
        if promotes:
            self._terminating += self._members.values()
            self._members = {}
        self._report()

    def _find_obstacles(self, end: EpochEnd) -> Obstacles:
        """After an epoch that has served. A method that is left out is off."""
        return {"standby": self._standby_obstacle(end), "reset": self._fixed_reset_obstacle() or OFF}

    def _standby_obstacle(self, end: EpochEnd) -> Obstacle | None:
        if end.planned and self._standby.is_wanted:
            return OPERATOR
        if not self._standby.members:
            return self._standby.why_absent(self._ended_at)
        why = self._why_not_promotable()
        return Obstacle("unavailable", why) if why else None

    def _fixed_reset_obstacle(self) -> Obstacle | None:
        """Why this group never resets; None if its flags allow that."""
        return OFF

    def _dismiss(self, now: float) -> None:
        """Kill the members of the epoch."""
        for member in self._members.values():
            member.process.kill()

    def _report_stuck_processes(self) -> None:
        """Report killed processes that do not exit, as when they wait in the kernel for a disk or a GPU."""
        self._stuck_report_at = float("inf")
        stuck = [
            f"{member.name} (pid {member.process.pid})" for member in (*self._members.values(), *self._terminating)
        ]
        if stuck and self._phase == "down":
            self._stuck_text = f"{', '.join(stuck)} was killed but has not exited, which delays the next start"
            self._log(self._stuck_text)
            self._report()

    def _what_next(self, delay: float) -> str:
        return f"next start in {delay:g} s"

    def _why_not_promotable(self) -> str:
        """Why the warm standby cannot be promoted; empty if it can."""
        waiting = [member.process for member in self._standby.members.values()]
        held_up = any(process.stopped() or process.ending() for process in waiting)
        return "one of its processes is stopped or exiting" if held_up else self._why_state_is_unusable()

    def _served_for(self) -> float | None:
        """For how many seconds the last epoch served; None if it never became ready."""
        return None if self._ready_at is None else self._ended_at - self._ready_at

    def _probation(self) -> Probation:
        """Of the current epoch."""
        return Probation()

    def _was_refused_early(self) -> bool:
        """Whether the frontend refused the last epoch soon after its start, and so may refuse the next one too."""
        return self._epoch == self._refused_epoch and (self._served_for() or 0.0) < self._kevlar.restart_backoff_max

    def _record_outcome(self, end: EpochEnd, now: float) -> list[str]:
        """Record the outcome in the circuit breakers of the restart methods. Returns the consequences, for the log."""
        if self._ready_at is None and not end.planned and end.by_itself and self._how_formed() in ("warm", "cold"):
            self._fork_server.failed()
        self._standby.ended(self._served_for(), end.by_itself, now)
        if end.planned:
            # An operator usually restarts a group after a repair, so retry the methods that had failed.
            return ["restart methods that had failed are enabled again"] if self._forget_failures(now) else []
        return self._standby.breaker_notes(now)

    def _forget_failures(self, now: float) -> bool:
        """Reset all circuit breakers. Returns whether any was open."""
        return any([self._fork_server.forget(), self._standby.forget(now)])

    def _delay(self) -> float:
        """Seconds until new processes start."""
        return self._backoff.failed(self._served_for() or 0.0)

    def _has_fallback(self, end: EpochEnd) -> bool:
        """Whether a retry may succeed although the first start failed."""
        return end.passing or self._fork_server.suspect

    # -- external events

    def _on_kill_order(self, epoch: int, cause: str, planned: bool, site: Site = "rank") -> None:
        """The frontend has declared an epoch lost, or an operator has asked for a restart."""
        if epoch != self._epoch or not self._members or self._ending:
            return
        if planned:
            self._end_epoch(EpochEnd(cause, planned=True, by_itself=False))
        else:
            # The frontend often reacts to a crash that the supervisor sees a little later, with a more precise cause.
            self._end_soon("order", _EXIT_VISIBLE_S, lambda: replace(self._given_up(cause), facts=FailureFacts(site)))

    def _on_refused(self, epoch: int) -> None:
        """The frontend cannot use ``epoch``, although its processes are ready. A kill order follows."""
        self._refused_epoch = max(epoch, self._refused_epoch)

    def _skip_backoff(self, epoch: int) -> None:
        """Requests are waiting for this group, whose ``epoch`` has ended or is about to, and had made progress."""
        if epoch != self._epoch or epoch == self._urgent_epoch:
            return
        self._urgent_epoch = epoch
        if self._phase == "down" and self._next_start > self._clock():
            self._next_start = self._clock()
            self._log("starting without backoff, because requests wait and no other group serves")

    def _on_quit(self) -> None:
        """A member has sent SIGQUIT, which asks to stop the whole group."""
        # SGLang's scheduler also sends it when it cannot start, and when it loses another rank. So attribute it to a
        # standby member that has just failed, or to a member of the previous epoch that has not exited yet.
        from_other_epoch = bool(self._terminating) or self._clock() - self._standby.failed_at < _QUIT_GRACE_S
        if self._members and not self._ending and not from_other_epoch:
            self._end_soon("quit", _QUIT_GRACE_S, lambda: EpochEnd(self._quit_cause()))

    def _end_soon(self, name: str, seconds: float, end: Callable[[], EpochEnd]) -> None:
        self._pending_failures.setdefault(name, (self._clock() + seconds, end))

    def _given_up(self, cause: str) -> EpochEnd:
        return EpochEnd(cause, by_itself=False)

    def _on_shutdown(self) -> None:
        if self._stop_deadline is None:
            self._stop_deadline = self._clock() + _STOP_TIMEOUT_S
            self._stop()

    def _finished(self) -> bool:
        return not self._all() and (self._stop_deadline is not None or self._exit_status != 0)

    def _stop(self) -> None:
        self._phase, self._cause, self._kind = "stopped", "shutdown", None
        self._pending_failures.clear()
        for member in self._standby.members.values():
            member.process.kill()  # it has nothing to finish
