"""The common base of `warm_standby_world` and `reform_world`: one worker group under its real life cycle and a
frontend's real failure detection.

Processes crash, hang and are stopped, the clock jumps, SIGQUIT is sent, and commands arrive late.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Any

from kevlar_testing.sim.faults import Faults
from kevlar_testing.sim.watching_frontend import DEATH_SEEN_WITHIN, Frontend, Work
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_messages import REPORT_INTERVAL_S, KillGroupMessage
from sglang_kevlar.runtime.supervisor.warm_standby import WarmStandby

SEATS = ("rank0", "rank1", "detokenizer")
#: why the frontend ends an epoch
FENCE, RESTART = "the frontend gave it up", "restart"
#: seconds that the fork server needs for its imports after a crash
IMPORTS = 3.0
#: seconds within which an epoch must end after a member has sent SIGQUIT
QUIT_WITHIN = 2.0
#: seconds of polling to detect a member that is stopped during startup, and one that does not serve in a ready epoch
STOPPED_WITHIN, FOUND_WITHIN = 1.5, 7.0


class GroupProcess:
    """The true state of a process, and the supervisor's view of it (`runtime.supervisor.controller.MemberState`)."""

    def __init__(self, world: GroupWorld, pid: int, name: str, state: str, longest: float) -> None:
        """``longest``: the maximum startup time in seconds."""
        self.world, self.pid, self.name = world, pid, name
        self.state, self.left = state, world.faults.random.uniform(0.1, longest)
        self.is_rank = name.startswith("rank")
        self.halted = self.hung = False
        #: whether a peer has crashed, so that this process can only leave or exit
        self.alone = False
        #: whether a fault has hit the process, so that nothing is expected of it any more
        self.struck = False
        self.work = Work(self)
        #: when it crashed and whether by itself, seconds until a frontend sees that, and when its supervisor does
        self.died_at = self.shows_after = self.seen_at = 0.0
        self.by_itself = False
        self.outbox: deque[dict[str, Any]] = deque()
        #: the epoch that it is in, and the epoch that it was ordered to join
        self.epoch = self.told = 0
        self.ready = False

    @property
    def process(self) -> Any:
        return self

    @property
    def alive(self) -> bool:
        return self.state not in ("dead", "reaped")

    def kill(self) -> None:
        if self.alive:
            self.die(by_itself=False)

    def can_run(self) -> bool:
        return self.alive

    def ending(self) -> bool:
        return not self.alive

    def stopped(self) -> bool:
        return self.halted and self.alive

    def times_run(self) -> int:
        return self.work.runs

    def die(self, by_itself: bool) -> None:
        self.state, self.by_itself = "dead", by_itself
        self.died_at, self.shows_after = self.world.now, self.world.faults.random.uniform(0, DEATH_SEEN_WITHIN)

    def live(self, passed: float) -> None:
        self.work.stopped_looks = self.work.stopped_looks + 1 if self.halted else 0
        if not self.alive or self.halted or self.hung:
            return
        if self.state == "serving" and not self.waits():
            self.work.go_on(passed, self.world.now)
            if self.hung or self.work.traced_for:
                return
        else:
            self.work.traced_for = self.work.limited_for = 0
        self.left -= passed
        getattr(self, f"on_{self.state}")()


class FakeForkServer:
    """The simulated fork server. No process is started while it imports."""

    suspect = warm = False
    left = 0.0

    @property
    def importing(self) -> bool:
        return self.left > 0

    def begin(self, cold: bool = False) -> None: ...
    def failed(self) -> None: ...
    def succeeded(self) -> None: ...
    def forget(self) -> bool:
        return False


