"""A cluster and a fleet of pods of the previous release are upgraded under load (docs/guides/rolling-updates.md)."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import PROMPT, Answer, Case, answered, check, native
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.old_source import export_source
from kevlar_testing.e2e.pods import (
    MODEL_NAME,
    POD_FLAGS,
    ROUTERS,
    KevlarPod,
    PlainHaproxy,
    healthy_workers,
    other_router,
    wait_for_siblings,
)
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net.balancer import Balancer, unavailable
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar import __version__
from sglang_kevlar.client import ResumingTransport
from sglang_kevlar.config import keys

PREVIOUS_COMMIT = "1f5a71230db9a43574db5d71e3f287b2eaa7780f"
FRONTENDS = ("a", "b")
TOKENS = 200
CHAT = {"model": "m", "messages": [{"role": "user", "content": PROMPT}], "temperature": 0, "ignore_eos": True}
CASES = [
    native("stream", sampling={"max_new_tokens": TOKENS}),
    native("whole", stream=False, sampling={"max_new_tokens": TOKENS}),
    Case("chat", "/v1/chat/completions", CHAT | {"stream": True, "max_tokens": TOKENS}),
]
PODS = 3
POD_CASES = [
    replace(case, body=case.body | {"model": MODEL_NAME})
    for case in (*CASES, Case("whole chat", "/v1/chat/completions", CHAT | {"max_tokens": TOKENS}))
]
TIMEOUT_S = 300.0

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

Expected = list[tuple[Case, Answer]]


class Deployment:
    """Two peer frontends and two remote replicas, all of the previous release at first."""

    def __init__(self, model: Path, directory: Path, stack: ExitStack) -> None:
        self._model = model
        self._directory = directory
        self._stack = stack
        self._clusters = {name: Cluster(directory) for name in FRONTENDS}
        old = {"PYTHONPATH": str(export_source(PREVIOUS_COMMIT, directory))}
        self.frontends = {name: self._start_frontend(name, env=old, cold=True) for name in FRONTENDS}
        self._replicas = [self._start_replica(f"old{number}", old) for number in range(2)]
        self.wait_ready()

    def _start_frontend(self, name: str, **options: Any) -> Server:
        peers = ",".join(f"{peer}={cluster.address}" for peer, cluster in self._clusters.items())
        flags = *self._clusters[name].listen, "--peers", peers, "--frontend-name", name, "--sleep-on-idle"
        log = self._directory / f"{name}-{'old' if 'env' in options else 'new'}.log"
        server = Server(self._model, log, *flags, groups=0, **options)
        self._stack.callback(server.stop)
        return server

    def _start_replica(self, name: str, env: dict[str, str] | None = None) -> Joined:
        addresses = ",".join(cluster.address for cluster in self._clusters.values())
        replica = self._clusters["a"].join(name, frontends=addresses, env=env)
        self._stack.callback(replica.stop)
        return replica

    def wait_ready(self) -> None:
        for server in self.frontends.values():
            for replica in self._replicas:
                replica.wait_ready(server)
            server.wait_ready(len(self._replicas))
            server.wait(lambda status: [peer["state"] for peer in status["frontends"]] == ["current"], "its peer")

    def versions(self) -> set[str]:
        statuses = [server.status() for server in self.frontends.values()]
        return {each["version"] for status in statuses for each in (status, *status["groups"])}

    def replace_replica(self, number: int) -> None:
        old = self._replicas[number]
        self._replicas[number] = self._start_replica(f"new{number}")
        self.wait_ready()
        self.frontends["a"].wait(lambda _: old.group(self.frontends["a"])["running"], "requests on the old replica")
        assert old.stop() == 0, old.log_end()

    def replace_frontend(self, name: str, balancer: Balancer, expected: Expected) -> None:
        old = self.frontends[name]
        balancer.set_state(name, "drain")
        in_flight = Streams(old, CASES)
        in_flight.wait()
        assert old.stop(timeout=180) == 0, old.log_end()
        check(expected, in_flight.answers())
        self.frontends[name] = self._start_frontend(name, port=old.port)
        self.wait_ready()
        balancer.set_state(name, "ready")


@contextmanager
def under_load(urls: list[str], expected: Expected) -> Iterator[Callable[[], None]]:
    """Ordinary clients, which never retry. Each response must equal its baseline, and one must report a migration.

    Yields a function that waits until the requests now in flight have ended.
    """
    stopping = threading.Event()
    jobs = [(url, case, baseline) for url in urls for case, baseline in expected] * (4 // len(urls))
    answered_by: list[list[Answer]] = [[] for _ in jobs]

    def repeat(answers: list[Answer], url: str, case: Case, baseline: Answer) -> None:
        while not stopping.is_set():
            answers.append(case.run(url))
            check([(case, baseline)], answers[-1:])

    def wait_for_requests() -> None:
        for client, answers, before in list(zip(clients, answered_by, map(len, answered_by), strict=True)):
            eventually(lambda: len(answers) > before or client.done(), TIMEOUT_S)  # noqa: B023 - called at once

    with ThreadPoolExecutor(len(jobs)) as pool:
        clients = [pool.submit(repeat, answers, *job) for answers, job in zip(answered_by, jobs, strict=True)]
        try:
            yield wait_for_requests
        finally:
            stopping.set()
    for client in clients:
        client.result()
    answers = [answer for answers in answered_by for answer in answers]
    migrated = [answer for answer in answers if answer.redirects]
    print(f"{len(answers)} responses equal their baselines; {len(migrated)} report a migration")
    assert migrated


def resume_on_peer(victim: Server, peer: Server, expected: Expected) -> None:
    def run(case: Case, events: list[dict[str, Any]]) -> Answer:
        transport = ResumingTransport(attempts=60, patience=90.0, base_urls=[victim.url, peer.url])
        with httpx.Client(transport=transport, timeout=120) as client:
            return case.run(victim.url, client=client, events=events)

    pid = victim.frontend_pid()
    streams = Streams(run, CASES)
    streams.wait()
    os.kill(pid, signal.SIGKILL)
    answers = streams.answers()
    check(expected, answers)
    assert answers[0].redirects


@pytest.mark.parametrize("order", [FRONTENDS, FRONTENDS[::-1]], ids=["new dials old", "old dials new"])
def test_rolling_upgrade_loses_no_request(models: Path, tmp_path: Path, order: tuple[str, str]) -> None:
    """Replicas and frontends alternate, as in `helm upgrade`, so each version of one meets each of the other."""
    if reason := unavailable("haproxy"):
        pytest.skip(reason)
    first, second = order
    with ExitStack() as stack:
        deployment = Deployment(models / "llama-f32", tmp_path, stack)
        frontends = deployment.frontends
        assert __version__ not in deployment.versions()
        balancer = stack.enter_context(Balancer({name: ("127.0.0.1", each.port) for name, each in frontends.items()}))
        all_up = dict.fromkeys(FRONTENDS, "UP")
        balancer.wait(all_up)
        expected = answered(balancer.url, CASES)

        with under_load([balancer.url], expected):
            deployment.replace_replica(0)
            deployment.replace_frontend(first, balancer, expected)

        # Without the load, because only resumable streams survive the crash of their frontend.
        for victim, peer in (first, second), (second, first):
            resume_on_peer(frontends[victim], frontends[peer], expected)
            deployment.wait_ready()

        balancer.wait(all_up)
        with under_load([balancer.url], expected):
            deployment.replace_replica(1)
            deployment.replace_frontend(second, balancer, expected)
        assert deployment.versions() == {__version__}


class Fleet:
    """Pods of one replica, all of the previous release at first. Both smg and HAProxy route to them."""

    def __init__(self, model: Path, directory: Path, stack: ExitStack) -> None:
        self._model = model
        self._directory = directory
        self._stack = stack
        self._ports = {f"{age}{number}": free_port() for age in ("old", "new") for number in range(PODS)}
        self._key = keys.generate()
        source = export_source(PREVIOUS_COMMIT, directory)
        self.old = [self._start_old(f"old{number}", source) for number in range(PODS)]
        self.new: list[KevlarPod] = []
        for server in self.old:
            server.wait_ready()
        urls = [server.url for server in self.old]
        self._smg = stack.enter_context(other_router("smg", urls, directory / "smg", "--policy", "round_robin"))
        self._haproxy = stack.enter_context(PlainHaproxy({name: ("127.0.0.1", at) for name, at in self._ports.items()}))
        for number in range(PODS):
            self._haproxy.set_state(f"new{number}", "maint")
        self.routers = [self._smg, self._haproxy.url]

    def _start_old(self, name: str, source: Path) -> Server:
        options: dict[str, Any] = {"env": {"PYTHONPATH": str(source)}, "cold": True, "port": self._ports[name]}
        log = self._directory / f"{name}.log"
        server = Server(self._model, log, *POD_FLAGS, "--next-epoch", "off", groups=1, **options)
        self._stack.callback(server.stop)
        return server

    def add_new(self) -> None:
        """Its siblings are all pods: old ones, and those that do not run yet."""
        name = f"new{len(self.new)}"
        flags = "--siblings", ",".join(f"127.0.0.1:{port}" for port in self._ports.values())
        env = {keys.ENVIRONMENT: self._key}
        pod = KevlarPod(self._model, self._directory / name, *flags, env=env, port=self._ports[name])
        self._stack.callback(pod.stop)
        self.new.append(pod)
        pod.wait_ready()
        self._haproxy.set_state(name, "ready")
        httpx.post(f"{self._smg}/workers", json={"url": pod.url}, timeout=TIMEOUT_S).raise_for_status()
        eventually(lambda: pod.url in self._ids_in_smg(), TIMEOUT_S)

    def stop_old(self, number: int, expected: Expected, wait_for_requests: Callable[[], None]) -> None:
        """HAProxy retries nothing, so it needs the pause of a preStop hook. smg's requests meet the SIGTERM."""
        server = self.old[number]
        self._haproxy.set_state(f"old{number}", "drain")
        wait_for_requests()
        in_flight = Streams(server, POD_CASES)
        in_flight.wait()
        httpx.delete(f"{self._smg}/workers/{self._ids_in_smg()[server.url]}", timeout=TIMEOUT_S).raise_for_status()
        eventually(lambda: server.url not in self._ids_in_smg(), TIMEOUT_S)
        assert not server.status()["failovers"]
        assert server.stop(timeout=TIMEOUT_S) == 0, server.log_end()
        check(expected, in_flight.answers())

    def _ids_in_smg(self) -> dict[str, str]:
        return {worker["url"]: worker["id"] for worker in healthy_workers(self._smg)}


