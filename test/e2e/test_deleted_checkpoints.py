"""After an update from disk, a restart loads only that update, so a trainer may delete its earlier checkpoints."""

from __future__ import annotations

import os
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import run_all
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.gate, pytest.mark.slow]

CASES = [scored(500, 200, seed) for seed in (1, 2)]
PRELOAD = "Loading the weights of the last update"
#: SGLang's progress bar, once for each read of a checkpoint
READ = "shards:   0% Completed"


@pytest.fixture
def first(models: Path, tmp_path: Path) -> Path:
    return shutil.copytree(models / "llama-f32", tmp_path / "step0")


@pytest.fixture
def second(other_weights: Path, tmp_path: Path) -> Path:
    return shutil.copytree(other_weights, tmp_path / "step1")


def update(server: Server, folder: Path) -> None:
    body = {"model_path": str(folder), "weight_version": folder.name}
    httpx.post(f"{server.url}/update_weights_from_disk", json=body, timeout=120).raise_for_status()


def identity(server: Server, group: int = 0) -> tuple[str, str, str]:
    info = server.get("/model_info").json()
    return server.group(group)["weights_id"], info["weight_version"], info["model_path"]


def assert_unchanged(expected, answers) -> None:
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE


@pytest.mark.parametrize(
    "flags",
    ["--next-epoch off", "--next-epoch off --keep-kv on", "--next-epoch off --tp-size 2 --reform on", "--keep-kv on"],
)
def test_streams_resume_with_their_kv_after_the_first_checkpoint_is_deleted(first, second, tmp_path, flags):
    with Server(first, tmp_path / "log", *flags.split(), groups=1) as server:
        update(server, second)
        shutil.rmtree(first)
        expected, before = run_all(server, CASES), identity(server)
        for process in "rank", "supervisor":
            reads = server.log.read_text().count(READ)
            streams = start_on(server, 0, CASES)
            kill(server, process)
            answers = streams.answers()
            assert_unchanged(expected, answers)
            assert all(answer.redirects == 1 and answer.recomputed < 500 for answer in answers)
            assert identity(server) == before and not server.group(0)["weights_replaced"]
            assert server.log.read_text().count(READ) == reads + 1


def test_a_restarted_frontend_and_later_updates_keep_working_until_the_weights_in_use_are_gone(first, second, tmp_path):
    with Server(first, tmp_path / "log", "--next-epoch", "off", groups=1) as server:
        expected = run_all(server, CASES)
        third = shutil.copytree(first, tmp_path / "step2")
        update(server, second)
        shutil.rmtree(first)
        kill(server)
        update(server, third)
        shutil.rmtree(second)
        before, epoch = identity(server), server.group(0)["epoch"]
        starts = server.log.read_text().count("ready to roll")
        for pid in server.frontend_pid(), server.pid(0, "rank"):
            os.kill(pid, signal.SIGKILL)
        eventually(lambda: server.log.read_text().count("ready to roll") > starts, 120)
        server.wait_ready()
        assert_unchanged(expected, run_all(server, CASES))
        assert identity(server) == before and server.group(0)["epoch"] == epoch + 1
        shutil.rmtree(third)
        server.kill(0)
        eventually(lambda: f"the weights in use, {third}, are gone" in server.log.read_text(), 120)


def test_an_update_of_some_tensors_is_loaded_over_the_launchs_weights(first, second, tmp_path):
    tensors = load_file(second / "model.safetensors")
    some = {name: tensor.clone() for name, tensor in tensors.items() if ".layers.0." in name}
    save_file(some, second / "model.safetensors", {"format": "pt"})
    with Server(first, tmp_path / "log", "--next-epoch", "off", groups=1) as server:
        update(server, second)
        expected = run_all(server, CASES)
        kill(server)
        assert_unchanged(expected, run_all(server, CASES))
        assert "of the launch's tensors" in server.log.read_text() and PRELOAD not in server.log.read_text()


def test_a_remote_replica_restarts_with_the_update_and_gives_it_up_for_a_new_launch(models, first, second, tmp_path):
    cluster = Cluster(tmp_path)
    with ExitStack() as stack:
        remote = cluster.join("remote", "--model-path", str(first), "--next-epoch", "off")
        stack.callback(remote.stop, signal.SIGKILL)

        def restart(server: Server) -> None:
            group = remote.group(server)
            os.kill(group["pids"]["ranks"][0], signal.SIGKILL)
            eventually(lambda: remote.group(server)["epoch"] > group["epoch"], 120)
            remote.wait_ready(server)

        with Server(models / "llama-f32", tmp_path / "log", *cluster.listen, groups=0) as server:
            original = run_all(server, CASES)
            update(server, second)
            hidden = first.rename(tmp_path / "hidden")
            expected, before = run_all(server, CASES), identity(server, remote.group(server)["id"])
            reads = remote.log.read_text().count(READ)
            restart(server)
            assert_unchanged(expected, run_all(server, CASES))
            assert identity(server, remote.group(server)["id"]) == before
            assert remote.log.read_text().count(READ) == reads + 1
            rank = remote.group(server)["pids"]["ranks"][0]
        hidden.rename(first)
        os.kill(rank, signal.SIGKILL)
        with Server(models / "llama-f32", tmp_path / "again", *cluster.listen, groups=0) as server:
            assert_unchanged(original, run_all(server, CASES))
        assert remote.log.read_text().count(PRELOAD) == 2
