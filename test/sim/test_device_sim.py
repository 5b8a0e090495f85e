"""Device failover over hours of virtual time."""

from __future__ import annotations

import contextlib
import itertools
import random
from types import SimpleNamespace

import pytest

from kevlar_testing.plugins.tiers import SEED
from kevlar_testing.sim.device_world import DeviceWorld
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import inventory
from sglang_kevlar.devices.device_check import Result
from sglang_kevlar.devices.planner import devices_of
from sglang_kevlar.devices.pool import indispensable
from sglang_kevlar.devices.protocol import HostReport, Orders

pytestmark = pytest.mark.gate

TP2, TP4, PP4 = Layout(2, 1), Layout(4, 1), Layout(1, 4)


def serving(*arguments, **options) -> DeviceWorld:
    world = DeviceWorld(*arguments, **options)
    assert all(world.run(world.start_s + 15))
    return world


def quarantined(world: DeviceWorld) -> list[str]:
    return [each["host"] for each in world.pool.inventory.status(world.now)["devices"] if each["reason"]]


@pytest.mark.parametrize("lost", ["a/0", "a/2"])
def test_the_survivors_start_when_the_lease_of_their_node_ends(lost):
    world = serving(PP4, 2, nodes=4, start_s=20)
    world.hosts[lost].is_up = False
    world.run(3)
    assert not world.attempts["PP3"]
    world.run(2)
    assert world.attempts["PP3"] == 1 and f"without {lost}" in world.reason("a")
    assert world.run(22) == ["PP3", "PP4"] and not quarantined(world)


@pytest.mark.parametrize(("start_s", "grace_s"), [(10, 60), (200, 200)])
def test_quarantine_and_spares_wait_for_the_last_start_and_at_least_a_minute(start_s, grace_s):
    world = serving(PP4, 2, nodes=4, spares=1, start_s=start_s)
    world.hosts["a/0"].is_up = False
    world.run(grace_s - 1)
    assert not quarantined(world) and world.attempts == {"PP4": 2, "PP3": 1}
    assert world.run(2 * start_s + 15) == ["PP4", "PP4"] and quarantined(world) == ["a/0"]
    world.reboot("a/0")
    world.run(start_s + 10)
    assert world.ready == world.homes and world.starts == {"a": 4, "b": 1}


def test_a_given_grace_time_rules():
    world = serving(PP4, 1, nodes=4, node_grace=30)
    world.hosts["a/1"].is_up = False
    world.run(29)
    assert not world.attempts["PP3"] and world.run(18) == ["PP3"]


def test_a_node_that_returns_before_the_smaller_layout_serves_costs_one_restart_and_no_failed_start():
    world = serving(PP4, 1, nodes=4, start_s=40)
    for absences in (1, 2):
        world.hosts["a/1"].is_up = False
        world.run(30)
        world.reboot("a/1")
        assert world.run(44) == ["PP4"] and world.starts == {"a": 1 + absences}
        assert world.attempts["PP3"] == absences


@pytest.mark.parametrize(("absent_s", "expected"), [(50, "PP4"), (70, "PP3")])
def test_a_lone_replica_grows_back_by_itself_only_if_its_node_returns_within_the_grace_time(absent_s, expected):
    world = serving(PP4, 1, nodes=4)
    world.hosts["a/1"].is_up = False
    assert world.run(absent_s) == ["PP3"]
    world.reboot("a/1")
    assert world.run(700) == [expected] and ("run `ctl restore`" in world.reason("a")) == (expected == "PP3")


def test_a_replica_whose_node_has_returned_does_not_grow_back_while_the_other_is_down():
    world = serving(Layout(1, 2), 2, nodes=2)
    world.hosts["a/1"].is_up = False
    world.run(30)
    world.unstartable = {"PP2"}
    world.reboot("a/1")
    assert world.run(100) == ["TP1", None]


