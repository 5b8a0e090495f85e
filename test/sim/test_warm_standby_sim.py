"""The real `runtime.supervisor.controller` and `runtime.supervisor.warm_standby` over the processes of
`warm_standby_world`.

Replay one run with ``python test/sim/campaign.py --world ahead --seed N``.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import pytest

from kevlar_testing.sim.faults import Faults, known
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from kevlar_testing.sim.warm_standby_world import Group, World, simulate
from sglang_kevlar.core import failure_detection
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.failure_detection import EpochWatch
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

pytestmark = pytest.mark.gate

SEEDS = 15


def test_after_any_crash_the_standby_is_promoted_as_the_only_writer():
    faults: Counter[str] = Counter()
    takeovers = 0
    for seed in range(SEEDS):
        world = simulate(seed)
        faults += world.faults.counts
        takeovers += world.takeovers
    assert takeovers > SEEDS
    killed = [f"killed while {state}" for state in ("making", "waiting", "serving")]
    others = ["stopped", "SIGQUIT", "order for another epoch", "start hangs", "clock jumps", "template dies"]
    assert min(faults[kind] for kind in killed + others) > 5, faults


def test_a_seed_replays():
    assert simulate(3).trace == simulate(3).trace


def test_invariants_hold_for_the_seeds_of_this_run():
    simulate_from_run_seed(simulate, 3)


def test_shutdown_completes_at_any_moment():
    for seed in range(SEEDS):
        world = World(Faults(seed))
        with known(world):
            for _ in range(100 + 50 * seed):
                world.step()
            world.faults.over = True
            world.ends_when_told()


def test_a_killed_process_that_does_not_exit_is_reported_and_blocks_promotion():
    """The process is blocked in the kernel. Until it is gone, the warm standby must not be promoted."""
    world = World(Faults(2, only=frozenset()))
    world.run_until_complete()
    controller, killed = world.controller, world.controller.members["rank0"]
    killed.die(by_itself=False)
    killed.quiet_at = killed.seen_at = world.now + 60.0
    looks = 0
    while world.now < killed.seen_at - 0.1:
        assert controller.phase in ("ready", "down")
        controller.turn()
        looks += 1
        world.now = max(world.now + 0.001, min(controller._next_deadline(), controller.wakes_at))
    assert [text for _, text in world.trace if f"rank0 (pid {killed.pid}) was killed but has not exited" in text]
    assert "has not exited" in controller._stuck_text
    assert looks < 1000, "it looks all the time"
    world.now = killed.seen_at
    controller.turn()
    assert controller.phase == "starting" and not controller._stuck_text


def test_a_standby_that_hangs_during_startup_blocks_nothing():
    world = World(Faults(2, only=frozenset()))
    for last in (False, True):
        while not world.controller.standby.members:
            world.step()
        world.controller.standby.members["detokenizer"].hung = True
        if not last:
            world.run_until_complete()
        killed_at = world.now
        world.controller.members["rank0"].die(by_itself=False)
        while not world.serves():
            world.step()
    assert world.now - killed_at < 20.0, "it waits for one that hangs"


# Mutation tests: each plants one bug in the supervisor, and the invariants must catch it.


def caught(match: str, group_class: type[Group], **search: Any) -> None:
    assert_bug_is_detected(partial(simulate, group_class=group_class), match, **search)


def test_a_takeover_while_the_last_epoch_can_still_write_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            return self._next_start if self.phase == "down" and self.standby.members else super()._start_at()

    caught("two epochs write", Hasty, first=17)


def test_a_takeover_while_the_gpu_may_still_write_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            self.on_device = False
            return super()._start_at()

    caught("two epochs write", Hasty, first=1)


def test_a_planned_restart_that_promotes_the_standby_is_noticed():
    class Sparing(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(EpochEnd(end.cause, by_itself=end.by_itself))

    caught("an operator wanted to end", Sparing, first=4, often={"operator restarts": 5.0})


def test_a_failed_standby_that_ends_the_serving_epoch_is_noticed():
    class Alarmed(Group):
        def _on_dead(self, member: Any, how: str, *, by_itself: bool, hopeless: bool) -> None:
            ours = self.standby.has(member)
            super()._on_dead(member, how, by_itself=by_itself, hopeless=hopeless)
            if ours:
                self.end_epoch(EpochEnd(how))

    caught("a healthy serving epoch ends", Alarmed)


def test_a_slowly_exiting_standby_that_ends_the_serving_epoch_is_noticed():
    """SGLang's scheduler sends SIGQUIT to end all processes when it cannot start."""

    class Deaf(Group):
        def _on_status(self, member: Any, message: dict[str, object]) -> None:
            if message["status"] != "error" or not self.standby.has(member):
                super()._on_status(member, message)

    caught("because one that waited", Deaf, first=5, often={"cannot be made": 2.0})


def test_permanently_disabled_takeovers_are_noticed():
    class Resigned(Group):
        def __init__(self, world: World) -> None:
            super().__init__(world)
            self.standby.breaker = CircuitBreaker(2, 1e9, 1e9)

    caught("there is no next epoch", Resigned, first=2, often={"start hangs": 10.0, "killed while serving": 3.0})


def test_obeying_a_command_for_another_epoch_is_noticed():
    class Credulous(Group):
        def _on_kill_order(self, epoch: int, cause: str, planned: bool) -> None:
            super()._on_kill_order(self.epoch, cause, planned)

    caught("an order for an epoch that is over", Credulous, often={"order for another epoch": 5.0})


def test_an_undetected_stopped_member_during_startup_is_noticed():
    class Blind(Group):
        def _start(self) -> None:
            super()._start()
            self._start_watch.observe = lambda *_: None  # type: ignore[method-assign]

    caught("stopped in a start", Blind, often={"stopped": 5.0})


def test_a_start_without_a_deadline_is_noticed():
    class Patient(Group):
        def _start(self) -> None:
            super()._start()
            self._start_deadline = float("inf")

    caught("a start takes too long", Patient, first=3, often={"start hangs": 5.0})


def test_an_ignored_sigquit_is_noticed():
    class Deaf(Group):
        def _on_quit(self) -> None:
            pass

    caught("asked for does not come", Deaf)


# The frontend must detect real failures, and raise no false alarm.


def test_a_hang_that_the_frontend_does_not_see_is_noticed(monkeypatch):
    monkeypatch.setattr(EpochWatch, "_observe_phases", lambda *_: None)
    monkeypatch.setattr(EpochWatch, "_observe_progress", lambda *_: None)
    monkeypatch.setattr(EpochWatch, "_observe_device_waits", lambda *_: None)
    caught("in which somebody does not serve", Group, often={"hang": 5.0})


def test_a_false_alarm_is_noticed(monkeypatch):
    monkeypatch.setattr(failure_detection, "BUSY_DEADLINE_FACTOR", 1.0)
    caught("a false alarm", Group, often={"slow": 5.0})
