"""The real controller, `rank_reuse.ladder` and `core.membership` over the processes of `reform_world`.

Replay one run with ``python test/sim/campaign.py --world reform --seed N``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from kevlar_testing.sim.reform_process import Process
from kevlar_testing.sim.reform_world import Group, World, simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.rank_reuse.preloading import PreloadingProcesses
from sglang_kevlar.rank_reuse.reform_method import LEAVE_RETRY_INTERVAL_S, Reform
from sglang_kevlar.runtime.supervisor import controller
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

pytestmark = pytest.mark.gate

SEEDS = 26


def test_the_group_serves_again_after_any_crash_or_hang():
    faults: Counter[str] = Counter()
    lost: Counter[str] = Counter()
    kept = reforms = rests = returns = 0
    for seed in range(SEEDS):
        world = simulate(seed)
        rests += world.judge.rests
        returns += world.judge.returns
        faults += world.faults.counts
        lost += Counter(world.frontend.lost.values())
        kept += world.kept
        reforms += world.reforms
    assert reforms > kept - SEEDS and kept > SEEDS
    assert rests > SEEDS and returns > SEEDS
    assert lost.keys() == {"exit", "hang", "operator", "report", "stopped"}, lost
    crashes = {kind for kind in faults if kind.startswith("crash while")}
    states = {"loading", "waiting", "binding", "serving", "leaving", "being a spare"}
    assert crashes == {f"crash while {state}" for state in states}
    assert min(faults[kind] for kind in ("two at once", "does not leave", "binding hangs", "stopped")) > 10, faults


def test_a_seed_replays():
    assert simulate(3).trace == simulate(3).trace


def test_invariants_hold_for_the_seeds_of_this_run():
    simulate_from_run_seed(simulate, 5)


# Mutation tests: each plants one bug in the supervisor, and the invariants must catch it.


def caught(match: str, group_class: type[Group] = Group, **search: Any) -> None:
    assert_bug_is_detected(partial(simulate, group_class=group_class), match, **search)


def test_a_rank_that_never_leaves_is_noticed():
    class Patient(Group):
        def _check_deadlines(self) -> None:
            self.reform._leave_deadline = self.world.now + LEAVE_RETRY_INTERVAL_S
            super()._check_deadlines()

    caught("does not serve again", Patient, first=14)


def test_an_epoch_that_begins_too_early_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            at = self._next_start if self.phase == "down" and not self.fork_server.importing else super()._start_at()
            return at if self._stop_deadline is None else super()._start_at()

        def _start(self) -> None:
            self.members.clear()
            super()._start()

    caught("still in an epoch|nobody knows", Hasty)


def test_a_fence_that_kills_healthy_ranks_is_noticed():
    class Strict(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(replace(end, guilty=list(self.members)) if "frontend" in end.cause else end)

    caught("another is not kept", Strict, first=17)


def test_reusing_ranks_of_an_epoch_that_never_served_is_noticed(monkeypatch):
    monkeypatch.setattr(controller, "after_failed_start", lambda obstacles, cause: {**obstacles, "reform": None})
    caught("used again")


def test_a_start_without_a_deadline_is_noticed():
    class Patient(Group):
        def _start(self) -> None:
            super()._start()
            self._start_deadline = float("inf")

    caught("a start takes too long|does not serve again", Patient, first=92)


def test_endless_retries_of_a_failing_weight_preload_are_noticed(monkeypatch):
    class Stubborn(Group):
        def new_member(self, slot: str, arguments: Sequence[str] = ()) -> Process:
            return super().new_member(slot)

    caught("does not serve again|not loaded as they must be", Stubborn)


def test_a_weight_preload_that_is_never_blamed_after_one_success_is_noticed():
    class Trusting(Group):
        def _start(self) -> None:
            if self.preloading.breaker.failures == 0 and self.world.readies:
                self.preloading._is_suspect = False
            super()._start()

    caught("does not serve again|not loaded as they must be", Trusting)


def test_an_untracked_process_is_noticed():
    class Forgetful(Group):
        def _on_status(self, member: Process, message: dict[str, object]) -> None:
            super()._on_status(member, message)
            self.reform.left.pop("rank1", None)

    caught("nobody knows", Forgetful)


def test_a_spare_that_is_not_replaced_is_noticed(monkeypatch):
    missing = Reform._missing_spares
    monkeypatch.setattr(Reform, "_missing_spares", lambda self: [] if self.spares else missing(self))
    caught("a spare is missing")


def test_promoting_a_crashing_spare_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            busy = self.members or self.fork_server.importing or self._stop_deadline is not None
            return float("inf") if busy else self._next_start

    caught(
        "a dead process is in an epoch|too many processes",
        Hasty,
        first=12,
        often={"crash while being a spare": 10.0, "ends slowly": 4.0},
    )


def test_a_spare_that_survives_a_failed_start_is_noticed():
    class Lenient(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            spared = {}
            if self.phase != "ready":
                spared, self.reform.spares = self.reform.spares, {}
            super().end_epoch(end)
            self.reform.spares |= spared

    caught("must not be used again|a spare is not used", Lenient)


def test_reusing_the_faulty_rank_is_noticed():
    class Forgiving(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(replace(end, guilty=()))

    caught("must not be used again", Forgiving)


def test_reusing_ranks_after_an_operator_restart_is_noticed():
    class Sparing(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            if end.planned:
                self.reform.forget()
                self.preloading.forget()
            super().end_epoch(replace(end, planned=False))

    caught("must not be used again", Sparing, first=12)


@pytest.mark.parametrize("kind, fails, first", [(Reform, "binding fails", 21), (PreloadingProcesses, "load fails", 16)])
def test_an_operator_restart_that_does_not_reset_the_circuit_breakers_is_noticed(monkeypatch, kind, fails, first):
    forget = kind.forget

    def keep_the_breaker(self: Any) -> bool:
        kept, self.breaker = self.breaker, CircuitBreaker()
        was_open = forget(self)
        self.breaker = kept
        return was_open

    monkeypatch.setattr(kind, "forget", keep_the_breaker)
    often = {fails: 5.0, "operator restarts": 20.0}
    caught("another is not kept|not loaded as they must be|two things are tried at once", first=first, often=often)


def test_an_ignored_loop_failure_is_noticed():
    class Deaf(Group):
        def end_soon(self, sign: str, *how: Any) -> None:
            if sign != "loop":
                super().end_soon(sign, *how)

    caught("has left an epoch that goes on", Deaf)


def test_a_leave_request_that_is_not_repeated_is_noticed():
    class Once(Group):
        def _check_deadlines(self) -> None:
            self.reform._ask_at = float("inf")
            super()._check_deadlines()

    caught("could leave was killed", Once, first=14)


def test_a_start_without_a_backoff_is_noticed():
    class Eager(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(end)
            self._next_start = self.world.now

    caught("before its time", Eager)


# Circuit breakers: a failing restart method is suspended, and retried later.


def test_endless_retries_of_failing_reforms_are_noticed():
    class Stubborn(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(end)
            self.reform.breaker.succeeded()

    caught("though that is set aside|must not be used again|though re-forms are set aside", Stubborn)


def test_permanently_disabled_reforms_are_noticed():
    class Resigned(Group):
        def end_epoch(self, end: EpochEnd) -> None:
            super().end_epoch(end)
            if self.reform.breaker.failures >= 2:
                self.reform.breaker.open_until = float("inf")

    caught("another is not kept|not re-formed again", Resigned)


def test_a_permanently_disabled_weight_preload_is_noticed():
    class Resigned(Group):
        def _start(self) -> None:
            if self.preloading.breaker.failures:
                self.preloading.breaker.open_until = float("inf")
            super()._start()

    caught("not loaded as they must be|not re-formed again", Resigned)


def test_retrying_two_suspect_methods_at_once_is_noticed():
    class Bold(Group):
        def __init__(self, world: World) -> None:
            super().__init__(world)
            self.warm.begin = lambda cold=False: None

    caught("two things are tried at once", Bold)


def test_a_backoff_that_does_not_double_is_noticed(monkeypatch):
    failed = CircuitBreaker.failed

    def always_the_first(self: CircuitBreaker, now: float) -> None:
        self._length = self._shortest
        failed(self, now)

    monkeypatch.setattr(CircuitBreaker, "failed", always_the_first)
    caught("set aside|must not be used again|not loaded as they must be|before its time", first=26)


def test_a_short_lived_reform_that_resets_the_failure_count_is_noticed():
    class Gullible(Group):
        def _on_ready(self) -> None:
            super()._on_ready()
            if self.reformed:
                self.reform.breaker.succeeded()

    caught("though that is set aside|must not be used again|before its time", Gullible, first=21)


def test_spares_started_while_reforms_are_suspended_are_noticed(monkeypatch):
    at_any_time = property(lambda self: self._spare_at if self._missing_spares() else float("inf"))
    monkeypatch.setattr(Reform, "_spare_due_at", at_any_time)
    caught("a spare is started though")


def test_spares_that_outlive_the_last_failed_reform_are_noticed(monkeypatch):
    on_end = Reform.on_end

    def ignore_the_breaker(self: Reform[Process], end: EpochEnd) -> None:
        kept, self.breaker = self.breaker, CircuitBreaker()
        on_end(self, end)
        self.breaker = kept

    monkeypatch.setattr(Reform, "on_end", ignore_the_breaker)
    caught("must not be used again|though that is set aside|before its time", first=21)
