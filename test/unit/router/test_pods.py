"""Kubernetes service discovery. The API server and the workers are stand-ins."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.cluster_stand_in import ClusterStandIn
from kevlar_testing.fakes.external_worker_world import Calls, ExternalWorkerWorld, play, right
from kevlar_testing.fakes.mock_worker import StandIn, answer
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.workers.discovery import pod_watch
from sglang_kevlar.router.workers.discovery.kubernetes_api import Cluster
from sglang_kevlar.router.workers.discovery.pod_types import Pod, PodList
from sglang_kevlar.router.workers.discovery.pod_watch import PodWatch
from sglang_kevlar.router.workers.discovery.pod_workers import NOT_READY, LivePod, PodWorkers
from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import WorkerAddress

pytestmark = pytest.mark.gate

HERE = "127.0.0.1"
Script = Callable[[ExternalWorkerWorld, ClusterStandIn, list[StandIn]], Coroutine[Any, Any, None]]


def play_in_cluster(script: Script, folder: Path) -> None:
    """Runs ``script``. All servers have the same port, at the addresses 127.0.0.1 to 127.0.0.3."""

    async def in_world(world: ExternalWorkerWorld, first: list[StandIn]) -> None:
        servers = [*first, *[await StandIn(first[0].port, host=f"127.0.0.{n}").start() for n in (2, 3)]]
        account = folder / "account"
        account.mkdir()
        cluster = await ClusterStandIn(account).start()
        flags: dict[str, Any] = {"service_discovery_namespace": "models", "service_discovery_port": first[0].port}
        args = KevlarArgs(worker_groups=0, **flags)
        watch = PodWatch(Cluster(cluster.url, account), args, world.servers, ("app=engine", "tier=gpu"))
        try:
            await cluster.pod("a", HERE)
            watch.start()
            await world.serving(1)
            await script(world, cluster, servers)
        finally:
            await watch.close()
            await cluster.stop()
            for server in servers[1:]:
                await server.die()

    play(in_world, folder, count=1, named=0)


def test_terminating_pod_is_drained_before_it_exits(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)
        clients = [world.ask(f"r{i}", [i, 7], 300) for i in range(6)]
        await world.until(lambda: all(len(client.tokens) > 5 for client in clients))
        servers[0].hangs = True  # so no request finishes there
        await cluster.pod("a", HERE, deletionTimestamp="2026-01-01T00:00:00Z")
        for client in clients:
            await world.until(client.ended.is_set)
            assert client.tokens == answer(client.prompt, 300)
        await cluster.delete("a")
        await world.until(lambda: [g["name"] for g in world.groups.snapshot()] == [servers[1].url])

    play_in_cluster(script, tmp_path)


def test_unready_pod_gets_no_new_requests(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        await cluster.pod("b", "127.0.0.2", ready=False)
        await cluster.pod("c", "127.0.0.3")
        await world.serving(2)
        assert not servers[1].asked and len(world.groups.ids()) == 2
        running = world.ask("r", [1], 300)
        await world.until(lambda: running.tokens)
        busy = world.actor.dispatcher.in_flight["r"].entry.attempt.group
        names = {HERE: "a", "127.0.0.3": "c"}
        address = world.groups.snapshot()[busy]["host"]
        await cluster.pod(names[address], address, ready=False)
        await world.serving(1)
        assert world.groups.snapshot()[busy]["cause"] == NOT_READY
        others = [world.ask(f"n{i}", [i, 7], 5) for i in range(4)]
        for client in (*others, running):
            await world.until(client.ended.is_set)
        assert running.tokens == answer([1], 300)
        assert sum(len(server.asked) for server in servers if server.url.split(":")[1][2:] == address) == 1
        await cluster.pod(names[address], address)
        await world.serving(2)

    play_in_cluster(script, tmp_path)


def test_pods_that_return_with_each_others_addresses_both_get_requests(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)
        await cluster.pod("a", HERE, ready=False)
        await cluster.pod("b", "127.0.0.2", ready=False)
        await world.serving(0)
        await cluster.pod("a", "127.0.0.2")
        await cluster.pod("b", HERE)
        await world.serving(2)
        clients = [world.ask(f"r{i}", [i, 7]) for i in range(6)]
        await world.until(lambda: all(client.ended.is_set() for client in clients))
        assert all(map(right, clients)) and servers[0].asked and servers[1].asked

    play_in_cluster(script, tmp_path)


def test_pod_whose_key_is_posted_stays_in_service_discovery(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        await Calls(world).add(servers[0].url, api_key="new")
        await cluster.pod("a", HERE)
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)
        assert [worker.named.key for worker in world.servers.active_workers()] == ["new", None]
        await cluster.delete("a")
        await world.until(lambda: [g["name"] for g in world.groups.snapshot()] == [servers[1].url])

    play_in_cluster(script, tmp_path)


X, Y = "http://127.0.0.1:1", "http://127.0.0.2:1"
#: What the API server reports of each pod, in order: its URL and whether it is ready, or None at its deletion. The
#: first report is the start. Then the pod that must have each address in the end.
HISTORIES = {
    "swap": ({"a": [(X, True), (X, False), (Y, False), (Y, True)], "b": [(Y, True), (Y, False), (X, True)]}, "ba"),
    "swap unnoticed by the probes": ({"a": [(X, True), (Y, True)], "b": [(Y, True), (X, True)]}, "ba"),
    "successor of an unready pod": ({"a": [(X, True), (X, False), None], "b": [None, (X, False), (X, True)]}, "b"),
    "successor of a pod that stays": ({"a": [(X, True), (X, False)], "b": [None, (X, True)]}, "b"),
    "successor of a pod on a lost node": ({"a": [(X, True), None], "b": [None, (X, True)]}, "b"),
}


@pytest.mark.parametrize("selectors", [{"a": "all", "b": "all"}, {"a": "prefill", "b": "decode"}], ids=["one", "two"])
@pytest.mark.parametrize("name", HISTORIES)
def test_each_ready_pod_is_a_worker_after_events_in_any_order(name: str, selectors, monkeypatch) -> None:
    histories, owners = HISTORIES[name]
    monkeypatch.setattr(ExternalWorkers, "_start_watch", lambda *_: None)
    monkeypatch.setattr(ExternalWorkers, "forget", lambda source, worker: source.table.forget(worker, 0.0))
    for order in set(itertools.permutations("".join(pod * len(each[1:]) for pod, each in histories.items()))):
        registry = WorkerRegistry(ExternalWorkers(KevlarArgs(), 0, [], lambda _: None), None, None)
        workers, reports = PodWorkers(registry), {pod: iter(each) for pod, each in histories.items()}
        for labels in selectors.values():
            workers.replace(labels, [])
        for pod in (*histories, *order):
            report = next(reports[pod])
            live = report and LivePod(WorkerAddress(report[0], None, pod, selectors[pod]), report[1])
            workers.update(selectors[pod], pod, live)
        found = sorted((worker.url, worker.named.pod, worker.withheld) for worker in registry.active_workers())
        assert found == [(url, pod, "") for url, pod in zip((X, Y), owners, strict=False)], order


def test_changes_are_found_after_any_watch_interruption(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        # The API server ends each watch periodically. The next one resumes from the last resource version.
        version = await cluster.bookmark()
        await world.until(lambda: cluster.asked[-1].get("resourceVersion") == version)
        cluster.change_token("second")
        cluster.change_certificate()
        cluster.cut()
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)
        # The outage was so long that the resource version has expired.
        await cluster.delete("a")
        await world.until(lambda: len(world.groups.ids()) == 1)
        await cluster.pod("c", "127.0.0.3")
        await world.serving(2)
        cluster.cut()
        await cluster.delete("b")
        cluster.forget_changes()
        await world.until(lambda: [g["name"] for g in world.groups.snapshot()] == [servers[2].url])

    play_in_cluster(script, tmp_path)


def test_watches_that_end_immediately_are_rate_limited(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        cluster.ends_watches = True
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)
        before = len(cluster.asked)
        await asyncio.sleep(1.0)
        assert 0 < len(cluster.asked) - before < 5

    play_in_cluster(script, tmp_path)


def test_unreachable_api_server_keeps_the_current_workers(tmp_path, caplog) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        (cluster.account / "token").write_text("of nobody")
        cluster.cut()
        await world.until(lambda: "status 401: Unauthorized" in caplog.text)
        assert caplog.text.count("keeping the current workers") == 1
        await world.serving(1)
        cluster.change_token("again")
        await cluster.pod("b", "127.0.0.2")
        await world.serving(2)

    play_in_cluster(script, tmp_path)


def test_relisting_pods_does_not_remove_the_workers_of_another_selector(tmp_path, monkeypatch) -> None:
    async def script(world: ExternalWorkerWorld, cluster: ClusterStandIn, servers: list[StandIn]) -> None:
        world.servers.register(WorkerAddress(servers[1].url, None, "models/b", "app=other"))
        await world.serving(2)
        cluster.cut()
        cluster.forget_changes()
        await cluster.pod("c", "127.0.0.3")
        await world.serving(3)

    play_in_cluster(script, tmp_path)
    monkeypatch.setattr("sglang_kevlar.router.workers.discovery.kubernetes_api.of_this_pod", lambda: None)
    args = KevlarArgs(service_discovery=True, prefill_selector=("a=1", "b=2"), decode_selector=("a=2",))
    assert [each.labels for each in pod_watch.pod_watches(args, SimpleNamespace(key=None))] == ["a=1,b=2", "a=2"]


def test_pod_url_and_readiness_are_read_from_the_pod_status() -> None:
    status = {"podIP": "fd00::1", "phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    pod = {"metadata": {"name": "a", "namespace": "n", "uid": "x"}, "spec": {"nodeName": "node-7"}, "status": status}
    found = msgspec.convert({"metadata": {"resourceVersion": "5"}, "items": [pod]}, PodList)
    assert found.items[0].url(80) == "http://[fd00::1]:80" and found.items[0].is_ready
    assert found.items[0].spec.node_name == "node-7"
    assert not msgspec.convert({"metadata": {}}, Pod).is_ready
