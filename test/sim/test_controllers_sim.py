"""All controllers of the frontend together, in the simulated world of `controllers_world`."""

from __future__ import annotations

import math
from functools import partial

import pytest

from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.controllers_world import (
    bad_request,
    common_corruption_episode,
    corruption_episode,
    expensive_episode,
    false_findings_episode,
    last_replica_episode,
    outage_episode,
    play_controllers,
    poison_episode,
    quiet_hour,
    simulate,
)
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core import slow_groups
from sglang_kevlar.core.blame import PoisonDetector
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.integrity import known_answer, standing, traffic, wrong_answers
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.memory import AuditMemory
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.server.saved_drains import SavedDrains

pytestmark = pytest.mark.gate


def test_faults_in_any_order_do_bounded_harm() -> None:
    simulate_from_run_seed(simulate, 20)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(0, 2000, 500))
def test_2000_seeds(first: int) -> None:
    for seed in range(first, first + 500):
        print(f"seed {seed}")
        simulate(seed)


@pytest.mark.parametrize("groups", [2, 3])
@pytest.mark.parametrize("how", ["aborts", "hangs"])
def test_request_that_fails_each_decode_step_costs_four_replicas_at_most(how: str, groups: int) -> None:
    play_controllers(partial(bad_request, poison=Poison(how, 30), bound=4, beside=8), groups)


@pytest.mark.slow
def test_256_requests_beside_a_bad_one_all_finish() -> None:
    play_controllers(partial(bad_request, poison=Poison("aborts", 30), bound=4, beside=256), 2)


@pytest.mark.parametrize("groups", [2, 3])
def test_expensive_request_ends_up_apart_from_its_neighbours(groups: int) -> None:
    play_controllers(partial(expensive_episode, beside=8), groups)


@pytest.mark.parametrize("without_token", [0, 1, 20])
@pytest.mark.parametrize("seed", [0, 3], ids=["own groups", "external workers"])
def test_outage_of_all_replicas_is_blamed_on_no_request(without_token: int, seed: int) -> None:
    play_controllers(partial(outage_episode, beside=8, without_token=without_token), 2, seed)


@pytest.mark.parametrize("groups", [2, 3])
@pytest.mark.parametrize("episode", [corruption_episode, last_replica_episode, common_corruption_episode])
def test_a_replica_that_fails_its_audits_is_out_of_service_only_while_another_passes(episode, groups: int) -> None:
    for seed in range(3):
        play_controllers(partial(episode, beside=3), groups, seed)


def test_false_findings_do_not_become_a_loop() -> None:
    play_controllers(partial(false_findings_episode, beside=1), 2)


@pytest.mark.parametrize("rounding", [0.05, pytest.param(0.002, marks=pytest.mark.slow)])
def test_an_hour_without_faults_restarts_nothing(rounding: float) -> None:
    play_controllers(partial(quiet_hour, rounding=rounding), 2)


async def any_difference_is_corruption(ask, known, level) -> Verdict:
    return Verdict(2.0, level.threshold, is_corrupt=await ask() != known)


def restarts_without_asking(repairs: Repairs, known: KnownGroup) -> str:
    return "once a day" if known.key in repairs._restarted_at else ""


@pytest.mark.parametrize(
    ("owner", "name", "bug", "episode", "noticed"),
    [
        pytest.param(standing, "may_be_out", lambda *_: False, corruption_episode, "known to be", id="it stays"),
        pytest.param(standing, "may_restart", lambda *_: False, corruption_episode, "never restarted", id="no restart"),
        pytest.param(standing, "may_restart", lambda *_: True, corruption_episode, "in a loop", id="no daily limit"),
        pytest.param(AuditMemory, "save_restarts", lambda *_: None, corruption_episode, "in a loop", id="lost restart"),
        pytest.param(Repairs, "why_no_restart", restarts_without_asking, corruption_episode, "trainer", id="trainer"),
        pytest.param(wrong_answers, "PEER_GRACE_S", math.inf, last_replica_episode, "last replica", id="no return"),
        pytest.param(standing, "may_be_out", lambda *_: True, common_corruption_episode, "than pass", id="all leave"),
        pytest.param(traffic, "mark_group", lambda *_: None, common_corruption_episode, "without a mark", id="no mark"),
        pytest.param(standing.Relapses, "on_recovery", lambda *_: None, false_findings_episode, "loop", id="it flaps"),
    ],
)
def test_a_broken_rule_of_the_audits_is_detected(monkeypatch, owner, name, bug, episode, noticed) -> None:
    monkeypatch.setattr(owner, name, bug)
    assert_bug_is_detected(partial(play_controllers, partial(episode, beside=1), 2), noticed)


def test_an_audit_that_takes_rounding_for_corruption_is_detected(monkeypatch) -> None:
    monkeypatch.setattr(known_answer, "check", any_difference_is_corruption)
    assert_bug_is_detected(partial(play_controllers, partial(quiet_hour, rounding=0.05), 2), "rounding")


ABORTS = partial(bad_request, poison=Poison("aborts", 30), bound=4)


@pytest.mark.parametrize(
    ("owner", "name", "bug", "episode", "noticed"),
    [
        pytest.param(PoisonDetector._streak, "__defaults__", (0,), ABORTS, "has cost", id="a token clears a suspect"),
        pytest.param(
            PoisonDetector, "_find_common_cause", lambda *_: None, outage_episode, "used up", id="no common cause"
        ),
        pytest.param(
            PoisonDetector, "is_unexplained", lambda *_: True, poison_episode, "switched off", id="hasty safe mode"
        ),
        pytest.param(slow_groups, "_leavers", list, expensive_episode, "apart", id="all streams leave"),
        pytest.param(SavedDrains, "restore", lambda _: None, corruption_episode, "drain has ended", id="lost drain"),
        pytest.param(
            AuditMemory, "save", lambda *_: None, corruption_episode, "corrupt replica|known to be", id="lost answer"
        ),
    ],
)
def test_planted_bug_is_detected(monkeypatch, owner, name, bug, episode, noticed) -> None:
    monkeypatch.setattr(owner, name, bug)
    assert_bug_is_detected(partial(play_controllers, partial(episode, beside=3), 2), noticed)
