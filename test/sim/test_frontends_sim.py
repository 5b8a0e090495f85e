"""The real `streams.peers.directory`, `records`, `replication` and `lineage` in the simulated frontends of
`frontends_world`.

Replay one run with ``python test/sim/campaign.py --world frontends --seed N``.
"""

from __future__ import annotations

from collections import Counter

import pytest

from kevlar_testing.sim import frontends_world
from kevlar_testing.sim.frontends_world import World, simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.streams.peers.directory import Directory
from sglang_kevlar.streams.resumable.lineage import Lineage

pytestmark = pytest.mark.gate

SEEDS = 5


def test_each_client_gets_one_response_whichever_frontend_crashes() -> None:
    ends: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        world = simulate(seed)
        ends += world.ends
        counts += world.faults.counts
        if world.gentle:
            # A kill while the peers have all records must not cause any client to be refused.
            assert set(world.ends) == {"done"}
    assert {"kill", "partition", "pause", "connection", "reconnect", "alone", "taken up", "abandoned"} <= set(counts)
    assert ends["done"] > 4 * ends["refused"]


def test_a_seed_replays() -> None:
    first, second = simulate(3), simulate(3)
    assert first.faults.happened == second.faults.happened and first.trace == second.trace


def test_invariants_hold_for_the_seeds_of_this_run() -> None:
    simulate_from_run_seed(simulate, 3)


# Mutation tests: each plants one bug, and the invariants must catch it.


def caught(first: int = 0) -> None:
    assert_bug_is_detected(
        simulate,
        "continued behind|unknown|resumed the request from an earlier event|had sent more|without an end",
        first,
    )


def test_output_delivered_before_replication_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontends_world.SimFrontend, "is_safe", lambda self, position: True)
    caught(first=20)


def test_resuming_from_a_diverged_history_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lineage, "shares", lambda self, event: True)
    caught()


def test_starting_without_waiting_for_peer_records_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    init = Directory.__init__

    def without_expectations(self: Directory, name, tag, expected, now, patience) -> None:
        init(self, name, tag, (), now, patience)

    monkeypatch.setattr(Directory, "__init__", without_expectations)
    caught()


def test_streams_are_adopted_before_their_clients_reconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    """The requests of a lost frontend resume before their clients reconnect."""
    taken = [world.faults.counts["taken up"] for world in map(simulate, range(2))]
    assert all(taken)
    monkeypatch.setattr(Directory, "lost", _lost_and_leave_it(Directory.lost))
    assert not any(world.faults.counts["taken up"] for world in map(simulate, range(2)))


def _lost_and_leave_it(lost):
    def lose(self: Directory, name: str, now: float) -> list:
        lost(self, name, now)
        return []

    return lose


def test_seeds_cover_both_cluster_sizes_and_both_fault_levels() -> None:
    worlds = [World(seed) for seed in range(4)]
    assert {(world.size, world.gentle) for world in worlds} == {(2, True), (3, True), (2, False), (3, False)}
