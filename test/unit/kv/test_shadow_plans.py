"""Replication plans: each group is sent every change, and nothing twice."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import plan  # before sglang
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.borrowing import Borrowing
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.kv.replication.partners import partners
from sglang_kevlar.kv.replication.plans import ReplicationHooks, ShadowPlans
from sglang_kevlar.kv.replication.protocol import ShadowTarget

ACTIVE = 3


def lifecycle_with(weights: str) -> Any:
    return SimpleNamespace(
        exact_weights=weights, features_off=frozenset(), reduced_layout=None, known=SimpleNamespace(marks={})
    )


@dataclass(frozen=True)
class Channel:
    group: int
    epoch: int
    place: Place
    ours: bool = True
    lifecycle: Any = field(default_factory=lambda: lifecycle_with("w"), hash=False)

    def assigns_shadow(self) -> bool:
        return self.ours


def channel(group: int, epoch: int) -> Channel:
    return Channel(group, epoch, Place(str(group), standby=group >= ACTIVE))


def plans_of(**flags: Any) -> ShadowPlans:
    args = KevlarArgs(worker_groups=5, standby_groups=5 - ACTIVE, **flags)
    return ShadowPlans(plan(args), Paths("/run"))


def changed_plans(plans: ShadowPlans, channels: list, draining=(), weights: str = "w") -> list:
    return plans.news([replace(each, lifecycle=lifecycle_with(weights)) for each in channels], draining)


def sent_plans(plans: ShadowPlans, epochs: dict[int, int], draining=(), content: str = "w") -> dict:
    """The plans sent, as (content, target's group and epoch) keyed by (group, epoch)."""
    news = changed_plans(plans, [channel(group, epoch) for group, epoch in epochs.items()], draining, content)
    assert len({channel for channel, _ in news}) == len(news)
    return {(channel.group, channel.epoch): (plan.content, as_pair(plan.target)) for channel, plan in news}


def as_pair(target: ShadowTarget | None) -> tuple[int, int] | None:
    if target is None:
        return None
    assert target.endpoints == [f"ipc:///run/g{target.name}e{target.epoch}.shadow0"]
    return int(target.name), target.epoch


def test_plans_pause_replication_during_a_flush():
    plans = plans_of()
    sent_plans(plans, {0: 1, 1: 1})
    for flushing in (True, False):
        plans.flushing = flushing
        assert sent_plans(plans, {0: 1, 1: 1}) == {(0, 1): ("w", (1, 1)), (1, 1): ("w", (0, 1))}
        assert sent_plans(plans, {0: 1, 1: 1}) == {}


def test_a_group_that_was_down_during_a_flush_gets_another_name_of_the_last_flush():
    plans = plans_of()
    first, second = (changed_plans(plans, [channel(0, epoch)])[0][1].last_flush for epoch in (1, 2))
    for plans.flushing in (True, False):
        changed_plans(plans, [])
    assert first == second != changed_plans(plans, [channel(0, 3)])[0][1].last_flush


@pytest.mark.parametrize("seed", range(3))
def test_applying_all_changed_plans_yields_the_full_assignment(seed):
    dice = random.Random(seed)
    plans = plans_of()
    epochs: dict[int, int] = {}
    next_epoch = 1
    knows: dict[tuple[int, int], tuple] = {}
    content = "w0"
    for step in range(300):
        group = dice.randrange(5)
        if dice.random() < 0.4:
            epochs.pop(group, None)
        elif group not in epochs or dice.random() < 0.2:
            epochs[group] = next_epoch
            next_epoch += 1
        if dice.random() < 0.2:
            content = "" if content else f"w{step}"
        draining = {group for group in epochs if dice.random() < 0.1}
        before = plans.targets
        news = sent_plans(plans, epochs, draining, content)
        assert not news.items() & knows.items(), "nothing is told twice"
        knows = {who: what for who, what in {**knows, **news}.items() if who in epochs.items()}
        targets = partners({g: channel(g, 1).place for g in epochs}, draining, before)
        assert plans.targets == targets
        for source, epoch in epochs.items():
            target = targets.get(source)
            assert knows[source, epoch] == (content, None if target is None else (target, epochs[target]))


def test_remote_groups_get_tcp_endpoints_and_local_groups_unix_sockets():
    plans = plans_of()
    here = Channel(0, 1, Place("0", endpoints=("tcp://a:1",)))
    beside = Channel(1, 1, Place("1"))
    there = Channel(7, 3, Place("b7", "b", local=False, endpoints=("tcp://b:1",)))
    news = {who.group: plan.target for who, plan in changed_plans(plans, [here, beside, there])}
    assert news == {0: ShadowTarget("b7", 3, ["tcp://b:1"]), 1: news[0], 7: ShadowTarget("0", 1, ["tcp://a:1"])}
    news = {who.group: plan.target for who, plan in changed_plans(plans, [here, beside])}
    assert news[0] == ShadowTarget("1", 1, ["ipc:///run/g1e1.shadow0"])
    # The group has new endpoints in the same epoch, because it belongs to a new launch.
    changed_plans(plans, [here, there])
    moved = Channel(7, 3, Place("b7", "b", local=False, endpoints=("tcp://b:2",)))
    assert [plan.target for _, plan in changed_plans(plans, [here, moved])] == [ShadowTarget("b7", 3, ["tcp://b:2"])]


def test_tcp_transport_gives_local_groups_tcp_endpoints_too():
    plans = plans_of(shadow_transport="tcp")
    channels = [Channel(group, 1, Place(str(group), endpoints=(f"tcp://a:{group}",))) for group in range(2)]
    news = {who.group: plan.target for who, plan in changed_plans(plans, channels)}
    assert news == {
        0: ShadowTarget("1", 1, ["tcp://a:1"]),
        1: ShadowTarget("0", 1, ["tcp://a:0"]),
    }


def test_group_gets_a_plan_once_this_frontend_becomes_its_planner() -> None:
    plans = plans_of()
    here, shared = channel(0, 1), Channel(1, 1, Place("x", local=False, endpoints=("tcp://x:1",)), ours=False)
    news = changed_plans(plans, [here, shared])
    assert [(who.group, plan.target.name) for who, plan in news] == [(0, "x")], "its store may be a target all the same"
    ours = Channel(1, 1, shared.place)
    assert [who.group for who, _ in changed_plans(plans, [here, ours])] == [1]


def test_groups_are_partners_only_with_an_equal_identity_and_differences_are_named(caplog) -> None:
    groups = SimpleNamespace(channels={}, flushing=False, send=lambda *_: None, borrowing=Borrowing())
    hooks = ReplicationHooks(groups, plan(KevlarArgs(worker_groups=4)), Paths("/run"))
    old, new = {"the version of torch": "1"}, {"the version of torch": "1", "SGLANG_X": "digest"}

    def connect(group: int, identity: dict[str, str]) -> None:
        groups.channels[group] = joined = channel(group, 1)
        joined.lifecycle.is_up_to_date, joined.lifecycle.is_cordoned = True, False
        hooks.on_group_connected(joined, SimpleNamespace(init_info=InitInfo(kv_identity=identity)))
        hooks.on_groups_changed()

    for group, identity in enumerate([old, old, new]):
        connect(group, identity)
    assert [hooks.shadow_holder(group) for group in range(3)] == [1, 0, None]
    connect(3, new)
    assert [hooks.shadow_holder(group) for group in range(4)] == [1, 0, 3, 2]
    assert hooks.differences() == {"SGLANG_X": [[0, 1], [2, 3]]}
    (message,) = caplog.messages
    assert "group 2" in message and "SGLANG_X" in message and "digest" not in message
    hooks.on_group_lost(0, 1)
    hooks.on_group_lost(1, 1)
    assert hooks.differences() == {}


def test_weights_name_differs_between_software_versions() -> None:
    plans = plans_of()
    groups = [Channel(number, 1, Place(str(number), version=v)) for number, v in enumerate(("1", "1", "2"))]
    news = {who.group: plan for who, plan in changed_plans(plans, groups)}
    assert news[0].content == news[1].content != news[2].content and news[2].target is None
    assert changed_plans(plans, groups) == []
    assert {plan.content for _, plan in changed_plans(plans, groups, weights="")} == {""}, (
        "while they change there is no name"
    )
