"""When a failed start ends a launch (--give-up-after), and when the launch keeps retrying."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from kevlar_testing.fakes.launched_server import plan_json
from sglang_kevlar.cluster.multinode.launch import launches
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs, LaunchPlan, NodeArgs, Paths
from sglang_kevlar.runtime.launcher.give_up import ReplicaHistory, are_all_in_backoff, outdated_deadline, why_give_up
from sglang_kevlar.runtime.launcher.holds import is_any_replica_held, may_have_changes

A_DAY_S = 86_400.0


def crashed(at: float = 0.0, has_remedy: bool = False) -> ReplicaHistory:
    replica = ReplicaHistory()
    replica.on_ready()
    replica.on_down(at, has_served=True, has_remedy=has_remedy)
    return replica


def fail_start(replica: ReplicaHistory, *times: float, **report) -> ReplicaHistory:
    for at in times:
        replica.on_down(at, **{"has_served": False, "has_remedy": False} | report)
    return replica


def outdated(*times: float, **report) -> ReplicaHistory:
    return fail_start(crashed(), *times, needs_new_launch=True, **report)


def gives_up(*replicas: ReplicaHistory, now: float = A_DAY_S, **flags) -> bool:
    facts = {name: flags.pop(name, False) for name in ("is_offline_engine", "is_held", "has_changes")}
    return bool(why_give_up(KevlarArgs(**flags), replicas, now, **facts))


def test_the_default_bound_is_1800_s() -> None:
    assert not gives_up(crashed(at=100), now=1899.9)
    assert gives_up(crashed(at=100), now=1900)


def test_0_retries_forever() -> None:
    assert not gives_up(crashed(), give_up_after=0)


def test_the_outage_begins_when_the_last_replica_stops_serving() -> None:
    replicas = crashed(at=0), crashed(at=1000), ReplicaHistory()
    assert not gives_up(*replicas, now=2799)
    assert gives_up(*replicas, now=2800)


def test_failed_starts_and_refused_epochs_do_not_restart_the_clock() -> None:
    replica = crashed()
    replica.on_down(1000, has_served=False, has_remedy=False)
    replica.on_ready()
    replica.on_down(1800, has_served=False, has_remedy=False)
    assert gives_up(replica, now=1800)


def test_a_replica_that_serves_keeps_the_launch() -> None:
    recovered = crashed()
    recovered.on_ready()
    assert not gives_up(crashed(), recovered)


def test_the_first_start_is_no_outage() -> None:
    assert not gives_up(ReplicaHistory())


def test_a_layout_or_node_that_any_replica_waits_for_keeps_the_launch_until_that_fails_too() -> None:
    hopeful = crashed(has_remedy=True)
    assert not gives_up(crashed(), hopeful)
    hopeful.on_down(A_DAY_S, has_served=False, has_remedy=False)
    assert gives_up(crashed(), hopeful)


@pytest.mark.parametrize(
    "exemption",
    [{"listen": "127.0.0.1:7000"}, {"worker_urls": ("http://worker",)}, {"is_offline_engine": True}, {"is_held": True}],
    ids=["remote replicas", "external workers", "offline engine", "held"],
)
def test_an_exempt_launch_never_gives_up(exemption: dict) -> None:
    assert gives_up(crashed())
    assert not gives_up(crashed(), **exemption)
    assert not gives_up(outdated(1, 2), fleet="on", **exemption)


def test_a_cause_that_a_new_launch_removes_ends_the_launch_after_60_s() -> None:
    assert not gives_up(outdated(10, 40), now=69.9)
    assert gives_up(outdated(10, 40), now=70)


def test_the_60_s_begin_again_after_a_start_that_fails_otherwise() -> None:
    replica = fail_start(outdated(10), 20)
    assert not gives_up(replica, now=100)
    assert outdated_deadline([fail_start(replica, 30, needs_new_launch=True)]) == 90


def test_an_outdated_replica_does_not_end_the_launch_while_another_one_restarts() -> None:
    assert not gives_up(outdated(10), crashed(at=1000), now=1001)
    assert gives_up(outdated(10), outdated(941), now=1001)


def test_run_time_changes_a_remedy_and_0_keep_an_outdated_launch() -> None:
    assert not gives_up(outdated(10), now=100, has_changes=True)
    assert not gives_up(outdated(10, has_remedy=True), now=100)
    assert not gives_up(outdated(10), now=100, give_up_after=0)
    assert gives_up(outdated(10), now=1800, has_changes=True)


def test_a_start_is_under_way_once_any_backoff_has_ended() -> None:
    replicas = outdated(10, next_start_in_s=300), outdated(10, next_start_in_s=30)
    assert are_all_in_backoff(replicas, 39)
    assert not are_all_in_backoff(replicas, 40)


def test_in_a_fleet_the_second_failed_start_of_every_replica_ends_the_launch() -> None:
    once, twice = fail_start(crashed(), 1), fail_start(crashed(), 1, 2)
    assert gives_up(twice, now=2, fleet="on")
    assert not gives_up(twice, now=2, fleet="off")
    assert not gives_up(twice, now=2, fleet="on", give_up_after=0)
    assert not gives_up(twice, once, now=2, fleet="on")
    assert not gives_up(fail_start(crashed(), 1, 2, has_remedy=True), now=2, fleet="on")


def test_in_a_fleet_failed_starts_before_the_last_service_do_not_count() -> None:
    replica = fail_start(crashed(), 1)
    replica.on_ready()
    replica.on_down(2, has_served=True, has_remedy=False)
    assert not gives_up(fail_start(replica, 3), now=3, fleet="on")


@pytest.fixture
def paths(tmp_path: Path) -> Paths:
    paths = Paths(str(tmp_path))
    Path(paths.plan).write_text(plan_json(groups=2))
    return paths


@pytest.mark.parametrize(("owner", "holds"), [("operator", True), ("audit", True), ("device", False)])
def test_the_drain_of_an_operator_or_an_audit_holds_a_replica(paths: Paths, owner: str, holds: bool) -> None:
    assert not is_any_replica_held(paths, 2)
    Path(paths.drains).write_bytes(msgspec.json.encode({"1": {owner: None}}))
    assert is_any_replica_held(paths, 2) == holds


def test_a_replica_without_devices_is_held(paths: Paths) -> None:
    plan = msgspec.json.decode(plan_json(groups=2), type=LaunchPlan)
    idle = msgspec.structs.replace(plan, why_idle="it has lost devices")
    Path(paths.group_plan(1)).write_bytes(msgspec.json.encode(idle))
    assert is_any_replica_held(paths, 2)


def test_the_launcher_sees_run_time_changes_and_assumes_them_on_a_node(paths: Paths) -> None:
    assert not may_have_changes(paths)
    Path(paths.has_changes).touch()
    assert may_have_changes(paths)
    Path(paths.has_changes).unlink()
    plan = msgspec.json.decode(plan_json(groups=2), type=LaunchPlan)
    node = NodeArgs(count=2, rank=0, head="127.0.0.1:7000")
    of_node = msgspec.structs.replace(plan, join=JoinArgs(frontends=[], name="g", host="h", node=node))
    Path(paths.plan).write_bytes(msgspec.json.encode(of_node))
    assert may_have_changes(paths)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_multi_node_server_with_listen_never_gives_up(rank: int) -> None:
    node, flags = NodeArgs(count=2, rank=rank, head="127.0.0.1:7000"), ["--model-path", "m"]
    assert "--give-up-after" not in dict(launches(node, flags))["worker group"]
    group = dict(launches(node, [*flags, "--listen", "127.0.0.1:7005"]))["worker group"]
    assert group[group.index("--give-up-after") + 1] == "0"
