"""Failover at full load, in the server and behind a router: the rules of `core.rebalance`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest

from kevlar_testing.sim.load_world import simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.rebalance import Queued, Rebalancer
from sglang_kevlar.core.reservations import Reservations
from sglang_kevlar.router.workers.queue_signs import QueueSigns

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("is_external", [False, True], ids=["server", "router"])
@pytest.mark.parametrize("limit", ["places", "kv"])
def test_no_request_waits_beside_a_free_place_and_streams_and_priorities_go_first(limit, is_external):
    coverage = sum((simulate(seed, is_external, limit) for seed in range(6)), Counter())
    assert coverage["stream waited"] >= 5 and coverage["held"] >= 5, coverage
    if limit == "kv":
        assert coverage["retracted"] >= 5 and coverage["retracted and moved"] >= 3, coverage
    else:
        assert coverage["preempted"] and coverage["priority won"] and coverage["priority kept"] >= 3, coverage
    # Requests do not bounce. A router's report may be more than a second old, so about 7 % of its moves repeat.
    assert coverage["started after a move"] >= (0.8 if is_external else 0.95) * coverage["moved"] >= 15, coverage
    assert coverage["moved again"] <= (0.1 if is_external else 0.05) * coverage["moved"], coverage
    simulate_from_run_seed(partial(simulate, is_external=is_external, limit=limit), 1)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_external", [False, True], ids=["server", "router"])
def test_no_request_waits_beside_free_kv_in_many_runs(is_external):
    for seed in range(6, 200):
        print(f"seed {seed}")
        simulate(seed, is_external, limit="kv")


def never(*_: object) -> bool:
    return False


def only_unstarted(self: Rebalancer, load: GroupLoad, reported=Rebalancer._reported_on) -> Iterator[Queued]:
    return (each for each in reported(self, load) if not each.is_retracted)


def is_overfull_by_estimate(self: Rebalancer) -> bool:
    loads = self._groups.router.groups.values()
    return self._reservations.orders_priorities or any(load.tokens > load.capacity_tokens for load in loads)


FREE_PLACE, OVERTAKEN = "waits beside a free place", "starts before a stream that has begun"
OUTRANKED = "of higher priority"
SERVER, ROUTER = {"is_external": False}, {"is_external": True}
KV = {"limit": "kv"}
BUGS = {
    "placement is final": (SERVER | KV, Rebalancer, "_capacity_for", lambda *_: None, FREE_PLACE),
    "waiting is inferred from our estimate of KV": (
        SERVER | KV,
        Rebalancer,
        "_any_waits",
        is_overfull_by_estimate,
        FREE_PLACE,
    ),
    "retracted streams stay": (SERVER | KV, Rebalancer, "_reported_on", only_unstarted, FREE_PLACE),
    "the router sees no retraction": (ROUTER | KV, QueueSigns, "retracted", lambda _: {}, FREE_PLACE),
    "priorities hold only within a group": (SERVER, Reservations, "priority_waits", never, OUTRANKED),
    "a reservation never ends": (ROUTER, Reservations, "is_reserved", lambda *_: True, FREE_PLACE),
    "nothing is withdrawn": (ROUTER, Reservations, "may_delay", never, OVERTAKEN),
    "nothing is held back": (ROUTER, GroupLoad, "is_full", False, OVERTAKEN),
    "held requests get a restarted worker": (
        ROUTER,
        Reservations,
        "spares_streams",
        lambda self, load, priority: not self.would_delay(load, priority),
        OVERTAKEN,
    ),
}
#: With an earlier seed, the same bug breaks another invariant first.
FIRST_SEEDS = {"waiting is inferred from our estimate of KV": 1}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_noticed(monkeypatch, bug):
    world, kind, name, replacement, error = BUGS[bug]
    monkeypatch.setattr(kind, name, replacement)
    assert_bug_is_detected(partial(simulate, **world), error, FIRST_SEEDS.get(bug, 0))
