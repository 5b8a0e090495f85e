"""The real `rank_reuse.controller` and `core.membership` over the processes of `reform_world`.

Replay one run with ``python test/sim/campaign.py --world reform --seed N``.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from kevlar_testing.sim.reform_process import Process
from kevlar_testing.sim.reform_world import Group, simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.rank_reuse.controller import BlamedEnd
from sglang_kevlar.rank_reuse.policy import LEAVE_RETRY_INTERVAL_S, Reforming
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
        def _check_leavers(self, now: float) -> None:
            self._leave_deadline = now + LEAVE_RETRY_INTERVAL_S
            super()._check_leavers(now)

    caught("does not serve again", Patient, first=14)


def test_an_epoch_that_begins_too_early_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            at = self._next_start if self._phase == "down" and not self._fork_server.importing else super()._start_at()
            return at if self._stop_deadline is None else super()._start_at()

        def _start(self) -> None:
            self._members.clear()
            super()._start()

    caught("still in an epoch|nobody knows", Hasty)


def test_a_fence_that_kills_healthy_ranks_is_noticed():
    class Strict(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(replace(end, guilty=list(self._members)) if "frontend" in end.cause else end)

    caught("another is not kept", Strict, first=17)


def test_reusing_ranks_of_an_epoch_that_never_served_is_noticed(monkeypatch):
    decide = Reforming.survivors
    monkeypatch.setattr(
        Reforming, "survivors", lambda self, served, planned, alive, now: decide(self, True, planned, alive, now)
    )
    caught("used again", Group)


def test_a_start_without_a_deadline_is_noticed(monkeypatch):
    monkeypatch.setattr(Reforming, "deadline", lambda self: float("inf"))
    caught("a start takes too long|does not serve again", first=92)


def test_endless_retries_of_a_failing_weight_preload_are_noticed(monkeypatch):
    class Stubborn(Group):
        def _in_place(self, slot: str) -> bool:
            return False

    caught("does not serve again|not loaded as they must be", Stubborn)


def test_a_weight_preload_that_is_never_blamed_after_one_success_is_noticed():
    class Trusting(Group):
        def _start(self) -> None:
            if self._reforming._loading.failures == 0 and self.world.readies:
                self._reforming.suspect = False
            super()._start()

    caught("does not serve again|not loaded as they must be", Trusting)


def test_an_untracked_process_is_noticed():
    class Forgetful(Group):
        def _keep_member(self, member: Process) -> None:
            super()._keep_member(member)
            if member.name == "rank1":
                self._left.pop("rank1", None)

    caught("nobody knows", Forgetful)


def test_a_spare_that_is_not_replaced_is_noticed(monkeypatch):
    missing = Reforming.missing_spares
    monkeypatch.setattr(Reforming, "missing_spares", lambda self, spares: missing(self, spares) if not spares else [])
    caught("a spare is missing")


def test_promoting_a_crashing_spare_is_noticed():
    class Hasty(Group):
        def _start_at(self) -> float:
            busy = self._members or self._fork_server.importing or self._stop_deadline is not None
            return float("inf") if busy else self._next_start

    caught(
        "a dead process is in an epoch|too many processes",
        Hasty,
        first=12,
        often={"crash while being a spare": 10.0, "ends slowly": 4.0},
    )


def test_a_spare_that_survives_a_failed_start_is_noticed():
    class Lenient(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            spares, self._spares = self._spares, {}
            super()._end_epoch(end)
            self._spares = spares

    caught("must not be used again", Lenient)


def test_reusing_the_faulty_rank_is_noticed():
    class Forgiving(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(replace(end, guilty=()) if isinstance(end, BlamedEnd) else end)

    caught("must not be used again", Forgiving)


def test_reusing_ranks_after_an_operator_restart_is_noticed():
    class Sparing(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            if end.planned:
                self._reforming.forget(self._clock())
            super()._end_epoch(replace(end, planned=False))

    caught("must not be used again", Sparing, first=12)


@pytest.mark.parametrize("what, fails, first", [("_breaker", "binding fails", 21), ("_loading", "load fails", 16)])
def test_an_operator_restart_that_does_not_reset_the_circuit_breakers_is_noticed(monkeypatch, what, fails, first):
    forget = Reforming.forget

    def but_for(self: Reforming, now: float) -> bool:
        kept = getattr(self, what)
        setattr(self, what, CircuitBreaker(1, 1.0, 1.0))
        aside = forget(self, now)
        setattr(self, what, kept)
        return aside

    monkeypatch.setattr(Reforming, "forget", but_for)
    often = {fails: 5.0, "operator restarts": 20.0}
    caught("another is not kept|not loaded as they must be|two things are tried at once", first=first, often=often)


def test_an_ignored_loop_failure_is_noticed():
    class Deaf(Group):
        def _end_soon(self, sign: str, *how: Any) -> None:
            if sign != "loop":
                super()._end_soon(sign, *how)

    caught("has left an epoch that goes on", Deaf)


def test_a_leave_request_that_is_not_repeated_is_noticed():
    class Once(Group):
        def _check_leavers(self, now: float) -> None:
            self._ask_at = float("inf")
            super()._check_leavers(now)

    caught("could leave was killed", Once, first=14)


def test_a_start_without_a_backoff_is_noticed():
    class Eager(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(end)
            self._next_start = self.world.now

    caught("before its time", Eager)


# Circuit breakers: a failing restart method is suspended, and retried later.


def test_endless_retries_of_failing_reforms_are_noticed():
    class Stubborn(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(end)
            self._reforming._breaker.succeeded()

    caught("though that is set aside|must not be used again|though re-forms are set aside", Stubborn)


def test_permanently_disabled_reforms_are_noticed():
    class Resigned(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(end)
            if self._reforming._breaker.failures >= 2:
                self._reforming._breaker.open_until = float("inf")

    caught("another is not kept|not re-formed again", Resigned)


def test_a_permanently_disabled_weight_preload_is_noticed():
    class Resigned(Group):
        def _start(self) -> None:
            if self._reforming._loading.failures:
                self._reforming._loading.open_until = float("inf")
            super()._start()

    caught("not loaded as they must be|not re-formed again", Resigned)


def test_retrying_two_suspect_methods_at_once_is_noticed(monkeypatch):
    monkeypatch.setattr(Reforming, "loads_first_again", False)
    caught("two things are tried at once")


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
                self._reforming._breaker.succeeded()

    caught("though that is set aside|must not be used again|before its time", Gullible, first=21)


def test_spares_started_while_reforms_are_suspended_are_noticed():
    class Busy(Group):
        def _end_epoch(self, end: EpochEnd) -> None:
            super()._end_epoch(end)
            self._spare_at = 0.0

    caught("a spare is started though", Busy)


def test_spares_that_outlive_the_last_failed_reform_are_noticed(monkeypatch):
    monkeypatch.setattr(Reforming, "keeps_spares", lambda self, served, now: served)
    caught("must not be used again|though that is set aside|before its time", first=21)