def test_the_survivors_shrink_again_if_another_node_is_lost_or_the_layout_does_not_start():
    world = serving(PP4, 1, nodes=4, spares=1)
    world.unstartable, world.hosts["a/1"].is_up = {"PP3"}, False
    assert world.run(20) == ["PP2"]
    world.hosts["a/0"].is_up = world.hosts["a/2"].is_up = False
    assert world.run(32) == ["TP1"] and devices_of(world.ready["a"]) == [("a/3", 0)]


def test_no_other_replica_takes_idle_survivors_during_the_grace_time():
    world = serving(TP4, 2, nodes=4)
    world.unstartable, world.dead = {"PP3"}, {("b/0", 0), ("b/1", 0), ("b/2", 0)}
    assert world.run(60) == ["TP4", "TP1"]
    world.hosts["a/3"].is_up = False
    assert world.run(55) == ["TP2", "TP1"]
    assert world.run(30) != ["TP2", "TP1"]


def test_a_replica_that_serves_is_left_alone_when_only_an_agent_falls_silent(monkeypatch):
    world, exchange = serving(PP4, 1, nodes=4), DeviceWorld._exchange
    monkeypatch.setattr(DeviceWorld, "_exchange", lambda self, key, host: key == "a/2" or exchange(self, key, host))
    assert world.run(200) == ["PP4"] and [*world.attempts] == ["PP4"]


@pytest.mark.parametrize(("crowded_s", "grows_after_s"), [(100, 100), (5000, 600)])
def test_growing_back_waits_for_a_quiet_moment_for_ten_minutes_at_most(crowded_s, grows_after_s):
    world = serving(TP2, 2)
    world.pool.command("0", "maintenance", world.now)
    world.run(30)
    world.pool.command("0", "", world.now)
    world.server = {"indispensable": {"a"}}
    assert world.run(grows_after_s - 1) == ["TP1", "TP2"] and "a quiet moment" in world.reason("a")
    world.server = world.server if crowded_s > grows_after_s else {}
    assert world.run(20) == ["TP2", "TP2"]


@pytest.mark.parametrize(
    ("loads", "expected"),
    [
        ([(0, 0)], ""),
        ([(1, 10)], "a"),
        ([(4, 10), (4, 10)], ""),
        ([(4, 10), (5, 10)], "ab"),
        ([(1, 500), (1, 400)], "ab"),
        ([(5, 10), (5, 10), (5, 10)], ""),
    ],
)
def test_a_moment_is_quiet_if_the_other_groups_have_places_and_kv_for_all_requests(loads, expected):
    idle = SimpleNamespace(foreign_requests=0)
    groups = {name: GroupLoad(idle, 1000, 10, *load) for name, load in zip("abc", loads, strict=False)}
    assert indispensable(groups) == set(expected)


def test_a_node_that_is_late_for_the_first_start_has_until_the_start_timeout():
    world = DeviceWorld(PP4, 1, nodes=4)
    world.hosts["a/3"].is_up = False
    assert world.run(1790) == [None] and world.run(40) == ["PP3"]


def test_an_operator_who_quarantines_a_lost_node_skips_the_grace_time():
    world = serving(PP4, 1, nodes=4, node_grace=200)
    world.hosts["a/1"].is_up = False
    world.run(20)
    world.pool.command(" A/1 ", "it has burnt", world.now)
    world.run(5)
    assert world.attempts["PP3"] == 1


def test_a_replica_that_is_shut_down_is_forgotten_and_takes_no_spare():
    world = serving(Layout(1, 2), 2, nodes=2, spares=2)
    world.hosts["a/0"].is_up = world.hosts["a/1"].is_up = False
    assert world.run(200) == [None, "PP2"] and list(world.pool.inventory.replicas) == ["b"]