class Supervisor:
    """What a simulated supervisor adds to a `runtime.supervisor.controller.EpochController`."""

    #: the method of that name, if the group has it
    standby: WarmStandby[Any] | None = None

    def __init__(self, world: Any, warmth: FakeForkServer, **how: Any) -> None:
        self.world, self.warm = world, warmth
        self.number = 0
        #: the latest time at which the sleeping supervisor wakes up
        self.wakes_at = 0.0
        super().__init__(
            world.args, SEATS, fork_server=warmth, clock=lambda: world.now, exit_on_failed_start=False, **how
        )  # fmt: skip

    def _read_status(self, member: Any) -> None:
        while member.outbox:
            message = member.outbox.popleft()
            member.ready |= message["status"] == "ready"
            self._on_status(member, message)

    def _on_ready(self) -> None:
        self.world.on_ready()

    def report(self) -> None:
        self.world.frontend.report()

    _report_first = report

    def log(self, text: str) -> None:
        self.world.trace.append((self.world.now, text))

    def _quit_cause(self) -> str:
        return "SIGQUIT"

    def turn(self) -> None:
        """One iteration of the supervisor's loop."""
        now, faults = self.world.now, self.world.faults
        ended = [m for m in self._all() if not m.alive and now >= m.seen_at]
        # A member's status message may be late.
        heard = [m for m in self._all() if m.outbox and not faults.chance(0.2)]
        ending = [m for m in self.members.values() if m.ending()] if self.standby and self.standby.members else []
        if not ended and not heard and not ending and now < self.wakes_at:
            return
        if now >= self._start_at():
            self._start()
        for member in heard:
            self._read_status(member)
        for member in ending:
            self.standby.on_ending(member, f"{member.name} ends", by_itself=member.by_itself)
        for member in ended:
            self._read_status(member)
            member.state = "reaped"
            self._on_dead(member, f"{member.name} ended", by_itself=member.by_itself, hopeless=False)
            self.clean_up_if_gone()
        self._check_deadlines()
        self.wakes_at = min(self._next_deadline(), now + REPORT_INTERVAL_S)
        self.report()

    def shut_down(self) -> None:
        self._on_shutdown()
        self.wakes_at = 0.0

    def _stop(self) -> None:
        super()._stop()
        for member in self._all():
            if not member.hung and not member.halted:
                member.kill()


class OverdueEnds:
    """Detects an epoch that continues although it had to end."""

    def __init__(self, start_timeout: float, step: float) -> None:
        self._start_timeout, self._step = start_timeout, step
        self._begun = (0, 0.0)
        #: the epoch in which a member has sent SIGQUIT, and the deadline for the end of that epoch
        self.asked: tuple[int, float] | None = None
        #: polls at which a member was stopped during startup, by pid, and at which a member did not serve
        self._stopped: dict[int, int] = {}
        self._broken = 0

    def ask(self, epoch: int, now: float) -> None:
        self.asked = self.asked or (epoch, now + QUIT_WITHIN)

    def look(self, members: Collection[GroupProcess], phase: str, epoch: int, now: float) -> None:
        if self.asked is not None and (self.asked[0] != epoch or phase in ("down", "stopped")):
            self.asked = None
        assert self.asked is None or now <= self.asked[1] + self._step, "the end that a member asked for does not come"
        if epoch != self._begun[0]:
            self._begun = epoch, now
        starting = phase == "starting" and len(members) > 0
        in_time = now <= self._begun[1] + self._start_timeout + self._step
        assert not starting or in_time, "a start takes too long"
        stopped = {member.pid for member in members if starting and member.stopped()}
        self._stopped = {pid: self._stopped.get(pid, 0) + 1 for pid in stopped}
        longest = max(self._stopped.values(), default=0) * self._step
        assert longest <= STOPPED_WITHIN, "stopped in a start, and not found"
        # While a debugger or a CPU limiter holds a member up, the others may wait for it.
        held_up = any(member.work.held_up for member in members)
        broken = phase == "ready" and not held_up and any(m.state != "serving" or m.hung or m.halted for m in members)
        self._broken = self._broken + 1 if broken else 0
        assert self._broken * self._step <= FOUND_WITHIN, "an epoch goes on in which somebody does not serve"


