"""Scenarios of `tools/cluster` on a real Kubernetes cluster: a pod kill and Helm upgrades under 50 streams."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

COMMAND = [sys.executable, str(Path(__file__).parents[2] / "tools/cluster")]
HOME = Path(os.environ.get("KEVLAR_CLUSTER", "/var/tmp/kevlar-cluster"))
SCENARIO_TIMEOUT_S = 2400

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SCENARIO_TIMEOUT_S + 300)]


@pytest.fixture
def cluster_host() -> Iterator[None]:
    """A machine that can run a cluster, and has none before or after the test."""
    install = "run tools/cluster/install.sh as root"
    if os.geteuid() != 0:
        pytest.skip(f"Kubernetes nodes need root: {install}, and this test too")
    if not Path("/sys/fs/cgroup/cpuset").is_dir():
        pytest.skip(f"Kubernetes nodes need cgroup v1: boot with systemd.unified_cgroup_hierarchy=0, then {install}")
    missing = [name for name in ("containerd", "runc", "iptables", "busybox") if shutil.which(name) is None]
    missing += [name for name in ("kubelet", "helm", "coredns") if not (HOME / "tools/bin" / name).exists()]
    if missing:
        pytest.skip(f"{', '.join(missing)} not installed: {install}")
    if (HOME / "cluster").exists():
        pytest.fail(f"a cluster that this test did not start is in {HOME}; stop it with `python tools/cluster down`")
    yield
    if (HOME / "cluster").exists():
        subprocess.run([*COMMAND, "down"], check=True, timeout=240)


def play_without_loss(*scenarios: str) -> int:
    """Run the scenarios in a new cluster. Returns how many streams migrated."""
    done = subprocess.run([*COMMAND, "try", *scenarios], stdout=subprocess.PIPE, text=True, timeout=SCENARIO_TIMEOUT_S)
    print(done.stdout)

    assert done.returncode == 0
    tallies = [json.loads(line[line.index("{") :]) for line in done.stdout.splitlines() if "{" in line]
    assert sum(tally["right"] for tally in tallies) == sum(tally["answers"] for tally in tallies) > 0
    assert not (HOME / "cluster").exists()
    return sum(tally["moved"] for tally in tallies)


@pytest.mark.usefixtures("cluster_host")
def test_streams_fail_over_when_a_worker_pod_is_force_deleted() -> None:
    assert play_without_loss("force") > 0, "the deleted pod served no stream"


@pytest.mark.usefixtures("cluster_host")
def test_helm_upgrades_of_the_server_lose_no_stream() -> None:
    assert play_without_loss("helm-image", "helm-flag") > 0, "the replaced pods served no stream"


@pytest.mark.usefixtures("cluster_host")
def test_a_helm_upgrade_of_the_routers_loses_no_stream() -> None:
    play_without_loss("helm-router")


@pytest.mark.usefixtures("cluster_host")
def test_routers_lose_no_stream_while_workers_are_deleted_evicted_and_swap_addresses() -> None:
    assert play_without_loss("--nodes=1", "router-pods", "relay-pods") > 0, "the lost pods served no stream"


@pytest.mark.usefixtures("cluster_host")
def test_drop_in_pods_go_through_a_long_restart_with_the_probes_of_public_manifests() -> None:
    subprocess.run([*COMMAND, "try", "--nodes=1", "probes"], check=True, timeout=SCENARIO_TIMEOUT_S)


@pytest.mark.usefixtures("cluster_host")
def test_siblings_lose_no_request_through_30_kills_a_scale_up_and_a_rolling_update() -> None:
    assert play_without_loss("--nodes=2", "siblings") >= 30, "a killed rank served no stream"


@pytest.mark.usefixtures("cluster_host")
def test_siblings_behind_routers_hand_over_responses_that_outlast_their_grace_period() -> None:
    assert play_without_loss("--deletions=3", "handover") > 0
