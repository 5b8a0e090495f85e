"""The life cycle of a worker group on its host: when its epochs begin and end, and which processes each one has.

An epoch is *starting* until all its members are ready. Then it serves, until it ends for all members at once. The
controller begins the next one with the first method of its *ladder* that has no obstacle (`RecoveryMethod`). The last
method, new processes, never has one.

The controller is the supervisor without processes, sockets and clock: `runtime.supervisor.main` adds real ones, and
`test/kevlar_testing/sim/group_world.py` simulated ones.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Generic, Protocol, TypeVar

import msgspec

from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_FAILED_START, KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.evidence import FailureFacts, Site
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S, EpochWatch
from sglang_kevlar.core.group_messages import GroupFormed, GroupPhase, LossKind
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.recovery import (
    Method,
    Obstacle,
    Obstacles,
    Probation,
    Recovery,
    after_failed_start,
    choose_recovery,
)

#: the delay between the exit of a process's main thread, which a frontend may see, and the exit of the process
_EXIT_VISIBLE_S = 0.1
#: killed processes that have not exited after this long are reported
STUCK_AFTER_S = 15.0
#: the time between SIGTERM and SIGKILL at shutdown
_STOP_TIMEOUT_S = 5.0
#: how long to wait for the exit of a member that sent SIGQUIT; its exit status says more about the cause
_QUIT_GRACE_S = 2.0
#: how often a start is checked for a download or a compilation, and how much of either is not counted at most
PROGRESS_INTERVAL_S, MAX_PROGRESS_S = 2.0, 12 * 3600.0
#: An epoch that has served this long counts as healthy, and the method that began it as a success.
HEALTHY_AFTER_S = 5.0
#: A start that reuses processes may take this factor times as long as the last start of new ones, and this long anyway.
_STARTUP_TIME_FACTOR, _MIN_REUSE_TIMEOUT_S = 3.0, 10.0


class Running(Protocol):
    """A process, as the controller sees it."""

    @property
    def pid(self) -> int: ...
    def kill(self) -> None: ...
    def signal(self, number: int) -> None: ...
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
    #: whether ``cause`` already says which feature or GPU has failed, as another node's does
    names_culprit: bool = False
    #: the slots whose processes may not take part in the next epoch
    guilty: Collection[str] = ()


class RecoveryMethod(ABC, Generic[M]):
    """One way to begin a group's next epoch. An instance lives as long as its controller.

    When an epoch that has served ends, the controller asks the methods for their `obstacle`, the fastest first. It
    calls `release` on those that have one, and `hold` on the first that has none. It calls that method's `begin` when
    the epoch's members are gone, `delay` is over and `begins_at` has come. A method that finds an obstacle meanwhile
    calls `EpochController.fall_back`. After a failed start, only the last method is left.
    """

    name: Method
    #: False if the ranks stay as they are. The supervisor's plugins hear nothing of such a recovery: they would test
    #: the devices beside the ranks, and take its duration for that of a start.
    starts_ranks = True

    def __init__(self, group: EpochController[M]) -> None:
        self.group = group
        #: counts the epochs that this method has begun in vain
        self.breaker = CircuitBreaker()

    @property
    def processes(self) -> Iterable[M]:
        """The processes that the method keeps outside the current epoch."""
        return ()

    # -- a recovery

    @abstractmethod
    def obstacle(self, end: EpochEnd) -> Obstacle | None:
        """Why the method cannot follow the epoch that has ended, as far as is known yet."""

    def release(self, obstacle: Obstacle) -> None:
        """The method is passed over. Give up the processes that were kept for it."""

    @abstractmethod
    def hold(self) -> None:
        """The method is chosen. Keep the members that it needs, and kill the others."""

    def delay(self) -> float:
        """The backoff in seconds. Each call counts as a failure."""
        return self.group.backoff.failed(self.group.served_s or 0.0)

    def describe(self, delay: float) -> str:
        """What happens next, for the log."""
        return f"next start in {delay:g} s"

    def begins_at(self) -> float:
        """The earliest time for `begin`. Infinite until a process has reported or exited."""
        group = self.group
        is_slot_unsettled = any(member.process.ending() for member in group.kept)
        must_wait = group.terminating or group.fork_server.importing or is_slot_unsettled
        return float("inf") if must_wait else 0.0

    def late_obstacle(self) -> Obstacle | None:
        """What has come in the way since `hold`. Asked right before `begin`."""
        return None

    @abstractmethod
    def begin(self, now: float) -> float:
        """Give the group its next epoch and that epoch's members. Returns the deadline for becoming ready."""

    @property
    @abstractmethod
    def formed(self) -> GroupFormed:
        """How the epoch that this method has begun is reported."""

    def is_last_epoch_gone(self) -> bool:
        """Whether the files and the children of the ended epoch's members can be removed now."""
        return not self.group.members

    def probation(self) -> Probation:
        """Where the current epoch stands in the probation of this method's last recovery, if it has one."""
        return Probation()

    # -- the circuit breaker

    def record(self, end: EpochEnd) -> None:
        """An epoch that this method has begun is over."""
        if (self.group.served_s or 0.0) >= HEALTHY_AFTER_S:
            self.breaker.succeeded()
        elif end.by_itself:
            self.breaker.failed(self.group.ended_at)

    @property
    def suspended_s(self) -> float:
        """For how much longer the circuit breaker is open."""
        return max(0.0, self.breaker.open_until - self.group.clock())

    def describe_suspension(self) -> str:
        """A note for the log, while the circuit breaker is open."""
        return ""

    def forget(self) -> bool:
        """Close the circuit breaker, because an operator may have fixed the cause. Returns whether it was open."""
        was_open = self.suspended_s > 0
        self.breaker.succeeded()
        return was_open

    def may_fix_failed_start(self) -> bool:
        """Whether the method starts differently next time, so that a failed first start must not end the server."""
        return False

    # -- events, which all methods get, whichever has begun the epoch

    def on_ready(self, now: float) -> None: ...

    def on_end(self, end: EpochEnd) -> None:
        """Called before the next method is chosen."""

    def on_status(self, member: M, message: dict[str, object]) -> None: ...

    def on_exit(self, member: M, how: str) -> None:
        """A process has exited. If it is one of `processes`, forget it."""

    def next_deadline(self) -> float:
        return float("inf")

    def check_deadlines(self, now: float) -> None: ...