def wait_until_refused_by(pod: KevlarPod, old: Server) -> None:
    def is_refused(status: dict[str, Any]) -> bool:
        reasons = {row["address"]: row["reason"] for row in status["siblings"]["unused"]}
        return "it answers 404" in reasons.get(f"127.0.0.1:{old.port}", "")

    pod.server.wait(is_refused, "the old pod's refusal", 60)


def kill_with_slow_restart(victim: KevlarPod, expected: Expected, wait_for_requests: Callable[[], None]) -> None:
    streams = Streams(victim.server, POD_CASES)
    streams.wait()
    with victim.faults.slow_restarts():
        victim.kill_rank()
        answers = streams.answers()
        wait_for_requests()
    check(expected, answers)
    assert answers[0].redirects
    victim.wait_ready()


def test_rolling_upgrade_of_a_fleet_loses_no_request(models: Path, tmp_path: Path) -> None:
    """As a Deployment with `maxUnavailable: 0` does it: a new pod is ready before an old one gets SIGTERM."""
    if reason := unavailable("haproxy") or (not ROUTERS.exists() and f"no {ROUTERS} (scripts/setup --full makes it)"):
        pytest.skip(reason)
    with ExitStack() as stack:
        fleet = Fleet(models / "llama-f32", tmp_path, stack)
        assert __version__ not in {server.status()["version"] for server in fleet.old}
        expected = answered(fleet.old[0].url, POD_CASES)

        with under_load(fleet.routers, expected) as wait_for_requests:
            for number in range(PODS):
                fleet.add_new()
                wait_until_refused_by(fleet.new[-1], fleet.old[-1])
                wait_for_siblings(fleet.new)
                fleet.stop_old(number, expected, wait_for_requests)
                if len(fleet.new) == 2:
                    kill_with_slow_restart(fleet.new[0], expected, wait_for_requests)
            wait_for_requests()

        assert [len(pod.server.status()["failovers"]) for pod in fleet.new] == [1, 0, 0]
        for server in (*fleet.old, *(pod.server for pod in fleet.new)):
            assert "Traceback" not in server.log.read_text(), server.log
