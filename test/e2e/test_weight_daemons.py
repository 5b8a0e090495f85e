"""``--weight-cache-mode daemon`` with SGLang's own daemons. On a CPU, their tensors are in shared memory."""

from __future__ import annotations

import os
import random
import shutil
import signal
from pathlib import Path

import httpx
import pytest

from kevlar_testing import model_edits, warm
from kevlar_testing.e2e import corruption, daemon_on_cpu, weight_cache, weight_daemons
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.losing_ranks import CASES, World
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.weight_daemons import daemons_below, daemons_of, weight_files_opened
from kevlar_testing.fakes.versioned_hub import VersionedHub
from kevlar_testing.ports import free_port
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.chaos.processes import Processes, send_command
from sglang_kevlar.chaos.protocol import CorruptWeightsCommand, RaiseCommand
from sglang_kevlar.devices import faults
from sglang_kevlar.runtime.processes.process import recorded

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

TP2 = ("--tp-size", "2")


@pytest.fixture
def model(models: Path, tmp_path: Path) -> Path:
    return weight_daemons.own_copy(models / "llama-f32", tmp_path)


def shim(tmp_path: Path) -> dict[str, str]:
    return {warm.BROKEN: "with_weight_daemons", daemon_on_cpu.FAULTS: str(tmp_path)}


def launch(model: Path, *flags: str, groups: int = 1, **env: str) -> Server:
    flags = (*weight_daemons.FLAGS, *flags)
    return Server(model, model.parent / "log", *flags, groups=groups, env=shim(model.parent) | env)


def restart(world: World) -> None:
    epoch = world.server.group(0)["epoch"]
    httpx.post(f"{world.server.url}/kevlar/groups/0/restart", timeout=START_TIMEOUT).raise_for_status()
    world.wait_epoch(0, epoch)


def test_daemons_outlive_their_ranks_and_end_with_the_launch(model: Path) -> None:
    shared_before = weight_daemons.shared_memory()
    with launch(model) as server:
        world = World(server)
        weight_daemons.check_rank_kill(world, model)
        with weight_files_opened(model, expected=True):
            weight_daemons.check_daemon_kill(world)
        weight_daemons.check_nothing_is_left(server, shared_before)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_thirty_kills_of_ranks_and_daemons_change_no_response(models: Path, model: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "plain.log", *TP2, "--next-epoch", "off", groups=1) as plain:
        expected = World(plain).expected
    shared_before = weight_daemons.shared_memory()
    with launch(model, *TP2) as server:
        world = World(server)
        world.expected = expected
        kills = [(victim, rank) for victim in ("rank", "rank", "daemon") for rank in (0, 1)] * 5
        random.Random(0).shuffle(kills)
        for victim, rank in kills:
            if victim == "rank":
                weight_daemons.check_rank_kill(world, model, rank)
            else:
                weight_daemons.check_daemon_kill(world, rank)
        assert len(server.status()["failovers"]) == 30
        weight_daemons.check_nothing_is_left(server, shared_before)


@pytest.mark.slow
def test_weights_stay_those_of_the_daemons_until_an_operator_restarts(model: Path) -> None:
    with launch(model, "--allow-chaos") as server:
        world = World(server)
        weight_cache.check_changes(world)
        first, daemons = server.group(0), daemons_of(server)

        endpoint = Processes(first["pids"]["supervisor"]).paths.channel(0, first["epoch"], "chaos0")
        send_command(endpoint, RaiseCommand(on_all_ranks=True))
        world.check()
        assert world.wait_epoch(0, first["epoch"])["pids"]["ranks"] == first["pids"]["ranks"]

        model_edits.fine_tune(model)
        weight_daemons.check_rank_kill(world, model)
        moved = shutil.move(model, model.with_name("moved"))
        weight_daemons.check_rank_kill(world, Path(moved))
        assert daemons_of(server) == daemons

        shutil.move(moved, model)
        restart(world)
        weight_daemons.check_replaced(server, daemons)
        assert server.group(0)["weights_id"] != first["weights_id"]


@pytest.mark.slow
@pytest.mark.parametrize("on_corruption", ["report", "restart"])
def test_weights_that_an_audit_finds_corrupt_do_not_outlive_their_ranks(model: Path, on_corruption: str) -> None:
    with launch(model, "--allow-chaos", "--on-corruption", on_corruption, "--disable-features", "reset") as server:
        world = World(server)
        epoch, daemons = server.group(0)["epoch"], daemons_of(server)
        corruption.audit(server)
        corruption.inject(server, 0, CorruptWeightsCommand())
        eventually(lambda: any(row["result"] == "corrupt" for row in corruption.audit(server)), START_TIMEOUT)
        if on_corruption == "report":
            CASES[0].run(server.url)  # the rank has got the finding before this request
            server.kill(0)
        world.wait_epoch(0, epoch)
        corruption.wait_repaired(server)
        weight_daemons.check_replaced(server, daemons)
        weight_daemons.check_rank_kill(world, model)


