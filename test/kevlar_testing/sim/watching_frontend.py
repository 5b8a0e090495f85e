"""The frontend of a simulated group, with the real membership and failure detection.

They observe the group's processes through delayed and duplicated reports, and by polling. The true state of each
process is known, so every reported loss can be classified as correct or as a false alarm.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import MAX_TICK_S
from sglang_kevlar.core.group_messages import GroupReportMessage, KillGroupMessage, ProcessRef
from sglang_kevlar.core.heartbeat import CpuTime, Heartbeat, Observation, Phase
from sglang_kevlar.core.membership import Event, GroupLost, GroupMembership, GroupReady

if TYPE_CHECKING:
    from kevlar_testing.sim.group_world import GroupProcess, GroupWorld

#: seconds between a crash and the moment when the frontend sees it
DEATH_SEEN_WITHIN = 0.2
#: polls for which a process is held up: as by a stack dump, and for longer than a phase may last
HELD_UP_LOOKS = (2, 100, 400)


class Work:
    """What a process does while it serves, as its heartbeat shows it."""

    def __init__(self, process: GroupProcess) -> None:
        self._process, self._faults = process, process.world.faults
        #: polls for which a debugger keeps it stopped, or a CPU limiter stops and continues it between any two polls
        self.traced_for = self.limited_for = 0
        #: how often it has run, and polls since it was stopped
        self.runs = self.stopped_looks = 0
        self.cpu = self._left = 0.0
        self._starved = False
        self.beat = Heartbeat(Phase.IDLE, 0, 0, 0, 0)

    @property
    def held_up(self) -> bool:
        return self.traced_for > 0 or self.limited_for > 0

    def go_on(self, ran: float, now: float) -> None:
        process, faults = self._process, self._faults
        self.runs += 1
        if self.traced_for:
            self.traced_for -= 1
            return
        if self.limited_for:
            self.limited_for -= 1
            ran *= 0.1
        elif faults.should_inject("debugger", 0.0005):
            self.traced_for = faults.random.choice(HELD_UP_LOOKS)
        elif faults.should_inject("CPU limiter", 0.0005):
            self.limited_for = faults.random.choice(HELD_UP_LOOKS)
        process.struck |= self.held_up
        self._left -= ran * (0.3 if self._starved else 1.0)
        self.cpu += ran * (1.0 if self._starved else 0.5)
        if self._left <= 0:
            phase = faults.random.choice(
                [Phase.IDLE, Phase.FORWARD, Phase.CONTROL] if process.is_rank else [Phase.LISTENING]
            )
            tokens = faults.random.randrange(1000) if phase in (Phase.FORWARD, Phase.CONTROL) else 0
            limit = self._process.world.args.hang_timeout + tokens / 1000
            self._starved = faults.should_inject("slow", 0.2)
            # Starved ones take 3.3 times as long and are given 4 times, less what they are stopped or not yet sampled.
            longest = limit * (0.4 if self._starved else 0.6)
            self._left = faults.random.uniform(0, longest if faults.chance(0.3) else 0.2)
            ns = int(now * 1e9)
            self.beat = Heartbeat(phase, tokens, ns, ns, self.beat.steps + 1)
            if phase in (Phase.FORWARD, Phase.LISTENING) and faults.should_inject("hang", 0.002):
                process.hung = process.struck = True
                self.traced_for = self.limited_for = 0


class Frontend:
    def __init__(self, world: GroupWorld, args: KevlarArgs) -> None:
        self._world, self._faults = world, world.faults
        self.membership = GroupMembership(args)
        #: polls for which a process must be seen stopped before the grace period can end, however long our own pauses
        self._least_stop = int(args.stop_grace / MAX_TICK_S) + 2
        self._reports: deque[tuple[GroupReportMessage, dict[str, GroupProcess]]] = deque()
        #: the processes of the last report
        self._watched: dict[str, GroupProcess] = {}
        self._ready: set[int] = set()
        #: epochs that were lost, and why
        self.lost: dict[int, str] = {}

    # ---- what it sees --------------------------------------------------------------------------------------------

    def report(self) -> None:
        """The supervisor reports."""
        controller = self._world.controller
        members = {} if controller.phase in ("down", "stopped") else dict(controller.members)
        refs = [ProcessRef(name, member.pid, 1) for name, member in members.items()]
        supervisor = ProcessRef("supervisor", 1, 1)
        said = GroupReportMessage(
            group=0, epoch=controller.epoch, phase=controller.phase, supervisor=supervisor, members=refs
        )
        self._reports.append((said, members))

    def look(self) -> None:
        while self._reports and not self._faults.should_inject("report delayed", 0.1):
            said, members = self._reports.popleft()
            self._watched = members
            for _ in range(1 + self._faults.should_inject("report doubled", 0.02)):
                self._act(self.membership.on_report(said, self._world.now))
        lifecycle = self.membership.groups[0].lifecycle
        for name, process in list(self._watched.items()):
            if not process.alive and self._world.now >= process.died_at + process.shows_after:
                del self._watched[name]
                self._act(self.membership.on_process_exit(0, lifecycle.epoch, name, self._world.now))
        # Like the monitor, it polls less often while nothing seems wrong.
        if lifecycle.is_ready and (lifecycle.suspicions or self._faults.step % 2):
            seen = self._observation()
            self._act(self.membership.on_observation(0, lifecycle.epoch, seen, self._world.now))

    def _observation(self) -> Observation:
        alive = {name: process for name, process in self._watched.items() if process.alive}
        old = {name: p for name, p in alive.items() if self._world.now - p.work.beat.phase_start_ns / 1e9 > 0.5}
        return Observation(
            {name: p.work.beat for name, p in alive.items() if not self._faults.should_inject("beat not read", 0.01)},
            frozenset(name for name, p in alive.items() if p.halted or p.work.limited_for),
            {name: CpuTime(p.work.cpu) for name, p in old.items()},
            frozenset(name for name, p in alive.items() if p.work.traced_for),
            {name: p.work.runs for name, p in alive.items()},
        )

    def sees_it_serve(self) -> bool:
        controller, lifecycle = self._world.controller, self.membership.groups[0].lifecycle
        return controller.phase == "ready" and lifecycle.epoch == controller.epoch and lifecycle.is_ready

    def restart(self) -> None:
        """An operator asks for another epoch."""
        epoch = self._world.controller.epoch
        self._act(self.membership.declare_lost(0, epoch, "restart", self._world.now, planned=True))

    # ---- what it decides -----------------------------------------------------------------------------------------

    def _act(self, events: list[Event]) -> None:
        for event in events:
            self._world.trace.append((self._world.now, str(event)))
            if isinstance(event, GroupReady):
                assert event.epoch not in self._ready, "ready twice"
                self._ready.add(event.epoch)
            elif isinstance(event, GroupLost):
                assert event.epoch in self._ready and event.epoch not in self.lost, "lost twice, or never ready"
                self.lost[event.epoch] = event.kind
                self._judge(event)
            elif isinstance(event, KillGroupMessage):
                assert event.epoch not in self._ready or event.epoch in self.lost, "killed without a loss"
                self._world.ends(event)

    def _judge(self, event: GroupLost) -> None:
        """Was it right?"""
        controller, processes = self._world.controller, self._watched.values()
        if event.kind == "stopped":
            assert any(p.work.stopped_looks >= self._least_stop for p in processes), f"a false alarm: {event.cause}"
        elif event.kind == "hang":
            broken = any(p.hung or p.halted or p.alone or p.state != "serving" for p in processes)
            assert broken, f"a false alarm: {event.cause}"
        elif event.kind == "report":
            assert controller.epoch > event.epoch or controller.phase != "ready", "the group serves"
        else:
            assert event.kind in ("exit", "operator"), event.kind
