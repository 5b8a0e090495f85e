"""The frontend's real actor, journal, router, hold queue and membership, in the simulated world of `failover_world`.

Replay one run with ``python test/sim/campaign.py --world failover --seed N``.
"""

from __future__ import annotations

import logging
from collections import Counter

import pytest

from kevlar_testing.sim.failover_world import STEPS, simulate
from kevlar_testing.sim.seeds import simulate_from_run_seed
from sglang_kevlar.kv.disaggregation.handoff import Handoffs

SEEDS = 24


@pytest.fixture(autouse=True)
def quiet_log():
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def test_clients_get_exactly_their_responses():
    ends: dict[str, int] = {}
    handed_over = 0
    tokens: Counter[str] = Counter()
    coverage: Counter[str] = Counter()
    for seed in range(SEEDS):
        sim = simulate(seed)
        assert sim.count > STEPS
        handed_over += sim.failover.hook(Handoffs).record.status()["done"]
        tokens += sim.tokens_by_path
        coverage += sim.coverage
        for how, times in sim.ends.items():
            ends[how] = ends.get(how, 0) + times
    named = {"length", "abort", "aborted", "poison", "not_continuable", "weights", "no_group", "queue_full"}
    assert set(ends) - {"redirect_limit"} == named, ends
    assert ends["length"] > sum(ends.values()) * 0.4, ends
    assert handed_over > SEEDS
    # Without these the simulation could pass while it bypasses the fast path.
    assert tokens["fast"] + tokens["router"] > tokens.total() * 0.3, tokens
    assert min(tokens["fast"], tokens["router"]) > tokens.total() * 0.08, tokens
    for situation in ("after a failover", "after a drain", "slow client", "client has left", "fenced attempt"):
        assert coverage[situation] >= 5, coverage


def test_at_full_load_no_request_is_queued_beside_a_free_place():
    coverage: Counter[str] = Counter()
    for seed in (0, 1, 2, 4, 6, 16):  # seeds 3, 7 and so on have a prefill group, which takes no decode
        coverage += simulate(seed, is_full=True).coverage
    assert min(coverage["moved stream"], coverage["moved request"]) >= 10, coverage


def test_a_seed_replays():
    first, second = simulate(3), simulate(3)
    assert first.trace == second.trace and first.ends == second.ends
    assert first.tokens_by_path == second.tokens_by_path and first.coverage == second.coverage


def test_invariants_hold_for_the_seeds_of_this_run():
    simulate_from_run_seed(simulate, 4)
