"""The planner, on examples and on arbitrary losses."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.layouts import ModelLimits, flags_for, smaller_layouts
from sglang_kevlar.devices.planner import Need, devices_of, plan
from sglang_kevlar.devices.protocol import Part, Placement

pytestmark = pytest.mark.gate


def homes_of(layout: Layout, replicas: int, nodes: int = 1) -> list[Placement]:
    share = layout.ranks // nodes

    def parts(replica: int) -> tuple[Part, ...]:
        if nodes == 1:
            return (Part("", tuple(range(replica * share, (replica + 1) * share))),)
        return tuple(Part(f"{replica}/{node}", tuple(range(share))) for node in range(nodes))

    return [Placement(str(replica), layout, parts(replica)) for replica in range(replicas)]


def outcome(homes, lost, spares=(), refused=()) -> list[str]:
    idle = {device for home in homes for device in devices_of(home)}.union(spares).difference(lost)
    refusals = {layout: "too large" for layout in smaller_layouts(homes[0].layout) if str(layout) in refused}
    results = plan([Need(home, refusals) for home in homes], idle, spares)
    return [each if isinstance(each := results[home.replica], str) else str(each.layout) for home in homes]


def test_a_spare_comes_before_survivors_and_survivors_before_a_smaller_layout():
    homes, lost = homes_of(Layout(4, 1), 2), [("", 0), ("", 5)]
    assert outcome(homes, lost, spares=[("", 8), ("", 9)]) == ["TP4", "TP4"]
    assert outcome(homes, lost) == ["TP4", "TP2"]
    assert outcome(homes[:1], lost) == ["TP2"]


@pytest.mark.parametrize(
    ("layout", "nodes", "refused", "expected"),
    [
        (Layout(1, 4), 4, (), "PP3"),
        (Layout(2, 4), 1, (), "TP2xPP3"),
        (Layout(8, 1), 1, (), "TP4"),
        (Layout(8, 1), 1, ("TP4",), "TP2xPP3"),
        (Layout(8, 1), 1, ("TP4", "TP2xPP3", "TP2xPP2", "TP2"), "PP7"),
        (Layout(16, 1), 2, (), "TP8"),
        (Layout(16, 1), 2, ("TP8", "TP4xPP2", "TP4"), "TP2xPP6"),
        (Layout(2, 1), 1, ("TP1",), "no layout fits 1 idle device(s) (TP1: too large)"),
        (Layout(1, 1), 1, (), "no healthy device is idle"),
    ],
)
def test_a_replica_that_loses_one_device_gets_the_best_layout_that_is_allowed(layout, nodes, refused, expected):
    homes = homes_of(layout, 1, nodes)
    assert outcome(homes, devices_of(homes[0])[:1], refused=refused) == [expected]


@st.composite
def losses(draw):
    layout = Layout(draw(st.sampled_from([1, 2, 3, 4, 8])), draw(st.integers(1, 4)))
    nodes = draw(st.sampled_from([count for count in range(1, 5) if layout.splits_over(count)]))
    homes = homes_of(layout, draw(st.integers(1, 4)), nodes)
    spares = {("" if nodes == 1 else "spare", 200 + index) for index in range(draw(st.integers(0, 4)))}
    devices = sorted(spares.union(*map(devices_of, homes)))
    idle = set(devices) - draw(st.sets(st.sampled_from(devices)))
    refusals = dict.fromkeys(draw(st.sets(st.sampled_from([layout, *smaller_layouts(layout)]))), "refused")
    return [Need(home, refusals) for home in homes], idle, spares


def fits(layout: Layout, home: Placement, devices) -> bool:
    """By brute force: some number of hosts has equal shares, and no stage spans more hosts than at home."""
    counts = sorted((len([*each]) for _, each in itertools.groupby(sorted(devices), lambda d: d[0])), reverse=True)
    return any(
        layout.splits_over(nodes)
        and counts[nodes - 1] * nodes >= layout.ranks
        and nodes / layout.pp_size <= max(1, len(home.parts) / home.layout.pp_size)
        for nodes in range(1, min(len(counts), len(home.parts)) + 1)
    )


@settings(max_examples=300)
@given(losses())
def test_placements_are_valid_and_disjoint_and_a_reason_means_that_nothing_fits(loss):
    needs, idle, spares = loss
    results = plan(needs, idle, spares)
    assert results == plan(needs[::-1], sorted(idle, reverse=True), spares), "the order of the input matters"
    placed = [each for each in results.values() if isinstance(each, Placement)]
    used = [device for placement in placed for device in devices_of(placement)]
    assert len(used) == len(set(used)) and set(used) <= idle
    hosts = [part.host for placement in placed for part in placement.parts if part.host]
    assert len(hosts) == len(set(hosts)), "two replicas share a node"
    left = {device for device in idle - set(used) if device[0] not in hosts}
    for need in needs:
        home, result = need.home, results[need.home.replica]
        allowed = [each for each in (home.layout, *smaller_layouts(home.layout)) if each not in need.refusals]
        if isinstance(result, str):
            assert not any(fits(layout, home, left) for layout in allowed)
            continue
        assert result.layout in allowed and fits(result.layout, home, devices_of(result))
        assert {len(part.devices) for part in result.parts} == {result.layout.ranks // len(result.parts)}
        better = allowed[: allowed.index(result.layout)]
        assert not any(fits(layout, home, left.union(devices_of(result))) for layout in better)


@pytest.mark.parametrize(
    ("limits", "layout", "reason"),
    [
        ({"weight_bytes": 141e9}, Layout(4, 1), ""),
        ({"weight_bytes": 141e9}, Layout(2, 1), "leave no KV cache"),
        ({"weight_bytes": 450e9, "layers": 8}, Layout(1, 7), "leave no KV cache"),
        ({"weight_bytes": 450e9, "layers": 70}, Layout(1, 7), ""),
        ({"weight_bytes": 450e9, "device_bytes": 0}, Layout(1, 1), ""),
        ({"supports_pp": False}, Layout(2, 3), "no pipeline parallelism"),
        ({"layers": 2}, Layout(1, 3), "only 2 layers"),
        ({"kv_heads": 3}, Layout(2, 1), "KV heads"),
        ({"attn_dp_size": 8}, Layout(4, 1), "attention DP ranks"),
        ({"attn_dp_size": 2}, Layout(4, 1), ""),
    ],
)
def test_the_model_and_the_memory_limit_the_layouts(limits, layout, reason):
    found = ModelLimits(**{"layers": 80, "kv_heads": 8, "device_bytes": 72e9} | limits).refusal(layout)
    assert reason in found and bool(found) == bool(reason)


def test_sizes_that_divide_the_tp_size_shrink_with_it():
    sizes = {"ep_size": 8, "dcp_size": 2, "moe_dense_tp_size": None}
    assert flags_for(Layout(4, 1), sizes) == ["--tp-size=4", "--pp-size=1", "--ep-size=4"]


def test_a_replica_that_shrinks_first_gets_the_device_that_a_later_one_leaves():
    layout, allowed = Layout(1, 8), {Layout(1, 7), Layout(1, 6), Layout(1, 2)}
    refusals = dict.fromkeys({layout, *smaller_layouts(layout)} - allowed, "refused")
    homes = [Placement(str(first), layout, (Part("", tuple(range(first, first + 8))),)) for first in (0, 8)]
    idle = {("", index) for index in (*range(6), *range(8, 11))}
    results = plan([Need(home, refusals) for home in homes], idle, ())
    assert [results[home.replica].parts[0].devices for home in homes] == [(0, 1, 2, 3, 4, 5, 10), (8, 9)]