def test_a_layout_that_fails_to_start_is_not_tried_again_even_by_the_next_frontend():
    world = serving(TP4, 1)
    world.unstartable, world.dead = {"TP2"}, {("local", 0)}
    assert world.run(60) == ["PP3"]
    world.restart_frontend()
    world.run(5)
    world.dead.add(("local", 1))
    assert world.run(60) == ["PP2"] and world.attempts["TP2"] == 1


def test_if_nothing_fits_the_status_says_why_and_the_replica_keeps_trying_its_devices():
    world = serving(TP2, 1)
    world.unstartable, world.dead = {"TP1"}, {("local", 0)}
    assert world.run(1000) == [None]
    assert "GPU 0 of local is quarantined" in world.reason("a") and "TP1: it failed to start" in world.reason("a")
    world.dead.clear()
    assert world.run(12) == ["TP2"]


def test_a_device_that_flaps_for_hours_causes_few_restarts():
    world = serving(TP2, 2)
    for _ in range(40):
        world.dead ^= {("local", 0)}
        world.run(180)
    assert world.starts == {"a": 4, "b": 1}


def test_a_node_that_flaps_for_hours_causes_few_restarts():
    world = serving(Layout(1, 2), 2, nodes=2)
    for _ in range(20):
        world.hosts["a/1"].is_up = False
        world.run(180)
        world.reboot("a/1")
        world.run(180)
    assert world.starts == {"a": 4, "b": 1}


def test_under_a_trainer_a_spare_is_used_but_no_layout_changes():
    world = serving(TP2, 2, spares=1)
    world.server = {"why_layouts_are_fixed": "a trainer", "why_no_restarts": "a trainer"}
    world.dead = {("local", 0)}
    assert world.run(30) == ["TP2", "TP2"]
    world.dead.add(("local", 2))
    assert world.run(60) == ["TP2", None] and "TP1: a trainer" in world.reason("b")
    with pytest.raises(ValueError, match="a trainer"):
        world.pool.restore(world.now)
    world.server = {}
    assert world.run(30) == ["TP2", "TP1"]


def test_a_drain_for_growing_back_has_a_time_limit_and_ends_if_the_other_replica_fails():
    world = serving(TP2, 2)
    world.pool.command("0", "maintenance", world.now)
    assert world.run(30) == ["TP1", "TP2"]
    world.server = {"busy": {"a"}}
    world.pool.command("0", "", world.now)
    assert world.run(60) == ["TP1", "TP2"] and world.pool.drains
    world.unstartable = {"TP2"}
    assert world.run(200) == ["TP1", None] and not world.pool.drains
    world.unstartable = set()
    assert world.run(150) == ["TP2", "TP2"] and not world.pool.drains


