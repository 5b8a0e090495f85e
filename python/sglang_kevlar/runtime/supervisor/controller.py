"""The life of a worker group on its host: when its epochs begin and end, and of which processes each is made.

An epoch is *starting* until all its members are ready. Then it serves, until it ends for all members at once. Where
the next epoch was made ahead (`runtime.supervisor.warm_standby`), it takes over as soon as no member of the last one
can write any more. Else new processes start when no member of the last one is left.

This class is the supervisor without processes, sockets and clock: `runtime.supervisor.main` adds real ones, and
`test/sim/ahead_world.py` simulated ones.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Generic, Protocol, TypeVar

from sglang_kevlar.config.plan import EXIT_CONFIG, EXIT_FAILED_START, KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.failure_detection import CALM_INTERVAL, EpochWatch
from sglang_kevlar.core.group_messages import GroupFormed, GroupPhase, LossKind
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.runtime.supervisor.warm_standby import WarmStandby

#: seconds that pass between the end of a process's first thread, which a frontend may see, and the end of the process
_END_SHOWS_WITHIN = 0.1
#: seconds between two looks whether killed processes can still run, and how much longer each may make the wait
_LOOK, _LOOK_SHARE = 0.0005, 0.01
#: seconds after which we tell that killed processes have not ended
_ENDS_WITHIN = 15.0
#: seconds between SIGTERM and SIGKILL at shutdown
_STOP_TIMEOUT = 5.0
#: seconds for which we wait for the end of a member that sent SIGQUIT: how it ends says more about the cause
_QUIT_GRACE = 2.0


class Running(Protocol):
    """A process as the life cycle of its group sees it."""

    @property
    def pid(self) -> int: ...
    def kill(self) -> None: ...
    def ending(self) -> bool: ...
    def can_run(self) -> bool: ...
    def stopped(self) -> bool: ...
    def times_run(self) -> int: ...


class MemberState(Protocol):
    """A process that has a seat in the group, such as rank 1, or that waits for one."""

    name: str
    #: whether the process serves in its epoch
    ready: bool

    @property
    def process(self) -> Running: ...


M = TypeVar("M", bound=MemberState)


class ForkServerState(Protocol):
    """What is known of warm starts: of forking processes from one that has the imports
    (`runtime.supervisor.forkserver_client`)."""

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
    #: whether nothing outside the group ended the epoch
    by_itself: bool = True
    #: how the group was lost, if only this process can know that
    kind: LossKind | None = None
    #: whether another try is worth it if this was the first start
    passing: bool = False


class EpochController(ABC, Generic[M]):
    """Decides when epochs begin and end. A subclass carries the decisions out, and must not wait for a process."""

    def __init__(
        self,
        kevlar: KevlarArgs,
        seats: Sequence[str],
        *,
        makes_next: bool,
        warmth: ForkServerState,
        clock: Callable[[], float],
        exit_on_failed_start: bool,
        on_device: bool = False,
    ) -> None:
        """``seats``: names of the members of an epoch. ``makes_next``: the next epoch is made while this one serves.
        ``clock``: monotonic seconds.
        ``on_device``: members use a GPU, where what they have launched may run until nothing is left of them."""
        self._seats = tuple(seats)
        self._clock = clock
        self._kevlar = kevlar
        self._warmth = warmth
        self._exit_on_failed_start = exit_on_failed_start
        self._on_device = on_device
        self._backoff = Backoff(kevlar.restart_backoff, kevlar.restart_backoff_max)
        self._epoch = 0
        #: members of the current epoch, by seat
        self._members: dict[str, M] = {}
        self._next = WarmStandby[M](makes_next, kevlar.start_timeout)
        #: processes that were killed but have not ended yet
        self._terminating: list[M] = []
        self._phase: GroupPhase = "starting"
        self._formed: GroupFormed = "cold"
        #: Signs that the epoch has to end: when it does, unless the death of a member explains them before, and why.
        self._pending_failures: dict[str, tuple[float, Callable[[], EpochEnd]]] = {}
        self._started_at = self._ended_at = 0.0
        #: whether somebody had asked for the end of the last epoch
        self._was_planned = False
        self._cause = ""
        self._kind: LossKind | None = None
        self._ready_at: float | None = None
        self._start_deadline = float("inf")
        self._start_watch = EpochWatch(kevlar, 0.0)
        self._next_start = 0.0
        #: the epoch after whose end there is no backoff
        self._urgent_epoch = -1
        #: when to tell who of the last epoch has not ended, and what was told
        self._tell_at = float("inf")
        self._who_stays = ""
        #: when processes are killed that do not end by themselves, once the group shuts down
        self._stop_deadline: float | None = None
        self._exit_status = 0
        self._prepare()

    def _prepare(self) -> None:
        """Make what a subclass needs for decisions of its own."""

    @property
    def _ending(self) -> bool:
        """Whether the epoch is over. Members may be left that have not ended yet."""
        return self._phase in ("down", "stopped")

    def _all(self) -> list[M]:
        return [*self._members.values(), *self._next.members.values(), *self._terminating]

    def _is_next(self, member: M) -> bool:
        return self._next.members.get(member.name) is member

    def _give_up_next(self) -> None:
        for member in self._next.give_up():
            self._terminating.append(member)
            member.process.kill()

    # -- what a subclass does

    @abstractmethod
    def _new_member(self, seat: str) -> M:
        """Start a process for a seat."""

    @abstractmethod
    def _join(self, member: M) -> None:
        """Order a process to take part in the epoch that has begun."""

    @abstractmethod
    def _let_go_on(self, member: M) -> None:
        """Tell a process that has joined an epoch ahead that the other epoch has ended."""

    @abstractmethod
    def _hear(self, member: M) -> None:
        """Read what a process has said since the last time."""

    @abstractmethod
    def _log(self, text: str) -> None: ...

    @abstractmethod
    def _begin_epoch(self, ahead: bool = False) -> int:
        """Begin a new epoch, and return its number. Its members are told with `_join`. Raises OSError.

        ``ahead``: another epoch serves, and each rank waits before it would use what that one uses."""

    def _why_no_next(self) -> str:
        """Why the next epoch cannot be made now; empty if it can."""
        return ""

    def _why_nothing_is_left(self, lasting: bool = False) -> str:
        """Why another epoch cannot go on with what this one has left; empty if it can. ``lasting``: only a reason that
        stays."""
        return ""

    @abstractmethod
    def _on_ready(self) -> None:
        """The epoch serves now."""

    @abstractmethod
    def _on_epoch_gone(self) -> None:
        """No member is left of the last epoch, so what dead members left behind can be removed. The next one may serve
        already."""

    @abstractmethod
    def _report(self) -> None:
        """Tell the frontend how the group is."""

    @abstractmethod
    def _report_first(self) -> None:
        """Tell the frontend how the group is, and make sure that it knows before it can see any consequence."""

    @abstractmethod
    def _quit_cause(self) -> str:
        """Why a member sent SIGQUIT, which asks for the end of the whole group."""

    # -- deadlines

    def _start_at(self) -> float:
        """When the next epoch may start, as far as is known now."""
        if self._members or self._stop_deadline is not None:
            return float("inf")
        if self._next.members and self._on_device:
            return float("inf") if self._terminating else self._next_start  # we are called again when one has ended
        if self._next.members:
            # It takes a process with much memory long to end. But it writes nothing once none of its threads can run.
            quiet = not any(member.process.can_run() for member in self._terminating)
            now = self._clock()
            return self._next_start if quiet else now + max(_LOOK, _LOOK_SHARE * (now - self._ended_at))
        return float("inf") if self._terminating or self._warmth.importing else self._next_start

    def _next_deadline(self) -> float:
        """When `_check_deadlines` has to be called at the latest."""
        deadlines = [
            self._start_at(),
            self._tell_at,
            self._next.late,
            *(at for at, _ in self._pending_failures.values()),
        ]
        if self._phase == "ready" and not self._warmth.importing:
            deadlines.append(self._next.due)
        if self._phase == "starting":
            deadlines += [self._start_deadline, self._clock() + CALM_INTERVAL]
        if self._stop_deadline is not None:
            deadlines.append(self._stop_deadline)
        return min(deadlines)

    def _check_deadlines(self) -> None:
        now = self._clock()
        if self._phase == "starting" and now >= self._start_deadline:
            # This process itself may have been stopped. So first read what the members said in time.
            for member in list(self._members.values()):
                self._hear(member)
            if self._phase == "starting":
                late = [m.name for m in self._members.values() if not m.ready]
                self._end_epoch(EpochEnd(f"{', '.join(late)} not ready after {now - self._started_at:.0f} s"))
        if self._phase == "starting":
            # The frontend finds stopped processes in a group that serves. In a group that starts, we do.
            stopped = {m.name: m.process.times_run() for m in self._members.values() if m.process.stopped()}
            seen = Observation({}, frozenset(stopped), runs=stopped)
            if (loss := self._start_watch.observe(seen, now)) is not None:
                self._end_epoch(EpochEnd(loss.cause, by_itself=False))
        for at, end in sorted(self._pending_failures.values(), key=itemgetter(0))[:1]:
            if now >= at:
                self._end_epoch(end())
        if now >= self._tell_at:
            self._tell_who_stays()
        if self._phase == "ready" and self._next.members and (why := self._why_nothing_is_left(lasting=True)):
            self._cannot_make_next(why, now)  # and it would take memory for nothing
        if now >= self._next.late:
            self._cannot_make_next(f"its processes were not ready after {self._kevlar.start_timeout:g} s", now)
        if self._phase == "ready" and not self._warmth.importing and now >= self._next.due:
            self._make_next(now)
        if self._stop_deadline is not None and now >= self._stop_deadline:
            for member in self._all():
                member.process.kill()
            self._stop_deadline = float("inf")

    # -- an epoch begins

    def _start(self) -> None:
        assert not self._members, f"epoch {self._epoch} is not over"
        if self._next.members and (why := self._why_next_is_unfit()):
            self._log(why)
            self._give_up_next()
            return
        now = self._started_at = self._clock()
        self._phase, self._ready_at = "starting", None
        self._tell_at, self._who_stays = float("inf"), ""
        self._start_watch = EpochWatch(self._kevlar, now)
        if self._next.members:
            self._take_over(now)
        else:
            self._start_anew(now)
        self._report()

    def _start_anew(self, now: float) -> None:
        self._next.starts_anew()
        self._epoch = self._begin_epoch()
        self._warmth.begin()
        self._start_deadline = now + self._kevlar.start_timeout
        for seat in self._seats:
            self._members[seat] = self._new_member(seat)
            self._join(self._members[seat])

    def _make_next(self, now: float) -> None:
        """Start the processes of the next epoch, and let them join it."""
        if why := self._why_no_next():
            self._cannot_make_next(why, now)
            return
        members: dict[str, M] = {}
        try:
            self._next.begin(self._begin_epoch(ahead=True), members, now)
            self._warmth.begin()
            for seat in self._seats:
                members[seat] = self._new_member(seat)
        except OSError as error:  # the machine or its disk is full, and the group serves without
            self._cannot_make_next(str(error), now)
            return
        for member in members.values():
            self._join(member)

    def _cannot_make_next(self, why: str, now: float) -> None:
        if self._next.say_once():
            self._log(f"the next epoch is not made ahead now: {why}")
        if self._next.members:
            self._next.failed_at = now
            self._give_up_next()
            self._report()
        self._next.fail(now)

    def _take_over(self, now: float) -> None:
        """The epoch that was made ahead goes on in place of the last one."""
        self._start_deadline = now + self._next.takes_over_within
        self._epoch, self._members = self._next.take()
        self._log(f"epoch {self._epoch} takes over, {1e3 * (now - self._ended_at):.0f} ms after the last one ended")
        for member in self._members.values():
            self._let_go_on(member)

    # -- what members say

    def _on_said(self, member: M, message: dict[str, object]) -> None:
        ours = self._members.get(member.name) is member
        status = message.get("status")
        if status in ("error", "not now") and ours and not self._ending:
            self._end_epoch(EpochEnd(f"{member.name} failed to start: {message.get('error', 'unknown error')}"))
        elif status == "error" and not ours:
            who = f"{member.name} (pid {member.process.pid}), which does not serve"
            self._log(f"{who}: {message.get('error', 'unknown error')}")
            if self._is_next(member):
                self._next_failed()
        elif status == "not now" and self._is_next(member):
            self._cannot_make_next(str(message.get("error", "")), self._clock())
        elif status in ("waits", "ready") and self._is_next(member):
            self._next.arrive(member.name)
            if self._next.is_complete:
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
        self._next.serves(now, now - self._started_at)
        self._warmth.succeeded()
        self._report()
        self._on_ready()
        self._exit_on_failed_start = False
        self._gone_if_empty()

    def _how_formed(self) -> GroupFormed:
        return "ahead" if self._next.took_over else "warm" if self._warmth.warm else "cold"

    # -- an epoch ends

    def _on_dead(self, member: M, how: str, *, by_itself: bool, hopeless: bool) -> None:
        """A process has ended. ``by_itself``: nobody killed it.
        ``hopeless``: its exit status says that every start fails."""
        if self._members.get(member.name) is member:
            if hopeless:
                self._exit_status = EXIT_CONFIG
            if not self._ending:
                self._end_epoch(EpochEnd(how, by_itself=by_itself))
        self._remove(member, how)

    def _remove(self, member: M, how: str) -> None:
        """Forget a process that has ended."""
        if self._members.get(member.name) is member:
            del self._members[member.name]
        elif self._is_next(member):
            if self._stop_deadline is None:
                self._log(f"{how}: it was of the next epoch, which is made anew")
            self._next_failed()
            del self._next.members[member.name]
            self._give_up_next()
            self._next.fail(self._next.failed_at)
            self._report()
        else:
            self._terminating.remove(member)

    def _next_failed(self) -> None:
        """A process of the next epoch cannot go on. SGLang's scheduler then asks for the end of all processes."""
        self._next.failed_at = self._clock()
        self._pending_failures.pop("quit", None)

    def _on_ending(self, member: M, how: str, *, by_itself: bool) -> None:
        """A process ends. The next epoch need not wait until all of it is gone."""
        ours = self._members.get(member.name) is member and self._phase == "ready"
        if ours and self._next.members and not self._why_next_is_unfit():
            self._end_epoch(EpochEnd(how, by_itself=by_itself))

    def _gone_if_empty(self) -> None:
        if self._next.took_over and self._phase == "ready" and not self._terminating:
            self._on_epoch_gone()  # that is: the one before this one
        if not self._members and self._next.members and self._on_device and not self._terminating:
            self._on_epoch_gone()  # so that nothing is left either that dead members have started
        if not self._members and not self._next.members:
            self._on_epoch_gone()

    def _end_epoch(self, end: EpochEnd) -> None:
        """The group is lost: tell the frontend, kill what must not live on, and plan the next start."""
        now = self._ended_at = self._clock()
        served = self._phase == "ready"
        self._was_planned = end.planned
        self._phase, self._cause, self._kind = "down", end.cause, end.kind
        self._pending_failures.clear()
        news = self._learn(end, now)
        goes_on = served and not end.planned and bool(self._next.members)
        if goes_on and (why := self._why_next_is_unfit()):
            goes_on = False
            news.append(why)
        if not goes_on:
            self._give_up_next()
        delay = 0.0 if end.planned or goes_on or self._epoch == self._urgent_epoch else self._delay()
        self._next_start, self._tell_at = now + delay, now + _ENDS_WITHIN
        if end.kind is not None:
            # Tell this before others can see processes end, or they take those for the cause.
            self._report_first()
        self._dismiss(now)
        then = f"epoch {self._next.number} goes on" if self._next.members else self._what_next(delay)
        self._log(f"epoch {self._epoch} ended: {end.cause}; {'; '.join([then, *news])}")
        if self._exit_on_failed_start and self._ready_at is None and not self._has_another_way(end):
            self._exit_status = self._exit_status or EXIT_FAILED_START
        if goes_on:
            self._terminating += self._members.values()
            self._members = {}
        self._report()

    def _dismiss(self, now: float) -> None:
        """End the members of the epoch."""
        for member in self._members.values():
            member.process.kill()

    def _tell_who_stays(self) -> None:
        """A process that waits in the kernel for a disk or a GPU does not end when it is killed."""
        self._tell_at = float("inf")
        stay = [f"{member.name} (pid {member.process.pid})" for member in (*self._members.values(), *self._terminating)]
        if stay and self._phase == "down":
            self._who_stays = f"{', '.join(stay)} was killed and does not end, and the next start has to wait for that"
            self._log(self._who_stays)
            self._report()

    def _what_next(self, delay: float) -> str:
        return f"next start in {delay:g} s"

    def _why_next_is_unfit(self) -> str:
        """Why the epoch that was made ahead cannot take over. Empty if it can."""
        waiting = [member.process for member in self._next.members.values()]
        held_up = any(process.stopped() or process.ending() for process in waiting)
        why = "one of its processes is stopped, or ends" if held_up else self._why_nothing_is_left()
        return f"epoch {self._next.number}, which was made ahead, is not used: {why}" if why else ""

    def _served_for(self) -> float | None:
        """For how many seconds the last epoch served; None if it never became ready."""
        return None if self._ready_at is None else self._ended_at - self._ready_at

    def _learn(self, end: EpochEnd, now: float) -> list[str]:
        """Remember which ways of starting failed. Returns the consequences as texts for the log."""
        if self._ready_at is None and not end.planned and end.by_itself and self._how_formed() in ("warm", "cold"):
            self._warmth.failed()
        self._next.ended(self._served_for(), end.by_itself, now)
        if end.planned:
            # An operator mostly asks for a restart after a repair. So try again what had failed.
            return ["what was set aside is tried again"] if self._forget_failures(now) else []
        return self._next.set_aside(now)

    def _forget_failures(self, now: float) -> bool:
        """Returns whether something was set aside because of them."""
        return any([self._warmth.forget(), self._next.forget(now)])

    def _delay(self) -> float:
        """Seconds until new processes start."""
        return self._backoff.failed(self._served_for() or 0.0)

    def _has_another_way(self, end: EpochEnd) -> bool:
        """Whether another start is worth it although the first one failed."""
        return end.passing or self._warmth.suspect

    # -- from outside

    def _on_kill_order(self, epoch: int, cause: str, planned: bool) -> None:
        """The frontend gives an epoch up, or an operator wants a new one."""
        if epoch != self._epoch or not self._members or self._ending:
            return
        if planned:
            self._end_epoch(EpochEnd(cause, planned=True, by_itself=False))
        else:
            # The frontend often reacts to a death that we see a little later, and whose cause we know better.
            self._end_soon("order", _END_SHOWS_WITHIN, lambda: self._given_up(cause))

    def _skip_backoff(self, epoch: int) -> None:
        """Requests are waiting for this group, whose ``epoch`` has ended or is about to, and had made progress."""
        if epoch != self._epoch or epoch == self._urgent_epoch:
            return
        self._urgent_epoch = epoch
        if self._phase == "down" and self._next_start > self._clock():
            self._next_start = self._clock()
            self._log("starting without backoff, because requests wait and no other group serves")

    def _on_quit(self) -> None:
        """A member asks for the end of the whole group."""
        # SGLang's scheduler does that, too, when it cannot start, and when it loses another rank. So if one of the next
        # epoch has just failed, or one of the last epoch has not ended yet, it was that.
        of_another = bool(self._terminating) or self._clock() - self._next.failed_at < _QUIT_GRACE
        if self._members and not self._ending and not of_another:
            self._end_soon("quit", _QUIT_GRACE, lambda: EpochEnd(self._quit_cause()))

    def _end_soon(self, sign: str, seconds: float, end: Callable[[], EpochEnd]) -> None:
        self._pending_failures.setdefault(sign, (self._clock() + seconds, end))

    def _given_up(self, cause: str) -> EpochEnd:
        return EpochEnd(cause, by_itself=False)

    def _on_shutdown(self) -> None:
        if self._stop_deadline is None:
            self._stop_deadline = self._clock() + _STOP_TIMEOUT
            self._stop()

    def _finished(self) -> bool:
        return not self._all() and (self._stop_deadline is not None or self._exit_status != 0)

    def _stop(self) -> None:
        self._phase, self._cause, self._kind = "stopped", "shutdown", None
        self._pending_failures.clear()
        for member in self._next.members.values():
            member.process.kill()  # it has nothing to finish
