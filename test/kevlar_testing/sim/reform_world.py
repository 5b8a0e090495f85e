"""A simulated worker group under the real controller and `rank_reuse.ladder`: ranks, a detokenizer and spares that
load, bind, serve and leave.

The world tracks every process, so it can check that each epoch consists of the right processes (`test_reform_sim`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kevlar_testing.sim.faults import Faults, play
from kevlar_testing.sim.group_world import FENCE, RESTART, SEATS, GroupWorld, Supervisor
from kevlar_testing.sim.reform_judge import LONGEST_REST, Judge
from kevlar_testing.sim.reform_process import BINDS, LOADS, SPARES, FakeForkServer, Process
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.rank_reuse.ladder import methods
from sglang_kevlar.rank_reuse.preloading import IN_PLACE
from sglang_kevlar.rank_reuse.reform_method import LEAVE_TIMEOUT_S
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd

ARGS = KevlarArgs(
    worker_groups=1, spare_ranks=len(SPARES), start_timeout=40.0, restart_backoff=0.5, restart_backoff_max=4.0,
    stop_grace=0.25, hang_timeout=2.0, hang_per_ktoken=1.0, control_timeout=1.0,
)  # fmt: skip
STEPS = 2500
#: seconds after which the frontend fences an epoch in which a member hangs or is stopped
FOUND_WITHIN = 3.5
#: Seconds within which a group serves once faults stop. They cover detecting a hang in a serving or starting epoch,
#: killing ranks that do not leave, the backoff, and starting an epoch of new processes. That takes three starts if
#: weight preloading used to work and the weights must now be loaded in place.
READY_WITHIN = (
    FOUND_WITHIN + ARGS.start_timeout + 3 * (LEAVE_TIMEOUT_S + ARGS.restart_backoff_max + LOADS + BINDS + 1.0)
)
#: seconds within which a serving group has its spares, one of which may just have crashed
HAS_SPARES_WITHIN = 2 * (LOADS + 1.0) + 6.0


class Group(Supervisor, EpochController[Process]):
    def __init__(self, world: World) -> None:
        super().__init__(world, FakeForkServer(world), ladder=partial(methods, resets=True, reforms=True))
        _, self.reform, self.preloading = self._ladder

    @property
    def reformed(self) -> bool:
        return self.method is self.reform

    def begin_epoch(self, ahead: bool = False) -> int:
        assert not ahead
        self.world.on_begin()
        self.number += 1
        return self.number

    def new_member(self, slot: str, arguments: Sequence[str] = ()) -> Process:
        if self.phase == "ready":
            self.world.judge.spare_begun(self.world.now)
        return self.world.add(Process, slot, IN_PLACE in arguments)

    def join(self, member: Process) -> None:
        member.told, member.ready = self.epoch, False
        member.order = self.epoch

    def _read_status(self, member: Process) -> None:
        while member.outbox:
            message = member.outbox.popleft()
            if message["epoch"] not in (0, member.told):
                continue
            if message["status"] == "ready":
                member.ready = True
            elif message["status"] == "loaded":
                member.can_leave = message["can_leave"]
            self._on_status(member, message)

    def _on_epoch_gone(self) -> None: ...

    def _start(self) -> None:
        spares = {each.name: each for each in self.world.processes if each.alive and not each.told}
        super()._start()
        self.world.judge.begun(self.members, spares, self.reformed, self.warm.cold, self.world.now)

    def end_epoch(self, end: EpochEnd) -> None:
        served, cause = self.phase == "ready", end.cause
        members = list(self.members.values())
        dead = any(not member.alive for member in members)
        well = {p.pid for p in members if p.alive and p.can_leave and not p.struck}
        by = "restart" if cause == RESTART else "fence" if cause == FENCE else ""
        by = "failed" if "scheduler failed" in cause else by
        self.world.judge.ended(members, self.world.processes, served, end.by_itself, by, self.world.now)
        super().end_epoch(end)
        self.world.on_end(served, end.planned, well if dead else set())


class World(GroupWorld):
    args, step_length = ARGS, 0.05
    calms = 0.03, (30.0, 100.0, 250.0, 500.0, 1000.0, 4000.0, 20000.0, 100000.0)

    def __init__(self, faults: Faults, group_class: type[Group] = Group) -> None:
        #: properties of the model and the machine; they may change during a run, and may be false after faults stop
        self.loads_first_works = faults.random.random() < 0.85
        self.reforms_work = faults.random.random() < 0.85
        self.expected: set[int] = set()
        self.kept = self.reforms = self.readies = 0
        self.judge = Judge(ARGS.restart_backoff)
        super().__init__(faults, group_class)

    # ---- what the group does

    def on_begin(self) -> None:
        assert not [p.pid for p in self.processes if p.alive and p.in_epoch], "a process is still in an epoch"
        lost = [p.pid for p in self.processes if p.pid in self.expected and p.alive and not p.struck]
        kept = {p.pid for p in self.controller._all()}
        assert set(lost) <= kept, "a rank that left was not kept"
        self.expected &= kept

    def on_end(self, served: bool, planned: bool, well: set[int]) -> None:
        """The next epoch must reuse the ranks that have left or were asked to leave, and the healthy ranks ``well``."""
        controller = self.controller
        self.expected = {p.pid for p in controller._all() if p.leaving} | {
            p.pid for p in controller.reform.left.values()
        }
        assert (served and not planned) or not self.expected, "ranks are used again that must not be"
        if served and not planned and not self.judge.reforms_rest(self.now):
            assert well <= self.expected, "one died, and another is not kept"

    def on_ready(self) -> None:
        controller = self.controller
        self.readies += 1
        self.judge.is_ready(self.now)
        members = controller.members
        assert set(members) == set(SEATS)
        for member in members.values():
            assert member.told == controller.epoch and member.name in SEATS
            assert not member.alive or member.epoch == controller.epoch, "a member serves in another epoch"
        if controller.reformed:
            self.reforms += 1
            self.kept += len(self.expected & {member.pid for member in members.values()})

    # ---- faults

    def change(self) -> None:
        self.reforms_work ^= self.faults.event("re-forms work, or no more", 0.001)
        self.loads_first_works ^= self.faults.event("weights can be loaded first, or no more", 0.0003)

    def crash(self, process: Process) -> bool:
        faults = self.faults
        where = process.state if process.told or not process.loaded else "being a spare"
        if not faults.should_inject(f"crash while {where}", 0.05 if process.state == "leaving" else 0.001):
            return False
        process.die(by_itself=faults.random.random() < 0.5)
        if faults.should_inject("two at once", 0.2):
            for other in self.processes:
                if other.alive and other.is_rank:
                    other.struck = True
                    other.die(by_itself=False)
                    break
        return True

    @property
    def restarts(self) -> float:
        return 0.0003 + 0.001 * self.resting()

    def resting(self) -> bool:
        """A circuit breaker is open. An operator may know that, and may have fixed the cause."""
        return self.judge.reforms_rest(self.now) or self.now < self.judge.loads_in_place_until

    def check(self) -> None:
        controller = self.controller
        super().check()
        assert len(controller._all()) <= len(SEATS) + len(SPARES), "too many processes"
        for process in self.processes:
            if process.alive and process.in_epoch:
                assert process.epoch == controller.epoch, "a process of an epoch that is over"
        assert controller._exit_status == 0
        self.judge.look(controller.members.values(), controller.phase)

    def quiet(self) -> None:
        """With no more faults, the group serves in time, and exits on request."""
        self.faults.over = True
        for _ in range(int(3.0 / self.step_length)):
            self.step()  # let pending actions finish: SIGQUIT has a grace period
        self.serves_again()
        self.stays()
        self.comes_back()
        self.ends_when_told()

    def serves_again(self) -> None:
        deadline = self.now + READY_WITHIN
        while not self.serves():
            assert self.now < deadline, "the group does not serve again"
            self.step()

    def stays(self) -> None:
        for _ in range(int(HAS_SPARES_WITHIN / self.step_length)):
            self.step()
            assert self.serves(), "the group does not stay"

    def comes_back(self) -> None:
        """Once the cause is fixed, each suspended method is retried in time: weight preloading, then a re-form."""
        self.reforms_work = self.loads_first_works = True
        for _ in range(2):
            self.now += LONGEST_REST
            self.step()
            self.controller.members["rank0"].die(by_itself=False)
            self.serves_again()
        assert self.controller.reformed, "not re-formed again"
        self.stays()
        assert set(self.controller.reform.spares) == set(SPARES), "a spare is missing"


def simulate(
    seed: int, only: frozenset[str] | None = None, steps: int = STEPS, group_class: type[Group] = Group
) -> World:
    return play(World(Faults(seed, only), group_class), steps)
