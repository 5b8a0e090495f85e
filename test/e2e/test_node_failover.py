"""Pipelines on paced engines lose whole nodes, which are network namespaces. The frontend is on a host of its own."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.device_loss import CASES, PACE, through, wait_for_layouts
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import assert_same, run_all
from kevlar_testing.net.hosts import Hosts, unavailable
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import gone

pytestmark = [pytest.mark.skipif(bool(reason := unavailable()), reason=str(reason)), pytest.mark.timeout(1800)]


class Pipelines:
    """Node ``a2`` is the third stage of group ``a``."""

    def __init__(self, hosts: Hosts, model: Path, directory: Path, stages: int, grace: str | None) -> None:
        self.hosts, self._stages, self._port = hosts, stages, free_port()
        self._cluster = Cluster(directory, hosts["front"])
        flags = (*self._cluster.listen, "--pp-size", str(stages), "--hold-timeout", "600")
        flags += () if grace is None else ("--node-grace", grace)
        flags += ("--lease", "10")  # many processes start at once
        self.server = Server(model, directory / "log", *flags, groups=0, host=hosts["front"], env=PACE)
        self.nodes: dict[str, Joined] = {}

    def start(self, node: str) -> None:
        place = ["--spare"]
        if node != "spare":
            place = ["--node-rank", node[1], "--dist-init-addr", f"{self.hosts[f'{node[0]}0'].address}:{self._port}"]
        self.hosts[node].up()
        self.nodes[node] = self._cluster.join(
            node[0], "--nnodes", str(self._stages), *place, host=self.hosts[node], log=node, private_shm=True, env=PACE
        )

    def power_off(self, node: str) -> None:
        self.hosts[node].down()
        self.nodes.pop(node).stop(signal.SIGKILL)
        gone(self.hosts[node].pids, 60)

    def serving_nodes(self) -> list[str]:
        return sorted(device["host"] for device in self.server.status()["devices"] if device["group"])


@contextlib.contextmanager
def pipelines(model: Path, directory: Path, groups: str, stages: int, grace: str | None = "10") -> Iterator[Pipelines]:
    names = [f"{group}{rank}" for group in groups for rank in range(stages)]
    with Hosts("front", "spare", *names) as hosts:
        world = Pipelines(hosts, model, directory, stages, grace)
        try:
            for name in names:
                world.start(name)
            wait_for_layouts(world.server, *[f"PP{stages}"] * len(groups), at_home=True)
            world.server.wait_ready(len(groups))
            yield world
        finally:
            statuses = [each.stop() for each in (world.server, *world.nodes.values())]
        assert not any(statuses)


@pytest.mark.slow
@pytest.mark.alone
def test_seven_of_eight_nodes_serve_after_the_loss_of_a_later_node_and_of_a_first(four_layers: Path, tmp_path: Path):
    with pipelines(four_layers, tmp_path, "ab", 4) as world:
        server, baseline = world.server, run_all(world.server, CASES)
        for lost, layouts in (("a2", ("PP3", "PP4")), ("b0", ("PP4", "PP3"))):
            with server.network():
                streams = start_on(server, world.nodes[lost].group(server)["id"], CASES, tokens=5)
            world.power_off(lost)
            assert_same(baseline, streams.answers())
            assert all(answer.redirects for answer in streams.answers())
            wait_for_layouts(server, *layouts, under_load=baseline)
            assert world.serving_nodes() == sorted(world.nodes)
            assert_same(baseline, run_all(server, CASES))
            world.start(lost)
            wait_for_layouts(server, "PP4", "PP4", at_home=True, under_load=baseline)


@pytest.mark.slow
def test_a_spare_node_replaces_the_first_node_and_the_last_node_serves_alone(models: Path, tmp_path: Path):
    with pipelines(models / "llama-f32", tmp_path, "a", 2) as world:
        server, baseline = world.server, run_all(world.server, CASES)
        world.start("spare")
        server.wait(lambda s: len(s["devices"]) == 3, "spare node")
        through(server, baseline, lambda: world.power_off("a0"))
        wait_for_layouts(server, "PP2")
        assert world.serving_nodes() == ["a1", "spare"]
        through(server, baseline, lambda: world.power_off("spare"))
        wait_for_layouts(server, "TP1")
        assert world.serving_nodes() == ["a1"]


@pytest.mark.slow
def test_a_node_that_returns_within_the_grace_time_causes_one_restart(models: Path, tmp_path: Path):
    with pipelines(models / "llama-f32", tmp_path, "a", 2, grace="300") as world:
        server, baseline = world.server, run_all(world.server, CASES)
        epoch = server.group(0)["epoch"]
        through(server, baseline, lambda: (world.power_off("a1"), world.start("a1")))
        wait_for_layouts(server, "PP2", at_home=True)
        assert server.group(0)["epoch"] == epoch + 1 and "restarts as" not in server.log.read_text()


@pytest.mark.slow
def test_the_survivor_serves_during_the_grace_time_and_grows_back_when_its_node_returns(models: Path, tmp_path: Path):
    with pipelines(models / "llama-f32", tmp_path, "a", 2, grace=None) as world:
        server, baseline = world.server, run_all(world.server, CASES)
        with server.network():
            streams = Streams(server, CASES, silence=600)
            streams.wait(5)
        world.hosts["a1"].down()
        server.wait(lambda s: "without a1" in s["layouts"][0]["reason"] and s["layouts"][0]["ready"], "smaller layout")
        world.hosts["a1"].up()
        assert_same(baseline, streams.answers())
        wait_for_layouts(server, "PP2", at_home=True)
        assert_same(baseline, run_all(server, CASES))
        assert "is quarantined" not in server.log.read_text()
