"""Metrics in prometheus_client's multiprocess mode, which is chosen at import, so each case has its own processes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from kevlar_testing.fakes.metrics_steps import run, values
from kevlar_testing.small_disk import with_small_disk
from sglang_kevlar.observability.hosts import MAX_HOSTS, KnownHosts
from sglang_kevlar.observability.metrics import forget_dead_processes

pytestmark = pytest.mark.gate

pytest.importorskip("prometheus_client")


def test_every_metric_is_exported(tmp_path: Path) -> None:
    got = values(["start", "record_every_metric"], tmp_path)
    expected = {
        'failovers_total{cause="signal",group="0"}': 1,
        'redirects_total{group="0"}': 2,
        'groups_formed_total{group="1",how="reformed"}': 2,
        'groups_formed_seconds_total{group="1",how="reformed"}': 1.25,
        'weight_transfers_total{outcome="changed"}': 1,
        'weight_transfers_total{outcome="done"}': 1,
        "weight_transfer_bytes_total": 5000,
        "weight_transfer_seconds_sum": 2,
        "recomputed_tokens_total": 500,
        "restored_tokens_total": 70,
        'shadow_linked{group="1"}': 0,
        'shadow_lag_tokens{group="1"}': 9,
        'shadow_lag_seconds{group="1"}': 0.25,
        'shadow_store_hits{group="1"}': 2,
        'refused_requests_total{kind="no_group"}': 1,
        "held_requests": 3,
        'group_requests{group="0"}': 0,
        'group_requests{group="1"}': 5,
        'group_ready{group="0"}': 0,
        'group_ready{group="1"}': 1,
        'group_epoch{group="0"}': 4,
        "detection_seconds_count": 1,
        'redirect_stall_seconds_bucket{le="0.05"}': 1,
        "hold_seconds_sum": 1.5,
    }
    assert {name: got[f"sglang_kevlar_{name}"] for name in expected} == expected


def test_labelled_counters_start_at_zero(tmp_path: Path) -> None:
    """Prometheus's `increase()` misses an event that creates its counter. Group 7 joins, and group 8 is a standby."""
    (tmp_path / "before").mkdir()
    before = values(["start", "join_groups"], tmp_path / "before")
    after = values(["start", "join_groups", "record_events"], tmp_path)
    changed = {name for name, value in after.items() if before.get(name) != value}
    assert len(changed) > 10 and {before.get(name) for name in changed} == {0}


def test_a_failure_stays_with_its_node_when_another_pod_gets_the_groups_id(tmp_path: Path) -> None:
    """Group 7 fails, and group 8 leaves on purpose."""

    def of_hosts(*steps: str) -> dict[str, float]:
        (directory := tmp_path / str(len(steps))).mkdir()
        found = values(["start", "join_pods", "record_events", *steps], directory)
        return {name.removeprefix("sglang_kevlar_"): value for name, value in found.items() if 'host="' in name}

    of_node_b = {
        'host_failures_total{host="node-b",replica="remote"}': 0,
        'group_host{group="7",host="node-b"}': 1,
        'group_host{group="8",host="node-b"}': 1,
    }
    assert of_hosts("replace_pod_7") == {'host_failures_total{host="node-a",replica="remote"}': 1, **of_node_b}
    assert of_hosts("wait_an_hour", "replace_pod_7") == of_node_b


def test_hosts_beyond_the_limit_get_no_name() -> None:
    hosts = KnownHosts()
    for number in range(MAX_HOSTS + 1):
        hosts.update([{"id": 0, "host": f"node-{number}", "link": "http"}], now=1000.0 * number)
    assert hosts.shown == {hosts.of_group[0].host} == {""}


def test_sglangs_queue_gauge_has_a_series_of_the_frontend_while_it_holds_requests(tmp_path: Path) -> None:
    steps = ["start", "keep_own_groups", "hold_requests"]
    assert 'model_name="llama",worker_group="frontend"} 26.0' in run([*steps, "scrape"], tmp_path).stdout
    after = run([*steps, "release_requests", "scrape"], tmp_path).stdout
    assert "group_ready" in after and '"frontend"' not in after


