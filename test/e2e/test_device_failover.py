"""Real servers on paced engines lose simulated GPUs for good, under load. Every token is compared with a baseline."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e import context_limits
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.chaos import run_chaos
from kevlar_testing.e2e.device_loss import CASES, PACE, through, wait_for_layouts
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import (
    RECOMPUTED,
    assert_same,
    flush,
    request,
    run_all,
    tokens,
    update,
    wait_linked,
)
from kevlar_testing.waiting import eventually
from sglang_kevlar.devices import faults

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

#: The KV pool depends on the layout, as on GPUs: about 2,000 tokens with two ranks, and 400 with one.
SMALL_POOLS = {name: f"{value},pool_scale=0.01" for name, value in PACE.items()}
TP2_AS_M = ("--tp-size", "2", "--served-model-name", "m")


class Host(Server):
    def __init__(
        self,
        model: Path,
        tmp_path: Path,
        *flags: str,
        groups: int,
        dead: tuple[int, ...] = (),
        pace: dict[str, str] = PACE,
    ) -> None:
        self.faults = tmp_path / "faults"
        for index in dead:
            faults.inject(self.faults, index)
        env = {**pace, faults.SIMULATED_DEVICES_ENVIRONMENT: str(self.faults)}
        flags = ("--next-epoch", "off", "--hold-timeout", "600", *flags)
        super().__init__(model, tmp_path / "log", *flags, groups=groups, env=env)

    def lose(self, *indices: int, fault: faults.DeviceFault = "dead") -> None:
        """Only for groups on their own devices."""
        ranks = [pid for group in self.status()["groups"] for pid in group["pids"]["ranks"]]
        for index in indices:
            faults.inject(self.faults, index, fault)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for index in indices:
                os.kill(ranks[index], number)

    def users(self) -> list[str | None]:
        return [device["group"] for device in self.status()["devices"]]

    def signal_process(self, module: str, number: int) -> None:
        for pid in self.descendants():
            with contextlib.suppress(OSError):
                if module.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, number)


@contextlib.contextmanager
def started(server: Host) -> Iterator[Host]:
    """For a server of which not all groups become ready."""
    try:
        yield server
    finally:
        server.stop()


@pytest.mark.feature_kill("devices")
def test_streams_of_a_lone_tp2_replica_finish_on_its_surviving_gpu(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", groups=1, pace={}) as server:
        cases = [request(tokens(80, seed), 150) for seed in range(2)]  # longer than `CASES`, as nothing is paced
        baseline, streams = run_all(server, cases), start_on(server, 0, cases, 5)
        server.lose(1)
        assert_same(baseline, streams.answers())
        assert all(answer.redirects for answer in streams.answers())
        wait_for_layouts(server, "TP1")
        assert server.users() == ["0", None]


@pytest.mark.slow
def test_streams_of_a_lone_tp4_replica_finish_on_tp2_and_it_grows_back_on_an_order(models: Path, tmp_path: Path):
    with Host(models / "mla-f32", tmp_path, "--tp-size", "4", "--enable-metrics", groups=1) as server:
        baseline = run_all(server, CASES)
        through(server, baseline, lambda: server.lose(1))
        wait_for_layouts(server, "TP2")
        assert server.users() == ["0", None, "0", None] and len(server.group(0)["pids"]["ranks"]) == 2
        shown = ctl(server, "status").stdout
        assert "simulated-1" in shown and "uncorrectable ECC" in shown and "TP2 instead of TP4" in shown
        gauge = 'sglang_kevlar_device_quarantined{device="1",host="",uuid="simulated-1"}'
        eventually(lambda: f"{gauge} 1.0" in server.get("/metrics").text)
        assert "no worker group can get a better layout" in ctl(server, "restore").stderr

        epoch = server.group(0)["epoch"]
        faults.repair(server.faults, 1)
        assert ctl(server, "release", "simulated-1").returncode == 0  # or it takes until the next test
        server.wait(lambda s: "run `ctl restore`" in s["layouts"][0]["reason"], "request for an order")
        assert server.group(0)["epoch"] == epoch
        assert ctl(server, "restore").returncode == 0
        wait_for_layouts(server, "TP4", at_home=True)
        assert_same(baseline, run_all(server, CASES))
        eventually(lambda: f"{gauge} 0.0" in server.get("/metrics").text)


@pytest.mark.slow
def test_the_survivors_of_two_replicas_form_one_and_both_come_back(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", groups=2) as server:
        baseline = run_all(server, CASES)
        through(server, baseline, lambda: server.lose(1, 2))
        wait_for_layouts(server, "TP2", None)
        assert server.users() == ["0", None, None, "0"]
        assert "no healthy device is idle" in server.status()["layouts"][1]["reason"]

        for index in (1, 2):
            faults.repair(server.faults, index)
        wait_for_layouts(server, "TP2", "TP2", at_home=True, under_load=baseline)


@pytest.mark.slow
def test_a_server_starts_with_a_dead_device_and_its_layouts_serve_together(models: Path, tmp_path: Path):
    flags = ("--tp-size", "2", "--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all")
    with Host(models / "llama-f32", tmp_path, *flags, groups=2, dead=(0,)) as server:
        wait_for_layouts(server, "TP1", "TP2")
        adapter = {"lora_name": "a", "lora_path": str(models / "lora")}
        httpx.post(f"{server.url}/load_lora_adapter", json=adapter, timeout=120).raise_for_status()
        cases = [*CASES, request(tokens(80, 9), 60, lora_path="a")]
        before = run_all(server, cases)
        assert ctl(server, "audit").returncode == 0
        streams = start_on(server, 0, cases)
        server.kill(0)
        assert_same(before, streams.answers())
        assert all(answer.redirects == 1 for answer in streams.answers())

        faults.repair(server.faults, 0)
        assert ctl(server, "release", "0").returncode == 0
        wait_for_layouts(server, "TP2", "TP2", at_home=True, under_load=before[: len(CASES)])
        assert server.group(1)["epoch"] == 1, "the healthy replica was never touched"


@pytest.mark.slow
def test_requests_go_only_to_the_replica_whose_pool_they_fit(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, *TP2_AS_M, groups=2, dead=(0,), pace=SMALL_POOLS) as server:
        wait_for_layouts(server, "TP1", "TP2")
        small = server.group(0)["max_req_len"]
        context_limits.check_long_requests_are_served(server, small)
        context_limits.check_a_drain_ends_no_stream(server, 1, small)
        context_limits.check_a_long_request_waits_for_a_drained_replica(server, 1, small)

        # Without a limit of its own, this response begins on the small replica, and continues on the large one.
        case = request(tokens(small - 120, 1), None)
        streams = start_on(server, 0, [case], 1)
        streams.wait(140)
        assert streams.moved() == 1
        context_limits.post(server, "/abort_request", {"abort_all": True})


@pytest.mark.slow
def test_a_replica_that_has_shrunk_publishes_its_limit_and_serves_what_fits(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, *TP2_AS_M, groups=1, pace=SMALL_POOLS) as server:
        server.lose(1)
        wait_for_layouts(server, "TP1")
        context_limits.check_the_smaller_limit_holds(server, server.group(0)["max_req_len"], max_tokens=1000)


@pytest.mark.slow
def test_weight_updates_reach_all_layouts_and_kv_of_another_layout_is_recomputed(
    models: Path, other_weights: Path, tmp_path: Path
):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", "--keep-kv", "off", groups=2) as server:
        old = run_all(server, CASES)
        assert ctl(server, "quarantine", "3", "--reason", "Xid 79").returncode == 0
        wait_for_layouts(server, "TP2", "TP1", under_load=old)
        update(server, other_weights)
        new = start_on(server, 1, CASES).answers()
        assert new[0].token_ids != old[0].token_ids
        httpx.post(f"{server.url}/flush_cache?timeout=30", timeout=60).raise_for_status()
        streams = start_on(server, 0, CASES)
        server.kill(0)
        assert_same(new, streams.answers())
        assert all(answer.recomputed > 80 for answer in streams.answers())

        epoch = server.group(1)["epoch"]
        for module in ("devices.agent", "entrypoints.frontend"):
            server.signal_process(module, signal.SIGKILL)
        wait_for_layouts(server, "TP2", "TP1")
        assert_same(new, run_all(server, CASES))
        assert server.group(1)["epoch"] == epoch and server.status()["devices"][3]["reason"] == "Xid 79"


@pytest.mark.slow
def test_a_spare_replaces_the_gpu_that_a_chaos_run_breaks(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--spare-gpus", "5", "--allow-chaos", groups=2) as server:
        run_chaos(server, "dead-gpu", tmp_path / "out", timeout=600)
        wait_for_layouts(server, "TP1", "TP1")
        assert server.users() in (["0", None, "1"], [None, "1", "0"])


@pytest.mark.slow
def test_a_gpu_off_the_bus_leaves_one_rank_and_a_healthy_replica_that_must_not_restart(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", groups=2) as server:
        baseline = run_all(server, CASES)
        through(server, baseline, lambda: server.lose(0, fault="lost"))
        wait_for_layouts(server, "TP1", "TP2")
        assert "no longer lists GPU 0" in server.log.read_text() and server.users() == [None, "0", "1", "1"]
        refused = ctl(server, "restart", "1")
        assert refused.returncode and "its host needs a reboot" in refused.stderr
        assert_same(baseline, run_all(server, CASES))
        assert server.group(1)["epoch"] == 1


@pytest.mark.slow
def test_a_replica_with_a_broken_link_moves_to_the_spares(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", "--spare-gpus", "2", "3", groups=1) as server:
        through(server, run_all(server, CASES), lambda: server.lose(1, fault="link"))
        wait_for_layouts(server, "TP2")
        assert server.users() == [None, None, "0", "0"] and server.group(0)["epoch"] <= 7
        assert "NVLink" in server.status()["layouts"][0]["reason"]


@pytest.mark.slow
def test_a_lone_replica_starts_without_its_dead_device(models: Path, tmp_path: Path):
    with Host(models / "llama-f32", tmp_path, "--tp-size", "2", "--pp-size", "2", groups=1, dead=(0,)) as server:
        wait_for_layouts(server, "TP2")
        assert all(answer.done for answer in run_all(server, CASES))


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--tp-size", "2", "--device-failover", "off")])
def test_a_server_that_cannot_start_without_its_dead_device_exits_and_says_why(models: Path, tmp_path: Path, flags):
    with started(Host(models / "llama-f32", tmp_path, *flags, groups=1, dead=(0,))) as server:
        assert server.process.wait(300) == 1
    assert "failed to start" in server.log_end() and "uncorrectable ECC" in server.log_end()


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--tp 2 --worker-groups 2", "Without GPU 0 and GPU 2: worker group 0 restarts as TP2 on GPU 1,3; worker"),
        ("--tp 4 --worker-groups 1 --spare-gpus 6", "Without GPU 3: worker group 0 restarts as TP4 on GPU 0,1,2,6."),
        (
            "--pp-size 2 --nnodes 2 --dist-init-addr 127.0.0.1:1",
            "Without node 0: worker group 0 restarts as TP1 on node 1",
        ),
    ],
)
def test_a_dry_run_says_what_each_loss_would_lead_to(models: Path, tmp_path: Path, flags: str, expected: str):
    command = [sys.executable, "-m", "sglang_kevlar", "serve", str(models / "llama-f32"), *flags.split(), "--dry-run"]
    with (tmp_path / "log").open("wb") as log:
        env = {**os.environ, **PACE, faults.SIMULATED_DEVICES_ENVIRONMENT: str(tmp_path)}
        status = warm.popen(command, stdout=log, stderr=subprocess.STDOUT, env=env).wait(300)
    assert status == 0 and expected in (tmp_path / "log").read_text(), (tmp_path / "log").read_text()


@pytest.mark.slow
def test_a_lone_replica_whose_ranks_share_their_kv_keeps_it_in_a_smaller_layout(models: Path, tmp_path: Path) -> None:
    flags = TP2_AS_M
    with Host(models / "mla-f32", tmp_path, *flags, groups=1) as server:
        cases = [request(tokens(400, seed), 60) for seed in range(2)]
        expected = run_all(server, cases)
        flush(server)
        wait_linked(server)
        streams = start_on(server, 0, cases)
        server.lose(0)
        assert_same(expected, answers := streams.answers())
        assert server.status()["layouts"][0]["displaced"]
        assert all(0 < answer.recomputed <= RECOMPUTED for answer in answers)
