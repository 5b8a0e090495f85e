"""All controllers together, with restarts of minutes, steady arrivals and clients that retry (`slow_restarts`)."""

from __future__ import annotations

import math
from functools import partial

import pytest
from msgspec.structs import replace

from kevlar_testing.sim import slow_restarts
from kevlar_testing.sim.seeds import assert_bug_is_detected
from kevlar_testing.sim.slow_restarts import (
    LOAD_FAULTS,
    failover_episode,
    kills_episode,
    load_episode,
    outages_episode,
    play_restarts,
    poison_series_episode,
    retrying_poison_episode,
    sites_episode,
)
from kevlar_testing.sim.week import simulate_week
from sglang_kevlar.core import batch_limits, batch_sizes, clock
from sglang_kevlar.core.batch_limits import BatchLimits
from sglang_kevlar.core.blame import PoisonDetector
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.trials import SuspectTrials

pytestmark = pytest.mark.gate
slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("episode", "groups"),
    [(partial(load_episode, fault=LOAD_FAULTS[0]), 1), (retrying_poison_episode, 1), (outages_episode, 2)],
    ids=["load", "poison", "outages"],
)
def test_a_cause_that_outlasts_the_restart_does_bounded_harm(episode, groups: int) -> None:
    play_restarts(episode, groups)


@slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(0, 240, 80))
def test_240_seeds(first: int) -> None:
    for seed in range(first, first + 80):
        print(f"seed {seed}")
        slow_restarts.simulate(seed)


def test_a_prompt_is_not_refused_before_it_has_failed_in_the_smallest_chunks() -> None:
    play_restarts(slow_restarts.long_prompt_episode, 1)


def check_week(seed: int, groups: int = 1) -> None:
    outcome = simulate_week(seed, groups)
    print(outcome)
    assert outcome.failures >= 20
    assert outcome.loss <= 0.05, f"rare crashes have cost {outcome.loss:.0%} of a busy hour's throughput"


@slow
@pytest.mark.parametrize(("seed", "groups"), [(0, 1), (1, 1), (2, 1), (3, 2)])
def test_rare_crashes_that_do_not_depend_on_the_batch_cost_no_throughput_beyond_their_outages(seed, groups) -> None:
    check_week(seed, groups)


@slow
def test_a_limit_after_any_two_crashes_is_detected_within_a_week(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_limits, "LOOP_CRASHES", 2)
    assert_bug_is_detected(check_week, "rare crashes have cost")


def nothing(*_: object) -> None:
    return None


def ignoring(**fields: object):
    """`PoisonDetector.on_loss` without some of the facts."""
    on_loss = PoisonDetector.on_loss
    return lambda detector, loss, *more: on_loss(detector, replace(loss, facts=replace(loss.facts, **fields)), *more)


REFUSED = "innocent requests are refused"
LOAD = partial(load_episode, fault=LOAD_FAULTS[1])
RETURNING_LOAD = partial(LOAD, returns=True)
BUGS = {
    "a kill is evidence": (
        PoisonDetector,
        "on_loss",
        ignoring(is_from_outside=False),
        kills_episode,
        1,
        "limit|refused",
    ),
    "all crashes are alike": (
        PoisonDetector,
        "on_loss",
        ignoring(site=FailureFacts().site),
        sites_episode,
        1,
        "unlike",
    ),
    "no outage": (PoisonDetector, "_find_common_cause", nothing, outages_episode, 2, REFUSED),
    "no limit": (BatchLimits, "on_crash", nothing, LOAD, 1, "load has cost"),
    "no limit on the next replica": (BatchLimits, "on_dispatch", nothing, failover_episode, 2, "load has cost"),
    "no floor": (batch_sizes, "MIN_FRACTION", 0.0, LOAD, 1, "below a quarter"),
    "a limit stays": (BatchLimits, "lift_due", nothing, RETURNING_LOAD, 1, "the limit is lifted"),
    "a limit is always lifted": (batch_limits, "RETURNS_WITHIN_S", -math.inf, RETURNING_LOAD, 1, "cost|second time"),
    "a limit outlasts its culprit": (BatchLimits, "_end", nothing, poison_series_episode, 1, "left a limit"),
    "no isolation": (SuspectTrials, "isolated_group", None, partial(LOAD, fault=LOAD_FAULTS[3]), 1, REFUSED),
    "a retry is a new request": (PoisonDetector, "on_unfinished", nothing, retrying_poison_episode, 1, "has cost"),
    "a conviction ages in a restart": (
        ConnectedGroups,
        "served_s",
        lambda _: clock.monotonic(),
        retrying_poison_episode,
        1,
        "convicted request|has cost",
    ),
    "a queue refuses the backlog": (Journal, "mark_held", nothing, kills_episode, 1, REFUSED),
}
#: these are found within a second
QUICK = ("all crashes are alike", "no outage", "no limit on the next replica")


@pytest.mark.parametrize("bug", [pytest.param(bug, marks=() if bug in QUICK else slow) for bug in BUGS])
def test_planted_bug_is_detected(monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    owner, name, broken, episode, groups, noticed = BUGS[bug]
    monkeypatch.setattr(owner, name, broken)
    assert_bug_is_detected(partial(play_restarts, episode, groups), noticed)
