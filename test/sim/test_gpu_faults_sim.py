"""GPUs that fail as NVIDIA's and NCCL's documents describe, each followed for two hours of virtual time."""

from __future__ import annotations

import pytest

from kevlar_testing.sim.gpu_host import GPUS, START_S, GpuHost
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

pytestmark = pytest.mark.gate

MAX_FAILED_STARTS = 5
KILLED = EpochEnd("rank0 was killed by SIGKILL", by_itself=False)


@pytest.fixture
def serving(tmp_path, monkeypatch):
    def start(*arguments, **options) -> GpuHost:
        host = GpuHost(tmp_path, monkeypatch, *arguments, **options)
        assert all(host.run(START_S + 10))
        return host

    return start


def two_hours(host: GpuHost) -> list[list[int]]:
    host.run(600)
    return host.run(6600, tick_s=12)


@pytest.mark.parametrize(
    ("fault", "index", "tp_size", "groups", "spares", "expected", "reason"),
    [
        ("reset", 1, 2, 2, (6, 7), [0, 6], ""),
        ("reset", 1, 2, 2, (), [0], ""),
        ("reset", 0, 1, 2, (), [], "GPU 0 (simulated-0) is quarantined"),
        ("link", 1, 2, 2, (6, 7), [6, 7], "NVLink"),
        ("link", 1, 2, 2, (), [0], "NVLink"),
        ("link", 0, 4, 1, (7,), [2, 3], "NVLink"),
        ("link", 2, 8, 1, (), [4, 5, 6, 7], "NVLink"),
        ("load", 0, 1, 2, (7,), [7], "ECC"),
        ("load", 0, 2, 2, (7,), [1, 7], "ECC"),
        ("load", 0, 1, 2, (), [], "it cannot start on its own GPUs"),
        ("removed", 0, 1, 2, (7,), [7], ""),
        ("removed", 0, 1, 2, (), [], "GPU 0 (simulated-0) is quarantined"),
        ("removed", 1, 8, 1, (), [0, 2, 3, 4], ""),
        ("lost", 1, 2, 2, (6, 7), [0], "its host needs a reboot"),
    ],
)
def test_a_fault_ends_on_a_spare_in_a_smaller_layout_or_with_its_cause(
    serving, fault, index, tp_size, groups, spares, expected, reason
):
    host = serving(tp_size, groups, spares)
    host.inject(index, fault)
    assert two_hours(host)[0] == expected
    assert len(host.failed_starts) <= MAX_FAILED_STARTS, host.failed_starts
    assert reason in host.reason(0) and bool(reason) == bool(host.reason(0))
    assert host.outages == [1, 0][:groups], "no healthy replica was disturbed"


def test_a_gpu_that_needs_a_reset_says_so_and_serves_again_after_it(serving):
    host = serving(1, 2)
    host.inject(0, "reset")
    host.run(200)
    assert "it needs a reset" in host.device(0)["reason"]
    host.repair(0)
    assert host.run(300) == [[0], [1]]


def test_a_gpu_that_another_process_holds_is_not_quarantined_and_its_replica_keeps_trying(serving):
    host = serving(2, 1)
    host.inject(0, "busy")
    assert host.run(300) == [[]] and host.device(0)["state"] != "quarantined"
    assert "it keeps failing" in host.reason(0) and "busy or unavailable" in host.reason(0)
    host.repair(0)
    assert host.run(100) == [[0, 1]] and not host.reason(0)


def test_a_replica_above_a_vanished_gpu_restarts_on_its_own_gpu(serving):
    host = serving(1, 3)
    host.inject(0, "removed")
    host.end_epoch(1, KILLED)
    assert host.run(200) == [[], [1], [2]]


@pytest.mark.parametrize("crashes_after_s", [30, 900])
def test_a_replica_leaves_a_gpu_that_crashes_it_only_after_it_has_served(serving, crashes_after_s):
    host = serving(1, 2, (7,))
    host.crashes_after_s = {0: crashes_after_s}
    assert two_hours(host) == [[7], [1]] and host.outages == [3, 0]


def test_a_replica_with_nowhere_to_go_keeps_serving_between_its_crashes(serving):
    host = serving(1, 1)
    host.crashes_after_s = {0: 100}
    host.run(1200)
    assert host.outages[0] >= 7


def test_a_replica_stays_away_from_its_broken_link_until_an_order_even_with_a_new_frontend(serving):
    host = serving(2, 2, (6, 7))
    host.inject(1, "link")
    host.run(300)
    host.restart_frontend()
    assert host.run(300) == [[6, 7], [2, 3]] and host.outages == [1, 0]
    host.repair(1)
    assert host.pool.restore(host.now) == ["0"]
    assert host.run(100) == [[0, 1], [2, 3]]


