"""A group copies its weights from a serving peer: when the model files are gone, and when joining from another host."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.losing_ranks import World
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate


def lose_all(group: dict[str, Any]) -> int:
    """Kill the ranks and the supervisor of a group. Returns its epoch."""
    for pid in (group["pids"]["supervisor"], *group["pids"]["ranks"]):
        os.kill(pid, signal.SIGKILL)
    return int(group["epoch"])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", ["llama-f32", pytest.param("mla-moe-f32", marks=pytest.mark.slow)])
def test_a_group_restarts_without_the_model_files(models: Path, tmp_path: Path, kind: str) -> None:
    model = tmp_path / "model"
    shutil.copytree(models / kind, model)
    with Server(model, tmp_path / "log", "--tp-size", "2", "--page-size", "16") as server:
        world = World(server)
        model.rename(tmp_path / "renamed")
        back = world.wait_epoch(1, lose_all(server.group(1)))
        assert back["last_outage"]["weights_from"] == "shared memory"
        world.check_alone(1)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_remote_group_starts_with_the_weights_of_the_server(models: Path, tmp_path: Path) -> None:
    model = tmp_path / "model"
    shutil.copytree(models / "llama-f32", model)
    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *cluster.listen, groups=1)
    other = None
    try:
        server.wait_ready()
        world = World(server)
        other = cluster.join("other", "--host-label", "elsewhere", "--model-path", str(model))
        other.wait_ready(server)
        assert "Copied the weights from worker group 0" in other.log.read_text()
        model.rename(tmp_path / "renamed")
        back = world.wait_epoch(1, lose_all(other.group(server)))
        assert back["last_outage"]["weights_from"] == "shared memory"
        os.kill(server.pid(0, "rank"), signal.SIGKILL)
        world.check()
    finally:
        if other is not None:
            other.stop()
        server.stop()
