"""A simulated worker group with a warm standby, under the real `runtime.supervisor.controller` and
`runtime.supervisor.warm_standby`.

The world tracks every process, and whether it can still write to the KV pool (`test_warm_standby_sim`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from kevlar_testing.sim.faults import Faults, play
from kevlar_testing.sim.group_world import (
    FENCE,
    QUIT_WITHIN,
    RESTART,
    SEATS,
    FakeForkServer,
    GroupProcess,
    GroupWorld,
    Supervisor,
)
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd
from sglang_kevlar.runtime.supervisor.new_processes import NewProcesses
from sglang_kevlar.runtime.supervisor.warm_standby import WarmStandby

ARGS = KevlarArgs(
    worker_groups=1, start_timeout=40.0, restart_backoff=0.5, restart_backoff_max=4.0,
    hang_timeout=2.0, hang_per_ktoken=1.0, control_timeout=1.0,
)  # fmt: skip
STEPS = 4000
#: maximum seconds that a process takes to build its scheduler, and to serve after its promotion
MAKES, GOES_ON = 3.0, 0.1
#: seconds within which a group serves again after a failure: with a warm standby, and without
SOON, LATER = 0.5, 60.0
#: maximum seconds until a supervisor sees the exit of a process that can no longer run
SEEN = 3.0


class Process(GroupProcess):
    """Its states are "making" (building its scheduler), "waiting", "beginning", "serving", "dead" and "reaped"."""

    def __init__(self, world: World, pid: int, name: str) -> None:
        super().__init__(world, pid, name, "making", MAKES)
        self.has_pool = False
        self.orders: deque[tuple[int, bool]] = deque()
        #: when the last thread of the killed process stops running
        self.quiet_at = 0.0

    @property
    def in_epoch(self) -> bool:
        return self.state in ("beginning", "serving")

    @property
    def writes(self) -> bool:
        """Whether the process may write to the KV pool now. Its GPU kernels may write until it has fully exited."""
        launched = self.world.on_device and self.state == "dead" and self.world.now < self.seen_at
        return self.is_rank and self.has_pool and (launched or self.can_run())

    def can_run(self) -> bool:
        return self.alive or (self.state == "dead" and self.world.now < self.quiet_at)

    def die(self, by_itself: bool) -> None:
        super().die(by_itself)
        chance = self.world.faults.random
        self.quiet_at = self.world.now + chance.choice((0.0, 0.0, 0.01, 0.1))
        self.seen_at = self.quiet_at + chance.choice((0.0, 0.05, SEEN))

    def waits(self) -> bool:
        return any(peer.hung and peer.told == self.told for peer in self.world.processes)

    def on_making(self) -> None:
        if self.left > 0 or not self.orders:
            return
        self.epoch, ahead = self.orders.popleft()
        if self.world.faults.should_inject("cannot be made", 0.05):
            self.outbox.append({"status": "error", "error": "no port"})
            self.world.controller._on_quit()  # as SGLang's scheduler does
            self.die(by_itself=True)
        elif ahead and self.is_rank and self.world.faults.should_inject("no room", 0.05):
            self.outbox.append({"status": "not now", "error": "no room"})
            self.die(by_itself=True)
        elif ahead and self.is_rank:
            self.state = "waiting"
            self.outbox.append({"status": "waits"})
        else:
            self.begin()

    def on_waiting(self) -> None:
        if self.orders:
            self.orders.popleft()
            self.begin()

    def begin(self) -> None:
        self.has_pool = True
        self.state, self.left = "beginning", self.world.faults.random.uniform(0.01, GOES_ON)

    def on_beginning(self) -> None:
        if self.left > 0:
            return
        if not self.world.takeovers_work and self.world.controller.was_promoted:
            self.die(by_itself=True)
        elif self.world.faults.should_inject("start hangs", 0.04):
            self.hung = True
            self.world.on_fault(self)
        else:
            self.state = "serving"
            self.outbox.append({"status": "ready"})

    def on_serving(self) -> None: ...


class Group(Supervisor, EpochController[Process]):
    standby: WarmStandby[Process]

    def __init__(self, world: World) -> None:
        self.order = (0, False)
        self.standby = WarmStandby(self, self._promote_member, self._why_state_is_unusable, lambda: "")
        methods = [self.standby, NewProcesses(self)]
        super().__init__(world, FakeForkServer(), ladder=lambda _: methods, on_device=world.on_device)

    @property
    def was_promoted(self) -> bool:
        return self.method is self.standby and not self.has_ended

    def begin_epoch(self, ahead: bool = False) -> int:
        if ahead and self.world.faults.should_inject("disk full", 0.05):
            raise OSError("no room for the number of the epoch")
        self.number += 1
        self.order = self.number, ahead
        return self.number

    def new_member(self, slot: str, arguments: Sequence[str] = ()) -> Process:
        if self.phase == "ready" and self.world.faults.should_inject("machine full", 0.02):
            raise OSError("no more processes")
        return self.world.add(Process, slot)

    def join(self, member: Process) -> None:
        member.told, member.ready = self.order[0], False
        member.orders.append(self.order)

    def _promote_member(self, member: Process) -> None:
        assert self.world.something_is_left, "an epoch takes over what cannot be used"
        member.orders.append((self.order[0], False))

    def _why_state_is_unusable(self, permanent_only: bool = False) -> str:
        return "" if self.world.something_is_left else "its weights were changed"

    def _on_epoch_gone(self) -> None:
        others = [each for each in self.world.processes if each.alive and each.epoch not in (0, *self.living())]
        assert not others, "files of a living epoch are removed"

    def living(self) -> set[int]:
        return {member.told for member in (*self.members.values(), *self.standby.members.values())}

    def end_epoch(self, end: EpochEnd) -> None:
        self.world.on_end(self.phase == "ready", end)
        super().end_epoch(end)


class World(GroupWorld):
    args, step_length = ARGS, 0.02
    calms = 0.01, (10.0, 100.0, 1000.0, 100000.0)
    quits = 0.0001

    def __init__(self, faults: Faults, group_class: type[Group] = Group) -> None:
        self.on_device = bool(faults.seed % 2)
        #: whether a promoted warm standby can serve. That may change.
        self.takeovers_work = faults.random.random() < 0.8
        #: whether the warm standby can adopt what this epoch leaves
        self.something_is_left = True
        self.takeovers = 0
        #: processes that an operator's restart must replace
        self.barred: set[int] = set()
        super().__init__(faults, group_class)
        self.serve_within(LATER)

    def serve_within(self, seconds: float) -> None:
        """Set the deadline for serving. Time during which the group is paused does not count."""
        self.serves_by = self.now - self.paused + seconds

    def on_end(self, served: bool, end: EpochEnd) -> None:
        assert end.cause != "SIGQUIT" or self.overdue.asked, "an epoch ends because one that waited could not start"
        is_healthy = all(p.alive and not p.halted and not p.hung for p in self.controller.members.values())
        was_asked = end.cause in ("SIGQUIT", FENCE, RESTART)
        assert was_asked or not (served and is_healthy), f"a healthy serving epoch ends: {end.cause}"
        waits = self.controller.standby
        well = waits.is_complete and not any(p.halted or not p.alive for p in waits.members.values())
        well &= served and not end.planned and self.takeovers_work and self.something_is_left
        soon = SOON + SEEN if self.on_device else SOON
        self.serve_within(soon if well else LATER)

    def on_ready(self) -> None:
        members = self.controller.members.values()
        assert {member.told for member in members} == {self.controller.epoch}, "members of several epochs"
        assert not {member.pid for member in members} & self.barred, "a process serves that an operator wanted to end"
        self.takeovers += self.controller.was_promoted

    def restart(self) -> None:
        self.barred |= {process.pid for process in self.processes}
        super().restart()

    def change(self) -> None:
        self.takeovers_work ^= self.faults.event("takeovers work, or no more", 0.0005)
        if self.faults.event("something is left, or no more", 0.0002 if self.something_is_left else 0.002):
            self.something_is_left ^= True
            self.struck_in_start()

    def crash(self, process: Process) -> bool:
        if not self.faults.should_inject(f"killed while {process.state}", 0.0003):
            return False
        process.die(by_itself=self.faults.random.random() < 0.3)
        return True

    def on_fault(self, process: Process) -> None:
        super().on_fault(process)
        self.struck_in_start()

    def struck_in_start(self) -> None:
        if self.controller.phase != "ready":
            self.serve_within(LATER)

    def check(self) -> None:
        controller = self.controller
        if self.overdue.asked and self.now - controller._quits_ignored_at < QUIT_WITHIN:
            # A process of the warm standby may have sent SIGQUIT when it failed. So the member's signal may be ignored.
            self.overdue.asked = self.overdue.asked[0], float("inf")
        super().check()
        writers = {process.told for process in self.processes if process.writes}
        assert len(writers) <= 1, "two epochs write to one pool"
        assert len([process for process in self.processes if process.alive]) <= 2 * len(SEATS), "too many processes"
        if controller.phase == "ready":
            self.serve_within(LATER)
        in_time = self.now - self.paused <= self.serves_by + self.step_length
        assert in_time or any(process.halted for process in self.processes), "it does not serve in time"

    def calm(self) -> bool:
        well = all(process.alive and not process.hung and not process.halted for process in self.processes)
        return well and super().calm() and self.controller.standby.is_complete

    def quiet(self) -> None:
        """With no more faults, the group serves and has a warm standby, however often the standby had failed."""
        self.faults.over = self.takeovers_work = self.something_is_left = True
        for _ in range(2):
            self.now += 86400.0
            self.serve_within(LATER)
            self.run_until_complete()
            self.controller.members["rank0"].die(by_itself=False)
            self.run_until_complete()
        assert self.controller.was_promoted, "the next epoch does not take over"
        self.ends_when_told()

    def run_until_complete(self) -> None:
        for _ in range(int(400 / self.step_length)):
            self.step()
            if self.controller.phase == "ready" and self.controller.standby.is_complete:
                return
        raise AssertionError("there is no next epoch")


def simulate(
    seed: int, only: frozenset[str] | None = None, steps: int = STEPS, group_class: type[Group] = Group
) -> World:
    return play(World(Faults(seed, only), group_class), steps)