@pytest.mark.slow
def test_new_daemons_load_the_commit_of_the_launch(models: Path, other_weights: Path, tmp_path: Path) -> None:
    (tmp_path / "home").mkdir()
    with VersionedHub(tmp_path / "home") as hub:
        hub.push("publisher/model", models / "llama-f32")
        flags = (*weight_daemons.FLAGS, "--download-dir", str(tmp_path / "downloads"))
        with Server(
            Path("publisher/model"), tmp_path / "log", *flags, groups=1, env=shim(tmp_path) | hub.env
        ) as server:
            world = World(server)
            weights_id = server.group(0)["weights_id"]
            hub.push("publisher/model", other_weights)
            weight_daemons.check_daemon_kill(world)
            daemons, epoch = daemons_of(server), server.group(0)["epoch"]
            server.kill(0, "supervisor")
            assert world.wait_epoch(0, epoch)["weights_id"] == weights_id
            weight_daemons.check_replaced(server, daemons)
            world.check()
            assert not list(hub.cache.rglob("*.safetensors"))


@pytest.mark.slow
def test_ranks_load_the_weights_if_daemons_cannot_start(model: Path, tmp_path: Path) -> None:
    (tmp_path / "fail").touch()
    with launch(model) as server:
        world = World(server)
        assert daemon_on_cpu.FAILURE in server.log.read_text() and not daemons_of(server)
        (tmp_path / "fail").unlink()
        world.lose(0, [0])
        assert not daemons_of(server)
        restart(world)
        weight_daemons.check_rank_kill(world, model)


@pytest.mark.slow
def test_a_load_that_is_killed_begins_again_and_counts_as_part_of_the_restart(model: Path, tmp_path: Path) -> None:
    with launch(model) as server:
        world = World(server)
        epoch, supervisor = server.group(0)["epoch"], server.pid(0, "supervisor")
        records = Processes(supervisor).paths.processes
        (tmp_path / "hold").touch()
        streams = Streams(server, CASES)
        streams.wait()
        killed: list[int] = []
        for _ in range(2):  # one that serves, and one that loads
            new = eventually(lambda: [each for each in recorded(records, "g0.daemon") if each.pid not in killed], 120)
            os.kill(new[0].pid, signal.SIGKILL)
            killed.append(new[0].pid)
        server.wait(lambda status: status["groups"][0]["epoch"] == epoch + 2, "the next start")
        (tmp_path / "hold").unlink()
        world.check_resumed(streams)
        outage = world.wait_epoch(0, epoch)["last_outage"]
        assert outage["weights_from"] == "files" and len(daemons_of(server)) == 1


@pytest.mark.slow
def test_a_sigterm_to_all_processes_lets_requests_finish(model: Path) -> None:
    with launch(model) as server:
        world = World(server)
        (daemon,) = daemons_of(server)
        streams = Streams(server, CASES)
        streams.wait(1)
        for pid in (server.process.pid, daemon):
            os.kill(pid, signal.SIGTERM)
        answers = streams.answers()
        world.check(answers)
        assert not any(answer.redirects for answer in answers)
        assert server.process.wait(START_TIMEOUT) == 0 and not alive(daemon)


@pytest.mark.slow
def test_a_lost_gpu_leads_to_a_smaller_layout_with_its_own_daemon(model: Path, tmp_path: Path) -> None:
    with launch(model, *TP2, **{faults.SIMULATED_DEVICES_ENVIRONMENT: str(tmp_path / "faults")}) as server:
        world = World(server)
        daemons = daemons_of(server)
        streams = Streams(server, CASES)
        streams.wait()
        faults.inject(tmp_path / "faults", 0)
        server.kill(0)
        world.check_resumed(streams)
        server.wait_ready()
        assert not any(map(alive, daemons)) and len(daemons_of(server)) == 1
        weight_daemons.check_rank_kill(world, model)


@pytest.mark.slow
def test_the_daemons_of_several_nodes_are_kept_and_replaced_together(model: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    server = launch(model, *cluster.listen, *TP2, groups=0)
    where = ["--nnodes", "2", "--dist-init-addr", f"127.0.0.1:{free_port()}"]
    nodes = [
        cluster.join("two", *where, "--node-rank", str(rank), log=f"node{rank}", env=shim(tmp_path)) for rank in (0, 1)
    ]

    def daemons() -> list[int]:
        return [pid for node in nodes for pid in daemons_below(node.process.pid)]

    def kill(pid: int) -> None:
        epoch = nodes[0].group(server)["epoch"]
        streams = Streams(server, CASES)
        streams.wait()
        os.kill(pid, signal.SIGKILL)
        world.check_resumed(streams)
        world.wait_epoch(0, epoch)

    try:
        nodes[0].wait_ready(server)
        server.wait_ready(1)
        world, first = World(server), daemons()
        weight_cache.check_changes(world)
        with weight_files_opened(model, expected=False):
            kill(server.pid(0, "rank"))
        assert daemons() == first and len(first) == 2
        for node in (1, 0):
            before = daemons()
            kill(before[node])
            assert len(daemons()) == 2 and not any(map(alive, before))
    finally:
        for each in (*nodes, server):
            each.stop()