def test_removed_groups_have_no_metrics(tmp_path: Path) -> None:
    """This also holds after a restart, which finds the counters of the previous process."""
    before = run(["start", "report_load", "scrape"], tmp_path).stdout
    assert 'sglang:num_queue_reqs{group_name="pod-8",model_name="llama",worker_group="8"} 4.0' in before
    assert "sglang_kevlar_wanted_groups 3.0" in before
    after = run(["start", "report_load", "remove_group_8", "scrape"], tmp_path).stdout
    assert "pod-7" in after and "sglang_kevlar_wanted_groups 2.0" in after
    restarted = run(["start", "keep_own_groups", "scrape"], tmp_path).stdout
    assert "wanted_groups" not in restarted, "an autoscaler would read that no group is wanted"
    for shown in (after, restarted):
        assert 'group_ready{group="0"}' in shown and 'group="8"' not in shown and "pod-8" not in shown


def test_restarted_frontend_keeps_counters_and_forgets_gauges(tmp_path: Path) -> None:
    # The first process crashes as by SIGKILL, with a wall clock an hour ahead: its values carry later timestamps.
    first = run(["advance_wall_clock", "start", "set_gauges", "record_failover", "crash"], tmp_path)
    assert first.returncode == 1, first.stderr
    got = values(["start", "record_failover"], tmp_path)
    assert got['sglang_kevlar_failovers_total{cause="hang",group="1"}'] == 2
    assert got["sglang_kevlar_held_requests"] == 0
    assert got['sglang_kevlar_group_ready{group="1"}'] == 0
    assert got["sglang_kevlar_detection_seconds_count"] == 2


def test_crashes_add_no_files_and_lose_no_counts(tmp_path: Path) -> None:
    """The children crash while their parent lives, and then the next process replaces the parent."""
    steps = ["install_files", "start", "record_failover", *["record_failover_in_child"] * 3, "record_failover"]
    for failovers in (5, 10):
        got = values(steps, tmp_path)
        assert got['sglang_kevlar_failovers_total{cause="hang",group="1"}'] == failovers
        assert got["sglang_kevlar_detection_seconds_count"] == failovers
        assert [len(list(tmp_path.glob(f"{kind}_*.db"))) for kind in ("counter", "histogram")] == [2, 2]


def test_only_gauges_of_dead_processes_are_removed(tmp_path: Path) -> None:
    dead = subprocess.Popen(["true"])
    dead.wait()
    names = {
        pid: [f"{kind}_{pid}.db" for kind in ("gauge_livesum", "gauge_mostrecent", "counter")]
        for pid in (dead.pid, os.getpid())
    }
    for name in (name for of_pid in names.values() for name in of_pid):
        (tmp_path / name).write_bytes(b"")
    forget_dead_processes(str(tmp_path))
    assert {path.name for path in tmp_path.iterdir()} == {*names[os.getpid()], f"counter_{dead.pid}.db"}


def test_metrics_fail_to_start_without_the_multiprocess_directory() -> None:
    done = run(["start"], None)
    assert "RuntimeError: PROMETHEUS_MULTIPROC_DIR is not set" in done.stderr


def test_metrics_fail_to_start_if_the_directory_is_set_after_the_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LATE_DIRECTORY", str(tmp_path))
    done = run(["set_directory_after_import", "start"], None)
    assert "imported before PROMETHEUS_MULTIPROC_DIR" in done.stderr


def test_full_disk_drops_metrics_without_crashing_the_process(tmp_path: Path) -> None:
    """The disk has no space for a new entry or a new file. Once space is freed, every metric has its full value."""
    front = with_small_disk(tmp_path, 1024)
    full = run(["fill_disk", "count", "scrape"], tmp_path, front)
    assert full.returncode == 0, full.stderr
    assert 'answers_total{kind="first"} 2.0' in full.stdout and 'kind="2999"' not in full.stdout
    assert full.stderr.count(f"The disk with {tmp_path} is full (No space left on device)") == 1
    again = run(["fill_disk", "count", "free_disk", "count", "scrape"], tmp_path, front)
    assert again.returncode == 0, again.stderr
    for sample in ('answers_total{kind="first"} 3.0', 'answers_total{kind="2999"} 2.0', "waits_count 2.0"):
        assert sample in again.stdout