class GroupWorld:
    """One run, determined by a seed."""

    args: KevlarArgs
    #: seconds of a step
    step_length: float
    #: the probability of a period without events, and its possible lengths in seconds
    calms: tuple[float, tuple[float, ...]]
    #: the probabilities of an operator's restart, and of a member's SIGQUIT
    restarts, quits = 0.0005, 0.0003

    def __init__(self, faults: Faults, group_class: type[Any]) -> None:
        self.faults = faults
        self.now = 1000.0
        #: seconds for which all processes were paused
        self.paused = 0.0
        self.jumped_at = 0.0
        self.processes: list[Any] = []
        self.trace: list[tuple[float, str]] = []
        self.pids = 0
        self.overdue = OverdueEnds(self.args.start_timeout, self.step_length)
        self.frontend = Frontend(self, self.args)
        self.controller = group_class(self)

    def add(self, process_class: type[GroupProcess], *how: Any) -> Any:
        self.pids += 1
        self.processes.append(process_class(self, self.pids, *how))
        return self.processes[-1]

    def step(self) -> None:
        self.faults.next_step()
        passed = self.step_length
        if self.faults.should_inject("clock jumps", 0.003):
            passed = self.faults.random.choice([0.0, 0.5, 5.0])
        if self.calm() and self.faults.event("calm", self.calms[0]):
            self.now += self.faults.random.choice(self.calms[1])
        self.change()
        self.now += passed
        if passed > self.step_length:
            self.jumped_at = self.now
            self.paused += passed - self.step_length
        self.controller.warm.left -= passed
        if self.faults.should_inject("template dies", 0.001):
            self.controller.warm.left = IMPORTS
        for process in list(self.processes):
            # A paused process is paused together with the supervisor.
            process.live(min(passed, self.step_length))
            if process.alive:
                self.harm(process)
        self.frontend.look()
        self.orders()
        self.controller.turn()
        self.processes = [process for process in self.processes if process.state != "reaped"]
        self.check()

    def harm(self, process: Any) -> None:
        faults, controller = self.faults, self.controller
        if process.halted and (faults.over or faults.random.random() < 0.02):
            process.halted = False
        if self.crash(process):
            self.on_fault(process)
        elif not process.halted and faults.should_inject("stopped", 0.0005):
            process.halted = True
            self.on_fault(process)
        elif process.in_epoch and faults.should_inject("SIGQUIT", self.quits):
            self.on_fault(process)
            if (
                not controller.has_ended and not controller.terminating
            ):  # otherwise the last epoch may have sent the signal
                self.overdue.ask(controller.epoch, self.now)
            controller._on_quit()
            controller.wakes_at = 0.0

    def on_fault(self, process: Any) -> None:
        """Record that a fault has hit the process."""
        process.struck = True

    def ends(self, order: KillGroupMessage) -> None:
        """The frontend fences an epoch, or an operator restarts the group."""
        self.controller._on_kill_order(order.epoch, RESTART if order.planned else FENCE, order.planned)
        self.controller.wakes_at = 0.0

    def orders(self) -> None:
        controller = self.controller
        if self.frontend.sees_it_serve() and self.faults.should_inject("operator restarts", self.restarts):
            self.restart()
            assert controller.phase == "down", "an operator's restart is not done"
        if self.faults.should_inject("order for another epoch", 0.001):
            phase = controller.phase
            controller._on_kill_order(controller.epoch - 1, "late", planned=True)
            assert controller.phase == phase, "an order for an epoch that is over ends another"

    def restart(self) -> None:
        self.frontend.restart()

    def check(self) -> None:
        controller = self.controller
        known = [member.pid for member in controller._all()]
        assert len(known) == len(set(known)), "a process in two places"
        assert {p.pid for p in self.processes if p.alive} <= set(known), "a process that nobody knows"
        self.overdue.look(controller.members.values(), controller.phase, controller.epoch, self.now)

    def serves(self) -> bool:
        return self.controller.phase == "ready" and all(
            m.state == "serving" and not m.hung and not m.halted and not m.alone
            for m in self.controller.members.values()
        )

    def calm(self) -> bool:
        """Whether the group serves, and no transition is in progress."""
        waits = self.controller._pending_failures or self.overdue.asked
        return self.serves() and not waits and not any(member.outbox for member in self.controller.members.values())

    def ends_when_told(self) -> None:
        self.controller.shut_down()
        for _ in range(int(10 / self.step_length)):
            self.step()
        assert self.controller._finished(), "it does not end"
