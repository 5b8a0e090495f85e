"""A cluster of the previous release is upgraded under load, as docs/guides/rolling-updates.md says."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import PROMPT, Answer, Case, answered, check, native
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.old_source import export_source
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net.balancer import Balancer, unavailable
from sglang_kevlar import __version__
from sglang_kevlar.client import ResumingTransport

PREVIOUS_COMMIT = "1f5a71230db9a43574db5d71e3f287b2eaa7780f"
FRONTENDS = ("a", "b")
TOKENS = 200
CHAT = {"model": "m", "messages": [{"role": "user", "content": PROMPT}], "temperature": 0, "ignore_eos": True}
CASES = [
    native("stream", sampling={"max_new_tokens": TOKENS}),
    native("whole", stream=False, sampling={"max_new_tokens": TOKENS}),
    Case("chat", "/v1/chat/completions", CHAT | {"stream": True, "max_tokens": TOKENS}),
]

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
def under_load(url: str, expected: Expected) -> Iterator[None]:
    """Ordinary clients, which never retry. Each response must equal its baseline."""
    stopping = threading.Event()

    def repeat(case: Case, baseline: Answer) -> list[Answer]:
        answers = []
        while not stopping.is_set():
            answers.append(case.run(url))
            check([(case, baseline)], answers[-1:])
        return answers

    with ThreadPoolExecutor(4 * len(expected)) as pool:
        clients = [pool.submit(repeat, *pair) for pair in 4 * expected]
        try:
            yield
        finally:
            stopping.set()
    answers = [answer for client in clients for answer in client.result()]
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

        with under_load(balancer.url, expected):
            deployment.replace_replica(0)
            deployment.replace_frontend(first, balancer, expected)

        # Without the load, because only resumable streams survive the crash of their frontend.
        for victim, peer in (first, second), (second, first):
            resume_on_peer(frontends[victim], frontends[peer], expected)
            deployment.wait_ready()

        balancer.wait(all_up)
        with under_load(balancer.url, expected):
            deployment.replace_replica(1)
            deployment.replace_frontend(second, balancer, expected)
        assert deployment.versions() == {__version__}