@pytest.mark.parametrize("pause_s", [1, pytest.param(100, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("ranks", "replicas", "lost"), [(2, 2, (1, 2)), (2, 2, (0, 1, 2)), (4, 2, (0, 1, 4, 5)), (2, 3, (0, 2, 4))]
)
def test_replicas_return_to_their_own_devices_in_any_order_of_repairs(ranks, replicas, lost, pause_s):
    for order in itertools.permutations(lost):
        world = serving(Layout(ranks, 1), replicas)
        world.dead = {("local", index) for index in lost}
        world.run(30)
        for index in order:
            world.dead.remove(("local", index))
            world.run(pause_s)
        world.run(700)
        assert world.ready == world.homes, order


def test_replicas_that_have_each_others_devices_return_together_on_an_order():
    world = serving(TP2, 2)
    world.unstartable, world.dead = {"TP1"}, {("local", 1), ("local", 2)}
    assert world.run(30) == ["TP2", None]
    world.dead.clear()
    assert world.run(200) == ["TP2", "TP2"] and world.ready != world.homes
    assert world.pool.restore(world.now) == ["a", "b"]
    world.run(30)
    assert world.ready == world.homes


@pytest.mark.parametrize(
    ("name", "error"), [("0", "8 hosts have a device 0"), ("a/1:7", "no device"), ("", "no device")]
)
def test_an_unclear_name_of_a_device_is_refused(name, error):
    world = serving(PP4, 2, nodes=4)
    with pytest.raises(LookupError, match=error):
        world.pool.command(name, "why", world.now)


def test_a_replica_that_does_not_start_on_its_repaired_devices_returns_to_its_smaller_layout():
    world = serving(TP2, 1)
    world.dead = {("local", 0)}
    assert world.run(30) == ["TP1"]
    world.dead, world.unstartable = set(), {"TP2"}
    world.run(60)
    world.pool.restore(world.now)
    assert world.run(600) == ["TP1"] and world.attempts["TP2"] == 2 and "its own GPUs" in world.reason("a")
    world.unstartable = set()
    world.pool.restore(world.now)
    assert world.run(30) == ["TP2"]


def test_replacement_pods_get_their_own_address_and_no_order_that_was_meant_for_a_lost_node():
    world = serving(PP4, 2, nodes=4)
    world.hosts["a/3"].is_up = False
    world.run(20)
    world.pool.command("a/3", "it has burnt", world.now)
    world.run(30)
    world.reboot("a/0")
    assert world.run(30) == ["PP3", "PP4"]
    assert world.hosts["a/1"].assignments[0].head.startswith(world.hosts["a/0"].address)
    world.reboot("a/3")
    assert world.run(30) == ["PP4", "PP4"]


def test_a_node_that_reports_under_another_id_is_not_taken_for_lost(monkeypatch):
    world, exchange = DeviceWorld(Layout(1, 2), 1, nodes=2), DeviceWorld._exchange
    monkeypatch.setattr(DeviceWorld, "_exchange", lambda self, key, host: key == "a/0" or exchange(self, key, host))
    world.run(30)
    world.unstartable = {"PP2"}
    world.run(3600)
    assert [*world.attempts] == ["PP2"]


def test_one_failed_test_at_startup_moves_no_replica():
    world = DeviceWorld(TP2, 1)
    world.hosts["local"].devices[0].on_result(Result("failed", "no result within 60 s"), 0.0, 0.0)
    assert world.run(30) == ["TP2"] and [*world.attempts] == ["TP2"]


def test_hosts_beyond_the_limit_get_no_orders(monkeypatch):
    world = serving(TP2, 1)
    monkeypatch.setattr(inventory, "MAX_HOSTS", 1)
    assert world.pool.on_report(HostReport(id="more", domain="all", devices=[], slots=[]), world.now) == Orders()


@pytest.mark.parametrize("seed", range(SEED, SEED + 16))
def test_after_any_faults_healthy_replicas_were_untouched_and_all_return_home(seed):
    chance = random.Random(seed)
    layout, nodes = chance.choice([(TP2, 1), (TP4, 1), (Layout(2, 2), 2), (Layout(1, 3), 3), (TP4, 2)])
    world = serving(layout, 3, nodes=nodes, spares=chance.randrange(2))
    spared = set(devices_of(world.homes["c"]))
    devices = [(key, index) for key, host in world.hosts.items() for index in host.devices]
    for _ in range(12):
        device, draw = chance.choice(sorted(set(devices) - spared)), chance.random()
        if draw < 0.15:
            world.restart_frontend()
        elif draw < 0.6 or nodes == 1:
            world.dead ^= {device}
        elif world.hosts[device[0]].is_up:
            world.hosts[device[0]].is_up = False
        else:
            world.reboot(device[0])
        world.run(chance.choice([1, 5, 30, 120]))
    world.dead.clear()
    for key in [key for key, host in world.hosts.items() if not host.is_up]:
        world.reboot(key)
    world.run(15)
    for key in world.hosts:
        world.pool.command(key, "", world.now)  # ends probations
    assert world.run(150) == [str(layout)] * 3
    with contextlib.suppress(ValueError):
        world.pool.restore(world.now)
    world.run(60)
    assert world.ready == world.homes and world.starts["c"] == 1
