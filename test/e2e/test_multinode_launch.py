"""SGLang's own multi-node command, run on each host, makes the hosts one worker group."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import Answer, native
from kevlar_testing.e2e.joined import Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import assert_same, run_all
from kevlar_testing.net.hosts import Hosts, unavailable
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import gone
from sglang_kevlar.config import keys

pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := unavailable()), reason=str(reason))]

CASES = [native(f"count {n}", prompt=f"for i in range({n}):", sampling={"max_new_tokens": 120}) for n in range(3)]


class World:
    def __init__(self, hosts: Hosts, models: Path, directory: Path) -> None:
        self.meeting = f"{hosts['n0'].address}:{free_port()}"
        self.key = {keys.ENVIRONMENT: keys.generate()}
        self.hosts, self._model, self._directory = hosts, models / "llama-f32", directory
        self.nodes = [self.node(0), self.node(1)]
        self.first = self.nodes[0]

    def node(self, rank: int) -> Server:
        flags = ("--tp-size", "2", "--nnodes", "2", "--node-rank", str(rank), "--dist-init-addr", self.meeting)
        log, host = self._directory / f"node{rank}", self.hosts[f"n{rank}"]
        return Server(self._model, log, *flags, groups=1, env=self.key, host=host, private_shm=rank > 0)

    def answers(self) -> list[Answer]:
        return run_all(self.first, CASES)


@pytest.fixture(scope="module")
def world(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with Hosts("n0", "n1", "n2") as hosts:
        world = World(hosts, models, tmp_path_factory.mktemp("own"))
        try:
            world.first.wait_ready(1)
            yield world
        finally:
            statuses = [node.stop() for node in reversed(world.nodes)]
        assert statuses == [0, 0]
        gone(lambda: [pid for host in hosts for pid in host.pids()], 60)


def a_rank_of(world: World, host: str) -> int:
    ranks = [pid for pid in world.hosts[host].pids() if "sglang::scheduler" in command_line(pid)]
    assert len(ranks) == 1, "each host has one rank of the two"
    return ranks[0]


@pytest.mark.timeout(400)
def test_requests_resume_when_a_rank_on_the_second_host_is_killed(world: World) -> None:
    baseline = world.answers()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(world.answers)
        world.first.wait(lambda s: s["groups"][0]["running"] == len(CASES), "all run", 30)
        os.kill(a_rank_of(world, "n1"), signal.SIGKILL)
        again = running.result()
    assert_same(baseline, again)
    assert max(answer.redirects for answer in again) == 1


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_lost_host_rejoins_and_a_third_host_serves_meanwhile(world: World, models: Path, tmp_path: Path) -> None:
    host, port = world.meeting.rsplit(":", 1)
    flags = ["--join", f"{host}:{int(port) + 1}", "--name", "third", "--host-label", "n2"]
    flags += ["--advertise", world.hosts["n2"].address]
    third = Joined("third", flags, tmp_path / "third", world.hosts["n2"], private_shm=True, env=world.key)
    try:
        baseline = world.answers()
        world.first.wait(lambda s: sum(g["state"] == "ready" for g in s["groups"]) == 2, "the third host")
        for pid in world.hosts["n1"].pids():
            os.kill(pid, signal.SIGKILL)
        began = time.monotonic()
        again = world.answers()
        assert_same(baseline, again)
        assert time.monotonic() - began < 60
        world.nodes[1].stop()
        world.nodes[1] = world.node(1)
        world.first.wait(
            lambda s: all(each["ready"] and not each["displaced"] for each in s["layouts"]), "the lost host"
        )
        world.first.wait(lambda s: sum(g["state"] == "ready" for g in s["groups"]) == 2, "both groups")
    finally:
        third.stop()
    assert "leaked" not in third.log.read_text()


def test_without_a_key_the_command_to_run_is_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", "m", "--nnodes", "2"]
    command += ["--node-rank", "1", "--dist-init-addr", "0.0.0.0:5000"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    [key] = re.findall(rf"^  export {keys.ENVIRONMENT}='(.+)'$", done.stderr, re.M)
    monkeypatch.setenv(keys.ENVIRONMENT, key)
    assert keys.load(None) is not None
