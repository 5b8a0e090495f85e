"""Two servers without local groups share one remote group; the clients of each get their exact responses."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, answered, check, native
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams

pytestmark = pytest.mark.gate

CASES = [
    native(f"count {count}", prompt=f"for i in range({count}):", sampling={"max_new_tokens": 300}) for count in range(6)
]


class World:
    def __init__(self, models: Path, directory: Path) -> None:
        self.first, self.second = Cluster(directory), Cluster(directory)
        self.servers = [
            Server(models / "llama-f32", directory / f"{at}.log", *cluster.listen, groups=0)
            for at, cluster in enumerate((self.first, self.second))
        ]
        self.group: Joined | None = None

    def join(self) -> Joined:
        both = f"{self.first.address},{self.second.address}"
        self.group = self.first.join("shared", frontends=both)
        for server in self.servers:
            self.group.wait_ready(server)
            server.wait_ready(1)
        return self.group

    def stop(self) -> None:
        try:
            if self.group is not None:
                self.group.stop()
        finally:
            for server in self.servers:
                server.stop()


@pytest.fixture(scope="module")
def world(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    world = World(models, tmp_path_factory.mktemp("shared"))
    try:
        world.join()
        yield world
    finally:
        world.stop()


@pytest.fixture(scope="module")
def baseline(world: World) -> list[tuple[Case, Answer]]:
    return answered(world.servers[0].url, CASES)


def run(server: Server, baseline: list[tuple[Case, Answer]]) -> None:
    with ThreadPoolExecutor(len(baseline)) as pool:
        check(baseline, pool.map(lambda pair: pair[0].run(server.url), baseline))


@pytest.mark.timeout(300)
def test_each_server_receives_only_its_own_responses(world, baseline) -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda server: run(server, baseline), world.servers))
    for server in world.servers:
        assert httpx.get(f"{server.url}/server_info", timeout=30).json()["internal_states"]
        assert httpx.get(f"{server.url}/v1/loads", timeout=30).json()["loads"]


@pytest.mark.timeout(300)
@pytest.mark.feature_kill("hosts")
def test_requests_of_both_servers_survive_a_rank_crash(world, baseline) -> None:
    pid = world.group.pid(world.servers[1], "rank")
    clients = [Streams(server, CASES) for server in world.servers]
    for streams in clients:
        streams.wait()
    os.kill(pid, signal.SIGKILL)
    for streams in clients:
        answers = streams.answers()
        check(baseline, answers)
        assert any(answer.redirects for answer in answers)


@pytest.mark.timeout(300)
def test_only_the_first_server_may_update_the_group(world) -> None:
    first, second = world.servers
    assert httpx.post(f"{first.url}/flush_cache", timeout=30).status_code == 200
    refused = httpx.post(f"{second.url}/flush_cache", timeout=30)
    assert refused.status_code == 400 and "only from the first frontend" in refused.text
    path = {"model_path": str(Path(first.process.args[4])), "weight_version": "two"}
    assert httpx.post(f"{first.url}/update_weights_from_disk", json=path, timeout=60).json()["success"]
    # The second frontend cannot know which weights the group would use for its requests.
    down = second.wait(lambda s: s["groups"][0]["state"] == "down", "that it is down for the second", 30)
    assert "changed at run time" in down["groups"][0]["cause"]
    # The same holds after a restart: the first frontend replays its update before the group serves.
    assert httpx.post(f"{first.url}/kevlar/groups/0/restart", timeout=30).status_code == 202
    first.wait(lambda s: s["groups"][0]["weight_version"] == "two", "the change in the next incarnation")
    assert second.status()["groups"][0]["state"] != "ready"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_when_the_first_server_crashes_the_second_gets_the_group_without_its_updates(world, baseline) -> None:
    first, second = world.servers
    first.stop(signal.SIGKILL)
    second.wait_ready(1)
    run(second, baseline)
    assert httpx.post(f"{second.url}/flush_cache", timeout=30).status_code == 200, "it is the first now"
