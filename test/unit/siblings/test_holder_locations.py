"""On which node and in which zone a server's KV is held. Each server of a fleet decides by itself."""

from __future__ import annotations

from collections import Counter
from statistics import mean

import pytest

from sglang_kevlar.siblings.locations import MAX_SENDERS, Location, describe_traffic
from sglang_kevlar.siblings.neighbours import MAX_LOCATED, MAX_SIBLINGS, Neighbours

Fleet = dict[str, Location]


def fleet_of(*zones: list[int], seed: int = 0) -> Fleet:
    """Each zone is given as the number of pods on each of its nodes."""
    return {
        f"10.{zone}.{node}.{pod}:{30000 + seed}": Location(boot=f"{zone}-{node}", zone=f"zone-{zone}")
        for zone, nodes in enumerate(zones)
        for node, pods in enumerate(nodes)
        for pod in range(pods)
    }


def neighbours_of(own: str, fleet: Fleet) -> Neighbours:
    neighbours = Neighbours()
    neighbours.location = fleet[own]
    neighbours.on_lookup(fleet, own, 0.0)
    for address in neighbours.unlocated(0.0):
        neighbours.on_located(address, fleet[address])
    return neighbours


def holders_in(fleet: Fleet) -> dict[str, str | None]:
    holders = {}
    for own in fleet:
        neighbours = neighbours_of(own, fleet)
        wanted = neighbours.wanted([], [], 0.0)
        assert len({*wanted} - {own}) == min(MAX_SIBLINGS, len(fleet) - 1)
        holders[own] = next(filter(neighbours.may_send_kv_to, wanted), None)
    return holders


@pytest.mark.parametrize("zones", [[[1, 1]], [[8, 8]], [[8, 8, 8]], [[8, 4]], [[8, 8], [8, 8], [2, 1]], [[8] * 12]])
@pytest.mark.parametrize("seed", range(3))
def test_each_copy_is_on_another_node_of_its_zone_and_no_pod_holds_many(zones: list[list[int]], seed: int) -> None:
    fleet = fleet_of(*zones, seed=seed)
    holders = holders_in(fleet)
    for own, holder in holders.items():
        assert fleet[holder].boot != fleet[own].boot and fleet[holder].zone == fleet[own].zone
    assert max(Counter(holders.values()).values()) <= MAX_SENDERS


def test_two_equal_nodes_hold_one_copy_in_each_pod() -> None:
    fleet = fleet_of([8, 8])
    assert Counter(holders_in(fleet).values()) == Counter(fleet.keys())


def test_a_single_pod_on_a_second_node_is_not_given_the_kv_of_eight() -> None:
    fleet = fleet_of([8, 1])
    holders = holders_in(fleet)
    assert None not in holders.values()
    assert Counter(holders.values()).most_common(1) == [("10.0.1.0:30000", MAX_SENDERS)]


def test_a_zone_of_one_node_keeps_its_copies_and_a_pod_alone_in_its_zone_sends_none() -> None:
    fleet = fleet_of([2], [1])
    assert [neighbours_of(own, fleet).is_alone_in_zone() for own in fleet] == [False, False, True]
    holders = holders_in(fleet)
    assert holders == {"10.0.0.0:30000": "10.0.0.1:30000", "10.0.0.1:30000": "10.0.0.0:30000", "10.1.0.0:30000": None}


def test_the_spare_holder_is_on_another_node_of_the_zone_too() -> None:
    fleet = fleet_of([8, 8], [8, 8], [8, 8])
    for own, location in fleet.items():
        spare = fleet[neighbours_of(own, fleet).wanted([], [], 0.0)[1]]
        assert spare.zone == location.zone and spare.boot != location.boot


def test_a_pod_that_leaves_moves_few_copies() -> None:
    fleet = fleet_of([8] * 4)
    before, moved = holders_in(fleet), []
    for gone in fleet:
        after = holders_in({address: location for address, location in fleet.items() if address != gone})
        moved.append(sum(holder != before[own] for own, holder in after.items()))
    assert mean(moved) < 3


def test_a_large_fleet_is_surveyed_in_part_and_still_spreads_its_copies() -> None:
    fleet = fleet_of([8] * 16, [8] * 16)
    assert len(neighbours_of(next(iter(fleet)), fleet).locations) == MAX_LOCATED
    holders = holders_in(fleet)
    assert not any(fleet[own].shares_node_with(fleet[holder]) for own, holder in holders.items())
    assert max(Counter(holders.values()).values()) <= MAX_SENDERS + 1


def test_no_kv_goes_to_an_address_until_its_new_server_has_said_where_it_is() -> None:
    own, other = fleet = fleet_of([1, 1])
    neighbours = neighbours_of(own, fleet)
    neighbours.on_lookup([own], own, 1.0, connected=[other])
    assert neighbours.may_send_kv_to(other)
    neighbours.on_lookup([own], own, 2.0)
    neighbours.on_lookup(fleet, own, 3.0)
    assert not neighbours.may_send_kv_to(other) and neighbours.unlocated(3.0) == [other]


@pytest.mark.parametrize(
    ("one", "other", "is_one_node"),
    [
        (Location(boot="a"), Location(boot="a"), True),
        (Location(boot="a"), Location(boot="b"), False),
        (Location(), Location(), False),
        (Location("rack", "a"), Location("rack", "b"), True),
        (Location("one", "a"), Location("other", "a"), False),
        (Location("one", "a"), Location(boot="a"), True),
    ],
)
def test_labels_tell_nodes_apart_and_otherwise_boot_ids(one: Location, other: Location, is_one_node: bool) -> None:
    assert one.shares_node_with(other) is is_one_node


def test_the_summary_prices_the_traffic_of_llama_8b() -> None:
    text = describe_traffic(131_072, Location())
    assert "131 kB" in text and "655 MB/s" in text and "$47.19 an hour" in text and "--zone" in text
    assert "stays in zone b" in describe_traffic(131_072, Location(zone="b"))
