"""Which siblings a server connects to."""

from __future__ import annotations

from collections import Counter

import pytest

from sglang_kevlar.siblings.neighbours import FORGET_AFTER_S, MAX_RETRY_S, MISMATCH_RETRY_S, Neighbours


def addresses(count: int) -> list[str]:
    return [f"10.0.{number // 8}.{number % 8}:30000" for number in range(count)]


def neighbours_of(own: str, listed: list[str]) -> Neighbours:
    neighbours = Neighbours()
    neighbours.on_lookup(listed, own, 0.0)
    return neighbours


@pytest.mark.parametrize("count", [1, 2, 3, 5, 6, 100])
def test_each_server_talks_to_the_same_four_in_both_directions_and_holds_the_kv_of_one(count: int) -> None:
    fleet = addresses(count)
    wanted = {own: neighbours_of(own, fleet).wanted([], [], 0.0) for own in fleet}
    for own, others in wanted.items():
        assert len({*others}) == min(count - 1, 4) and own not in others
        assert all(own in wanted[other] for other in others)
    holders = Counter(others[0] for others in wanted.values() if others)
    assert holders == Counter(fleet if count > 1 else [])


def test_a_server_that_is_not_listed_yet_already_has_its_place() -> None:
    own, *others = addresses(20)
    assert neighbours_of(own, others).wanted([], [], 0.0) == neighbours_of(own, [own, *others]).wanted([], [], 0.0)


def test_a_connected_sibling_stays_when_the_name_drops_it_and_another_is_not_dialled_again() -> None:
    own, connected, gone = addresses(3)
    assert neighbours_of(own, [own]).wanted([connected], [], 0.0) == [connected]
    assert gone not in neighbours_of(own, [own]).wanted([connected], [], 0.0)


def test_a_server_behind_nat_leaves_out_the_address_at_which_it_has_reached_itself() -> None:
    listed = addresses(3)
    neighbours = neighbours_of("172.17.0.2:30000", listed)
    neighbours.on_own(listed[1])
    neighbours.on_lookup(listed, "172.17.0.2:30000", 1.0)
    assert sorted(neighbours.wanted([], [], 1.0)) == [listed[0], listed[2]]


def test_a_rejected_address_displaces_no_other_until_it_is_forgotten() -> None:
    fleet = addresses(20)
    neighbours = neighbours_of(fleet[0], fleet)
    before = neighbours.wanted([], [], 0.0)
    neighbours.on_rejected(before[0], "other flags", 0.0, is_mismatch=True)
    after = neighbours.wanted([], [], MAX_RETRY_S)
    assert len(after) == 4 and before[0] not in after
    neighbours.on_lookup(fleet, fleet[0], FORGET_AFTER_S)
    assert neighbours.wanted(after, [], FORGET_AFTER_S) == before


def test_a_server_with_other_flags_is_tried_ever_more_rarely_until_its_address_is_reused() -> None:
    own, other = fleet = addresses(2)
    neighbours, tries = neighbours_of(own, fleet), []
    for now in range(1200):
        neighbours.on_lookup(fleet, own, now)
        if neighbours.wanted([], [], now):
            tries.append(now)
            neighbours.on_rejected(other, "other flags", now, is_mismatch=True)
    assert tries[:3] == [0, MISMATCH_RETRY_S, 3 * MISMATCH_RETRY_S] and tries[-1] - tries[-2] == MAX_RETRY_S
    neighbours.on_lookup([own], own, 1200)
    neighbours.on_lookup(fleet, own, 1201)
    assert neighbours.wanted([], [], 1201) == [other]


@pytest.mark.parametrize(("count", "stays"), [(5, True), (6, False)])
def test_a_sibling_that_lends_nothing_gives_way_only_to_another(count: int, stays: bool) -> None:
    fleet = addresses(count)
    neighbours = neighbours_of(fleet[0], fleet)
    connected = neighbours.wanted([], [], 0.0)
    assert (connected[0] in neighbours.wanted(connected, connected[:1], 0.0)) == stays
