"""Failover at full load, in the server and behind a router: the two rules of `core.rebalance`."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from kevlar_testing.sim.load_world import simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.rebalance import Rebalancer
from sglang_kevlar.core.reservations import Reservations
from sglang_kevlar.core.routing import GroupLoad

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("is_external", [False, True], ids=["server", "router"])
def test_no_request_waits_beside_a_free_place_and_streams_go_first(is_external):
    coverage = sum((simulate(seed, is_external) for seed in range(6)), Counter())
    assert coverage["stream waited"] >= 20 and coverage["priority won"] >= 5, coverage
    assert not is_external or coverage["held"] >= 100, coverage
    simulate_from_run_seed(partial(simulate, is_external=is_external), 2)


FREE_PLACE, OVERTAKEN = "waits beside a free place", "starts before a stream that has begun"
BUGS = {
    "placement is final": (False, Rebalancer, "_free_place_for", lambda *_: None, FREE_PLACE),
    "a reservation never ends": (True, Reservations, "admits", lambda *_: False, FREE_PLACE),
    "nothing is withdrawn": (True, Dispatcher, "hold_back", lambda *_: None, OVERTAKEN),
    "nothing is held back": (True, GroupLoad, "is_full", False, OVERTAKEN),
    "held requests get a restarted worker": (
        True,
        Reservations,
        "admits",
        lambda self, load, priority: not self.would_delay(load, priority),
        OVERTAKEN,
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_noticed(monkeypatch, bug):
    is_external, kind, name, replacement, error = BUGS[bug]
    monkeypatch.setattr(kind, name, replacement)
    assert_bug_is_detected(partial(simulate, is_external=is_external), error)
