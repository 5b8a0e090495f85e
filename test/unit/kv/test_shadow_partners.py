"""The assignment of replication targets, over random fleets on several hosts."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kevlar_testing.steps import exponent
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.kv.replication.partners import partners

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("hosts", "prompts", "standbys", "expected"),
    [
        # A prefill group is a target only if there is no other group.
        ("aaa", "0", "", {0: 1, 1: 2, 2: 1}),
        ("aabb", "01", "", {0: 2, 1: 3, 2: 0, 3: 1}),
        ("aabb", "0", "", {0: 2, 1: 3, 2: 1, 3: 1}),
        # A prefill group's requests are handed off to its target, so the target is not a standby.
        ("abb", "0", "2", {0: 1, 1: 0, 2: 0}),
        ("ab", "0", "1", {0: 1, 1: 0}),
    ],
)
def test_prefill_groups_replicate_to_serving_decode_groups(hosts, prompts, standbys, expected):
    up = {i: Place(str(i), at, standby=str(i) in standbys, is_prefill=str(i) in prompts) for i, at in enumerate(hosts)}
    assert partners(up, [], {}) == expected


def test_each_decode_group_gets_a_prefill_group_whatever_the_previous_plan():
    up = {group: Place(str(group), "a", local=True, is_prefill=group < 3) for group in range(6)}
    targets = partners(up, (), {0: 3, 1: 3, 2: 5, 3: 4, 4: 5, 5: 4})
    assert {targets[group] for group in range(3)} == {3, 4, 5}


def test_unreachable_group_is_not_a_target():
    here = {0: Place("0"), 1: Place("1")}
    there = {2: Place("b", "b", local=False), 3: Place("c", "c", local=False, endpoints=("tcp://c:1",))}
    assert partners({**here, **there}, [], {}) == {0: 3, 1: 3, 2: 3}, "of files, others do not know"
    open_here = {0: Place("0", endpoints=("tcp://a:1",)), 1: Place("1")}
    assert partners({**open_here, **there}, [], {}) == {0: 3, 1: 3, 2: 0, 3: 0}
    assert partners(here, [], {}) == {0: 1, 1: 0}


FLEETS = st.dictionaries(st.integers(0, 9), st.tuples(st.sampled_from("abc"), st.booleans(), st.booleans()), max_size=8)


def fleet(drawn) -> tuple[dict[int, Place], set[int]]:
    up = {group: Place(str(group), host, standby=standby) for group, (host, standby, _) in drawn.items()}
    return up, {group for group, (*_, draining) in drawn.items() if draining}


def best_for(source: int, up: dict[int, Place], draining: set[int]) -> list[int]:
    others = [group for group in up if group != source]
    lasting = [group for group in others if group not in draining] or others
    elsewhere = [group for group in lasting if up[group].host != up[source].host] or lasting
    return [group for group in elsewhere if up[group].standby] or elsewhere


@given(FLEETS, st.dictionaries(st.integers(0, 9), st.integers(0, 9)))
@settings(max_examples=150, deadline=None)
def test_every_group_gets_a_best_target_regardless_of_the_previous_plan(drawn, before):
    up, draining = fleet(drawn)
    targets = partners(up, draining, before)
    assert set(targets) == (set(up) if len(up) > 1 else set())
    for source, target in targets.items():
        assert target in best_for(source, up, draining), (source, targets)
    # The assignment is stable while the same groups are up.
    assert partners(up, draining, targets) == targets


@given(FLEETS, st.dictionaries(st.integers(0, 9), st.integers(0, 9)))
@example(dict.fromkeys((0, 1), ("a", False, False)), {0: 0, 1: 1})
@settings(max_examples=150, deadline=None)
def test_shadows_are_balanced_across_equal_targets(drawn, before):
    up, draining = fleet(drawn)
    targets = partners(up, draining, before)
    kept = Counter(targets.values())
    for source, target in targets.items():
        assert target != source
        assert all(kept[other] >= kept[target] - 1 for other in best_for(source, up, draining))


@given(FLEETS, st.integers(0, 9))
@settings(max_examples=150, deadline=None)
def test_joining_or_leaving_group_changes_few_links(drawn, who):
    """The groups differ only in their hosts."""
    whole = {group: Place(str(group), host) for group, (host, *_) in drawn.items()}
    some = {group: place for group, place in whole.items() if group != who}
    if who not in whole or len({place.host for place in whole.values()}) != len({p.host for p in some.values()}):
        return  # adding or removing a whole host may change more links
    before = partners(whole, [], {})
    after = partners(some, [], before)
    again = partners(whole, [], after)
    kept = Counter(before.values())[who]
    moved = [source for source in after if after[source] != before[source]]
    # The shadows that the group held move, and at most as many others to rebalance.
    assert len(moved) <= 2 * kept + 1
    returned = [source for source in after if again[source] != after[source]]
    assert len(returned) <= 2 * Counter(again.values())[who] + 1


def test_groups_of_different_software_versions_are_not_partners() -> None:
    up = {number: Place(str(number), version=version) for number, version in enumerate(("1", "1", "2", "2", "3"))}
    assert partners(up, (), {}) == {0: 1, 1: 0, 2: 3, 3: 2}
    assert partners(up, (), {0: 2, 2: 0, 4: 1}) == {0: 1, 1: 0, 2: 3, 3: 2}


@pytest.mark.parametrize("hosts", [1, 25, 200])
def test_the_work_grows_at_most_with_the_square_of_the_groups(hosts) -> None:
    def loss_of_one(groups: int):
        up = {i: Place(str(i), str(i % hosts), standby=i % 4 == 0, endpoints=("tcp://a:1",)) for i in range(groups)}
        before = partners(up, (), {})
        del up[1]
        return lambda: partners(up, (), before)

    assert exponent(loss_of_one, 50, 200) < 2.1