def test_a_replica_that_has_given_up_starts_again_on_an_order(serving):
    host = serving(1, 1)
    host.inject(0, "load")
    host.run(300)
    host.repair(0)
    assert host.run(100) == [[]] and host.pool.restore(host.now) == ["0"]
    assert host.run(100) == [[0]]


@pytest.mark.parametrize("spares", [(), (6, 7)])
def test_an_outage_of_the_storage_shrinks_no_replica_and_ends_at_home(serving, spares):
    host = serving(2, 1, spares)
    host.start_error = "[Errno 5] Input/output error: '/models'"
    host.end_epoch(0, KILLED)
    host.run(600)
    assert set(host.failed_starts) == {"TP2"} and "Input/output error" in host.reason(0)
    host.start_error = ""
    assert host.run(100) == [[0, 1]]


def test_kills_send_no_replica_to_a_spare(serving):
    host = serving(1, 1, (7,))
    for _ in range(5):
        host.end_epoch(0, KILLED)
        assert host.run(START_S + 10) == [[0]]


def test_with_a_gpu_off_the_bus_no_layout_that_needs_nccl_is_tried(serving):
    host = serving(8, 1, weight_bytes=140e9)
    host.inject(1, "lost")
    assert two_hours(host) == [[]]
    assert set(host.failed_starts) == {"TP8"} and len(host.failed_starts) <= MAX_FAILED_STARTS
    assert "its host needs a reboot" in host.reason(0) and "fallen off the bus" in host.device(1)["reason"]


def test_when_an_unused_gpu_falls_off_the_bus_no_replica_is_restarted_by_choice(serving):
    host = serving(2, 2)
    host.inject(0, "dead")
    assert host.run(200) == [[1], [2, 3]] and not host.pool.why_no_restart("1")
    host.inject(5, "lost")
    host.repair(0)
    assert host.run(600) == [[1], [2, 3]] and host.device(0)["state"] == "healthy" and host.outages == [1, 0]
    assert "needs a reboot" in host.reason(1) and "needs a reboot" in host.pool.why_no_restart("1")
    with pytest.raises(ValueError, match="no worker group can"):
        host.pool.restore(host.now)
    host.end_epoch(1, KILLED)
    assert host.run(200) == [[1], [2]]


def fail_every_start(host: GpuHost, end: EpochEnd = KILLED) -> None:
    host.start_error = "the model's files are gone"
    host.end_epoch(0, end)


def test_a_launch_may_give_up_only_after_its_spare_was_tried(serving):
    host = serving(1, 1, (7,))
    fail_every_start(host)
    while host.was_worth_waiting[-1:] != [False]:
        assert host.now < 600
        host.run(2)
    assert len(host.pool.inventory.replicas["0"].failed_placements) == 2


def test_a_launch_with_healthy_gpus_and_no_spare_may_give_up_before_three_failed_starts(serving):
    host = serving(8, 1)
    fail_every_start(host)
    host.run(100)
    assert host.was_worth_waiting[:2] == [True, False]


@pytest.mark.parametrize("fault", ["reset", "link", "removed"])
def test_a_launch_does_not_give_up_while_a_smaller_layout_is_left(serving, fault):
    host = serving(8, 1)
    host.inject(2, fault)
    assert host.run(900) != [[]]
    assert host.was_worth_waiting and all(host.was_worth_waiting)


@pytest.mark.parametrize("situation", ["displaced", "no frontend"])
def test_the_wait_for_other_devices_is_bounded(serving, situation):
    host = serving(1, 1, (7,))
    if situation == "displaced":
        host.inject(0, "reset")
        assert host.run(300) == [[7]]
    host.has_frontend = situation != "no frontend"
    fail_every_start(host)
    host.run(400)
    assert not host.was_worth_waiting[-1]


def test_a_container_that_has_lost_all_its_gpus_keeps_starting_so_that_it_may_give_up(serving):
    host = serving(4, 2)
    for index in range(GPUS):
        host.inject(index, "removed")
    host.run(600)
    host.was_worth_waiting.clear()
    host.run(100)
    assert host.was_worth_waiting and not any(host.was_worth_waiting)
    assert not any(group.reporter.context.plan.why_idle for group in host.groups)


def test_a_drained_group_is_worth_waiting_for(serving):
    host = serving(8, 1)
    host.held = {"0"}
    fail_every_start(host)
    host.run(600)
    assert all(host.was_worth_waiting)