class EpochController(ABC, Generic[M]):
    """Decides when epochs begin and end. A subclass carries out the decisions, and must never block on a process.

    The recovery methods use the names that have no underscore.
    """

    def __init__(
        self,
        kevlar: KevlarArgs,
        slots: Sequence[str],
        *,
        ladder: Callable[[EpochController[M]], Sequence[RecoveryMethod[M]]],
        ruled_out: Obstacles | None = None,
        fork_server: ForkServerState,
        clock: Callable[[], float],
        exit_on_failed_start: bool,
        on_device: bool = False,
    ) -> None:
        """``slots``: the names of an epoch's members. ``ladder``: creates the group's recovery methods, the fastest
        first. ``ruled_out``: why the flags allow no other method; one that is not named there counts as off.
        ``fork_server``: decides between warm and cold starts. ``clock``: monotonic seconds. ``exit_on_failed_start``:
        whether to give up if the first start fails and no other method is left. ``on_device``: whether members use a
        GPU, where their kernels may keep running until the process has exited completely.
        """
        self.slots = tuple(slots)
        self.ranks = tuple(slot for slot in slots if slot.startswith("rank"))
        self.clock = clock
        self.kevlar = kevlar
        self.fork_server = fork_server
        self._exit_on_failed_start = exit_on_failed_start
        self.on_device = on_device
        self.backoff = Backoff(kevlar.restart_backoff, kevlar.restart_backoff_max)
        self.epoch = 0
        #: members of the current epoch, by slot
        self.members: dict[str, M] = {}
        #: processes that were killed but have not exited yet
        self.terminating: list[M] = []
        self.phase: GroupPhase = "starting"
        self._formed: GroupFormed = "cold"
        #: Pending failure signals, as ``name -> (deadline, cause)``. The epoch ends at the earliest deadline. If a
        #: member exits first, that exit is reported as the cause.
        self._pending_failures: dict[str, tuple[float, Callable[[], EpochEnd]]] = {}
        self.started_at = self.ended_at = 0.0
        #: why the last epoch has ended
        self.last_end = EpochEnd("")
        #: the slots whose processes of that epoch may not take part in the next one
        self.guilty: set[str] = set()
        #: whether an epoch has served and ended, so that later ones are recoveries
        self._has_lost_service = False
        #: how many seconds the last epoch of new processes took to become ready
        self._startup_s = 0.0
        #: when a process outside the current epoch last failed, and so may have sent SIGQUIT
        self._quits_ignored_at = float("-inf")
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
        self._ruled_out = ruled_out or {}
        #: of the recovery that is under way or was the last; None also for a method that has not been asked
        self._obstacles: Obstacles = {}
        self._ladder = ladder(self)
        #: the method that has begun the current epoch, or that begins the next one if it has ended
        self.method = self._ladder[-1]
        self._clear_obstacles()

    @property
    def has_ended(self) -> bool:
        """Whether the epoch is over. Some members may not have exited yet."""
        return self.phase in ("down", "stopped")

    @property
    def is_stopping(self) -> bool:
        """Whether no further epoch will begin."""
        return self._stop_deadline is not None

    @property
    def served_s(self) -> float | None:
        """For how many seconds the last epoch has served; None if it has not become ready."""
        if self._ready_at is None:
            return None
        return (self.clock() if self.phase == "ready" else self.ended_at) - self._ready_at

    @property
    def reuse_timeout_s(self) -> float:
        """How long a start may take if some of its processes run already. One of them may hang."""
        return min(self.kevlar.start_timeout, max(_MIN_REUSE_TIMEOUT_S, _STARTUP_TIME_FACTOR * self._startup_s))

    @property
    def was_refused_early(self) -> bool:
        """Whether the frontend refused the last epoch soon after its start, and so may refuse the next one too."""
        return self.epoch == self._refused_epoch and (self.served_s or 0.0) < self.kevlar.restart_backoff_max

    @property
    def kept(self) -> list[M]:
        """The processes that wait for a later epoch."""
        return [member for method in self._ladder for member in method.processes]

    @property
    def _recovery(self) -> Recovery:
        return choose_recovery(self._obstacles)

    def _probation(self) -> Probation:
        """Of the current epoch."""
        return max(method.probation() for method in self._ladder)

    def _all(self) -> list[M]:
        return [*self.members.values(), *self.kept, *self.terminating]

    def is_member(self, member: M) -> bool:
        return self.members.get(member.name) is member

    def fill(self, kept: dict[str, M], arguments: Sequence[str] = ()) -> None:
        """Let the ``kept`` processes join the epoch that has begun, and new ones in the other slots.

        ``arguments``: for the command lines of new ranks.
        """
        for slot in self.slots:
            self.members[slot] = kept.get(slot) or self.new_member(slot, arguments if slot in self.ranks else ())
            self.join(self.members[slot])

    def terminate(self, members: Iterable[M]) -> None:
        """Kill processes that are no longer members, or that a method no longer keeps."""
        for member in members:
            self.terminating.append(member)
            member.process.kill()

    # -- hooks for subclasses

    @abstractmethod
    def new_member(self, slot: str, arguments: Sequence[str] = ()) -> M:
        """Start a process for a slot, with further ``arguments`` on its command line. Raises OSError."""

    @abstractmethod
    def join(self, member: M) -> None:
        """Order a process to join the epoch that has begun."""

    @abstractmethod
    def _read_status(self, member: M) -> None:
        """Handle the status messages that a process has sent since the last call."""

    @abstractmethod
    def log(self, text: str) -> None: ...

    @abstractmethod
    def begin_epoch(self, ahead: bool = False) -> int:
        """Begin a new epoch, and return its number. `join` then adds its members. Raises OSError.

        ``ahead``: the epoch is a warm standby, whose ranks wait before they touch the memory of the serving epoch.
        """

    def _is_start_progressing(self) -> bool:
        """Whether a download or a compilation has progressed since the last call."""
        return False

    def _on_ranks_lost(self, end: EpochEnd) -> None:
        """The next epoch will not have this one's ranks as they are. Called once, before such a method is asked."""

    @abstractmethod
    def _on_ready(self) -> None:
        """The epoch serves now."""

    @abstractmethod
    def _on_epoch_gone(self) -> None:
        """All members of the previous epoch have exited, so their files can be removed. The next epoch may already
        serve.
        """

    @abstractmethod
    def report(self) -> None:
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
        if self.members or self.is_stopping:
            return float("inf")
        return max(self._next_start, self.method.begins_at())

    def _next_deadline(self) -> float:
        """When `_check_deadlines` has to be called at the latest."""
        deadlines = [
            self._start_at(),
            self._stuck_report_at,
            *(method.next_deadline() for method in self._ladder),
            *(at for at, _ in self._pending_failures.values()),
        ]
        if self.phase == "starting":
            deadlines += [self._start_deadline, self.clock() + HEALTHY_POLL_INTERVAL_S]
        if self._stop_deadline is not None:
            deadlines.append(self._stop_deadline)
        return min(deadlines)

    def _check_deadlines(self) -> None:
        now = self.clock()
        if self.phase == "starting":
            self._check_start_deadline(now)
        if self.phase == "starting":
            self._check_for_stopped_processes(now)
        for at, end in sorted(self._pending_failures.values(), key=itemgetter(0))[:1]:
            if now >= at:
                self.end_epoch(end())
        if now >= self._stuck_report_at:
            self._report_stuck_processes()
        for method in self._ladder:
            method.check_deadlines(now)
        if self._stop_deadline is not None and now >= self._stop_deadline:
            for member in self._all():
                member.process.kill()
            self._stop_deadline = float("inf")

    def _check_start_deadline(self, now: float) -> None:
        unchecked_s = now - max(self._progress_checked_at, self.started_at)
        if unchecked_s >= PROGRESS_INTERVAL_S:
            self._progress_checked_at = now
            may_be_extended = self.method.starts_ranks and now - self.started_at < MAX_PROGRESS_S
            if may_be_extended and self._is_start_progressing():
                self._start_deadline += unchecked_s
        if now < self._start_deadline:
            return
        # The supervisor itself may have been stopped, so first read the messages that arrived in time.
        for member in list(self.members.values()):
            self._read_status(member)
        if self.phase == "starting":
            late = [m.name for m in self.members.values() if not m.ready]
            self.end_epoch(EpochEnd(f"{', '.join(late)} not ready after {now - self.started_at:.0f} s"))

    def _check_for_stopped_processes(self, now: float) -> None:
        """The frontend detects stopped processes in a serving group. During startup, the supervisor does."""
        stopped = {m.name: m.process.times_run() for m in self.members.values() if m.process.stopped()}
        seen = Observation({}, frozenset(stopped), runs=stopped)
        if (loss := self._start_watch.observe(seen, now)) is not None:
            self.end_epoch(EpochEnd(loss.cause, by_itself=False))

    # -- the ladder

    def _clear_obstacles(self) -> None:
        self._obstacles = {**self._ruled_out, **dict.fromkeys(method.name for method in self._ladder[:-1])}

    def rule_out(self, obstacle: Obstacle) -> None:
        """Record why the chosen method has failed. The first reason counts."""
        self._obstacles[self.method.name] = self._obstacles[self.method.name] or obstacle

    def _choose_method(self, candidates: Sequence[RecoveryMethod[M]], has_lost_ranks: bool) -> None:
        """Take the first candidate that has no obstacle. ``has_lost_ranks``: `_on_ranks_lost` was called already."""
        for method in candidates:
            if method.starts_ranks and not has_lost_ranks:
                has_lost_ranks = True
                self._on_ranks_lost(self.last_end)
            obstacle = self._obstacles.get(method.name) or method.obstacle(self.last_end)
            if obstacle is None:
                self.method = method
                return
            self._obstacles[method.name] = obstacle
            method.release(obstacle)

    def _step_down(self, obstacle: Obstacle) -> None:
        self.rule_out(obstacle)
        self._choose_method(self._ladder[self._ladder.index(self.method) :], self.method.starts_ranks)

    def fall_back(self, obstacle: Obstacle) -> None:
        """The method that holds the ended epoch's members cannot begin. Hand them to a slower one."""
        self._step_down(obstacle)
        if self.epoch != self._urgent_epoch:
            self._next_start = self.ended_at + self.method.delay()
        self._stuck_report_at = self.clock() + STUCK_AFTER_S
        self.method.hold()

    # -- an epoch begins

    def _start(self) -> None:
        assert not self.members, f"epoch {self.epoch} is not over"
        while (obstacle := self.method.late_obstacle()) is not None:
            self._step_down(obstacle)
            if self.terminating:
                return
        now = self.started_at = self.clock()
        self.phase, self._ready_at = "starting", None
        self._stuck_report_at, self._stuck_text = float("inf"), ""
        self._start_watch = EpochWatch(self.kevlar, now)
        self._start_deadline = self.method.begin(now)
        self.report()

    # -- status messages of members

    def _on_status(self, member: M, message: dict[str, object]) -> None:
        status = message.get("status")
        if status in ("error", "not now") and self.is_member(member) and not self.has_ended:
            cause = f"{member.name} failed to start: {message.get('error', 'unknown error')}"
            self.end_epoch(EpochEnd(cause, facts=msgspec.convert(message.get("facts", {}), FailureFacts)))
        elif status == "error" and not self.is_member(member):
            who = f"{member.name} (pid {member.process.pid}), which does not serve"
            self.log(f"{who}: {message.get('error', 'unknown error')}")
        elif status == "ready":
            self._ready_if_all()
        for method in self._ladder:
            method.on_status(member, message)

    def _all_ready(self) -> bool:
        return all(m.ready for m in self.members.values())

    def _ready_if_all(self) -> None:
        if self.phase == "starting" and self.members and self._all_ready():
            self._become_ready(self.clock())

    def _become_ready(self, now: float) -> None:
        self.phase, self._ready_at, self._formed = "ready", now, self.method.formed
        if self.method is self._ladder[-1]:
            self._startup_s = now - self.started_at
        for method in self._ladder:
            method.on_ready(now)
        self.fork_server.succeeded()
        self.report()
        self._on_ready()
        self._exit_on_failed_start = False
        self.clean_up_if_gone()

    # -- an epoch ends

    def _on_dead(self, member: M, how: str, *, by_itself: bool, hopeless: bool) -> None:
        """A process has exited.

        ``by_itself``: it was not killed. ``hopeless``: its exit status says that every start will fail.
        """
        if self.is_member(member):
            if hopeless:
                self._exit_status = EXIT_CONFIG
            if not self.has_ended:
                self.end_epoch(EpochEnd(how, by_itself=by_itself))
        for method in self._ladder:
            method.on_exit(member, how)
        if self.is_member(member):
            del self.members[member.name]
        elif member in self.terminating:
            self.terminating.remove(member)

    def clean_up_if_gone(self) -> None:
        """Call this when a process has exited or has left its epoch."""
        if self.method.is_last_epoch_gone():
            self._on_epoch_gone()
        if not self.members and (self._exit_status or self.is_stopping):
            for member in self.kept:
                member.process.kill()

    def end_epoch(self, end: EpochEnd) -> None:
        """The group is lost: report to the frontend, kill what must not survive, and schedule the next start."""
        now = self.ended_at = self.clock()
        self.last_end, self.guilty = end, set(end.guilty)
        if self.phase == "ready":
            self._has_lost_service = True
            self._clear_obstacles()
        else:
            self._obstacles = after_failed_start(self._obstacles, end.cause)
        self.phase, self._cause, self._kind = "down", end.cause, end.kind
        self._pending_failures.clear()
        notes = self._record_outcome(end)
        self._choose_method(self._ladder, has_lost_ranks=False)
        delay = 0.0 if end.planned or self.epoch == self._urgent_epoch else self.method.delay()
        self._next_start, self._stuck_report_at = now + delay, now + STUCK_AFTER_S
        if end.kind is not None:
            # Report this before others see processes exit, or they would take those exits for the cause.
            self._report_first()
        self.method.hold()
        self.log(f"epoch {self.epoch} ended: {end.cause}; {'; '.join([self._what_next(delay), *notes])}")
        if self._exit_on_failed_start and self._ready_at is None and not self._has_fallback(end):
            self._exit_status = self._exit_status or EXIT_FAILED_START
        self.report()

    def _record_outcome(self, end: EpochEnd) -> list[str]:
        """Tell the methods and their circuit breakers. Returns the consequences, for the log."""
        self.method.record(end)
        if end.planned:
            # An operator usually restarts a group after a repair, so retry the methods that had failed.
            were_open = [method.forget() for method in self._ladder]
            notes = ["restart methods that had failed are enabled again"] if any(were_open) else []
        else:
            notes = [method.describe_suspension() for method in self._ladder if method.suspended_s]
        for method in self._ladder:
            method.on_end(end)
        return list(filter(None, notes))

    def _report_stuck_processes(self) -> None:
        """Report killed processes that do not exit, as when they wait in the kernel for a disk or a GPU."""
        self._stuck_report_at = float("inf")
        stuck = [f"{member.name} (pid {member.process.pid})" for member in (*self.members.values(), *self.terminating)]
        if stuck and self.phase == "down":
            self._stuck_text = f"{', '.join(stuck)} was killed but has not exited, which delays the next start"
            self.log(self._stuck_text)
            self.report()

    def _what_next(self, delay: float) -> str:
        return self.method.describe(delay)

    def _has_fallback(self, end: EpochEnd) -> bool:
        """Whether a retry may succeed although the first start failed."""
        return end.passing or self.method.may_fix_failed_start()

    # -- external events

    def _on_kill_order(self, epoch: int, cause: str, planned: bool, site: Site = "rank") -> None:
        """The frontend has declared an epoch lost, or an operator has asked for a restart."""
        if epoch != self.epoch or not self.members or self.has_ended:
            return
        if planned:
            self.end_epoch(EpochEnd(cause, planned=True, by_itself=False))
        else:
            # The frontend often reacts to a crash that the supervisor sees a little later, with a more precise cause.
            self.end_soon("order", _EXIT_VISIBLE_S, lambda: replace(self._given_up(cause), facts=FailureFacts(site)))

    def _on_refused(self, epoch: int) -> None:
        """The frontend cannot use ``epoch``, although its processes are ready. A kill order follows."""
        self._refused_epoch = max(epoch, self._refused_epoch)

    def _skip_backoff(self, epoch: int) -> None:
        """Requests are waiting for this group, whose ``epoch`` has ended or is about to, and had made progress."""
        if epoch != self.epoch or epoch == self._urgent_epoch:
            return
        self._urgent_epoch = epoch
        if self.phase == "down" and self._next_start > self.clock():
            self._next_start = self.clock()
            self.log("starting without backoff, because requests wait and no other group serves")

    def _on_quit(self) -> None:
        """A member has sent SIGQUIT, which asks to stop the whole group."""
        # SGLang's scheduler also sends it when it cannot start, and when it loses another rank. So attribute it to a
        # standby member that has just failed, or to a member of the previous epoch that has not exited yet.
        from_other_epoch = bool(self.terminating) or self.clock() - self._quits_ignored_at < _QUIT_GRACE_S
        if self.members and not self.has_ended and not from_other_epoch:
            self.end_soon("quit", _QUIT_GRACE_S, lambda: EpochEnd(self._quit_cause()))

    def ignore_quits(self, also_pending: bool) -> None:
        """A process outside the current epoch has failed. Its SIGQUIT must not end this epoch."""
        self._quits_ignored_at = self.clock()
        if also_pending:
            self._pending_failures.pop("quit", None)

    def end_soon(self, name: str, seconds: float, end: Callable[[], EpochEnd]) -> None:
        """End the epoch after ``seconds``, unless it ends earlier for a cause that says more."""
        self._pending_failures.setdefault(name, (self.clock() + seconds, end))

    def _given_up(self, cause: str) -> EpochEnd:
        # When several members hang, the cause is unknown. But members that are stopped or exiting can be identified.
        guilty = [m.name for m in self.members.values() if m.process.stopped() or m.process.ending()]
        return EpochEnd(cause, by_itself=False, guilty=guilty or list(self.members))

    def _on_shutdown(self) -> None:
        if self._stop_deadline is None:
            self._stop_deadline = self.clock() + _STOP_TIMEOUT_S
            self._stop()

    def _finished(self) -> bool:
        return not self._all() and (self.is_stopping or self._exit_status != 0)

    def _stop(self) -> None:
        self.phase, self._cause, self._kind = "stopped", "shutdown", None
        self._pending_failures.clear()
        for member in self.kept:
            member.process.kill()  # it has nothing to finish
