"""A cluster of the previous release is upgraded under load, by the steps of docs/guides/rolling-updates.md."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import PROMPT, Answer, Case, answered, check, native
from kevlar_testing.e2e.joined import Cluster, Joined
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net.balancer import Balancer, unavailable
from kevlar_testing.paths import REPOSITORY
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import EXIT_CONFIG

#: the previous release, whose `CLUSTER_VERSION` is lower
PREVIOUS_COMMIT = "140c4c57"
FRONTENDS = ("a", "b")
TOKENS = 200
CHAT = {"model": "m", "messages": [{"role": "user", "content": PROMPT}], "temperature": 0, "ignore_eos": True}
CASES = [
    native("stream", sampling={"max_new_tokens": TOKENS}),
    native("whole", stream=False, sampling={"max_new_tokens": TOKENS}),
    Case("chat", "/v1/chat/completions", CHAT | {"stream": True, "max_tokens": TOKENS}),
]
#: what both sides log when the new release refuses the old one, and the reverse
REFUSED_BY_NEW = "on the listening host and version 1 on the joining host"
REFUSED_BY_OLD = "this frontend speaks version 1 of the cluster's protocol"
TIMEOUT_S = 300.0

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

Expected = list[tuple[Case, Answer]]


def previous_release(directory: Path) -> dict[str, str]:
    """The environment in which a process runs that release."""
    command = ["git", "archive", PREVIOUS_COMMIT, "python"]
    archive = subprocess.run(command, cwd=REPOSITORY, capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return {"PYTHONPATH": str(directory / "python")}


class Deployment:
    """Starts the processes of a cluster of two peer frontends. ``env`` selects another release than this one."""

    def __init__(self, model: Path, directory: Path, stack: ExitStack) -> None:
        self._model = model
        self._directory = directory
        self._stack = stack
        self._clusters = {name: Cluster(directory) for name in FRONTENDS}
        self.ports = {name: free_port() for name in FRONTENDS}

    def frontend(self, name: str, env: dict[str, str] | None = None) -> Server:
        peers = ",".join(f"{peer}={cluster.address}" for peer, cluster in self._clusters.items())
        flags = *self._clusters[name].listen, "--peers", peers, "--frontend-name", name, "--sleep-on-idle"
        log = self._directory / f"{name}-{'old' if env else 'new'}.log"
        server = Server(self._model, log, *flags, groups=0, port=self.ports[name], env=env, cold=bool(env))
        self._stack.callback(server.stop)
        return server

    def replica(self, name: str, env: dict[str, str] | None = None) -> Joined:
        addresses = ",".join(cluster.address for cluster in self._clusters.values())
        replica = self._clusters["a"].join(name, frontends=addresses, env=env)
        self._stack.callback(replica.stop)
        return replica


def wait_until_complete(frontends: list[Server], replicas: list[Joined]) -> None:
    for server in frontends:
        for replica in replicas:
            replica.wait_ready(server)
        server.wait_ready(len(replicas))
        server.wait(lambda status: [peer["state"] for peer in status["frontends"]] == ["current"], "its peer")


def wait_for_line(text: str, *processes: Server | Joined) -> None:
    for process in processes:
        eventually(lambda log=process.log: text in log.read_text(), TIMEOUT_S, process.log_end)


def stop_frontend(server: Server, expected: Expected) -> None:
    """It finishes the responses that it has begun."""
    in_flight = Streams(server, CASES)
    in_flight.wait()
    assert server.stop(timeout=TIMEOUT_S) == 0, server.log_end()
    check(expected, in_flight.answers())


@contextmanager
def under_load(url: str, expected: Expected) -> Iterator[list[Answer]]:
    """Ordinary clients, which never retry. Each response must equal its baseline. Yields the responses so far."""
    stopping = threading.Event()
    jobs = expected * 2
    answers: list[Answer] = []

    def repeat(case: Case, baseline: Answer) -> None:
        while not stopping.is_set():
            answer = case.run(url)
            check([(case, baseline)], [answer])
            answers.append(answer)

    with ThreadPoolExecutor(len(jobs)) as pool:
        clients = [pool.submit(repeat, *job) for job in jobs]
        try:
            yield answers
        finally:
            stopping.set()
    for client in clients:
        client.result()


def test_an_upgrade_by_the_documented_steps_loses_no_request(models: Path, tmp_path: Path) -> None:
    if reason := unavailable("haproxy"):
        pytest.skip(reason)
    with ExitStack() as stack:
        deployment, old = Deployment(models / "llama-f32", tmp_path, stack), previous_release(tmp_path)
        old_a, old_b = (deployment.frontend(name, old) for name in FRONTENDS)
        old_0, old_1 = (deployment.replica(name, old) for name in ("old0", "old1"))
        wait_until_complete([old_a, old_b], [old_0, old_1])
        balancer = stack.enter_context(Balancer({name: ("127.0.0.1", at) for name, at in deployment.ports.items()}))
        all_up = dict.fromkeys(FRONTENDS, "UP")
        balancer.wait(all_up)
        expected = answered(balancer.url, CASES)

        with under_load(balancer.url, expected) as answers:
            # 1. Upgrade one frontend.
            balancer.set_state("a", "drain")
            stop_frontend(old_a, expected)
            new_a = deployment.frontend("a")
            wait_for_line(REFUSED_BY_NEW, new_a, old_0, old_1)

            # 2. Upgrade its share of the replicas, and put it back.
            old_b.wait(lambda _: old_0.group(old_b)["running"], "requests on the old replica")
            assert old_0.stop() == 0, old_0.log_end()
            new_0 = deployment.replica("new0")
            new_0.wait_ready(new_a)
            new_a.wait_ready(1)
            wait_for_line(REFUSED_BY_OLD, old_b, new_0, new_a)
            balancer.set_state("a", "ready")
            balancer.wait(all_up)
            for server in new_a, old_b:
                check(expected, Streams(server, CASES).answers())

            # 3. Upgrade the last frontend.
            balancer.set_state("b", "drain")
            stop_frontend(old_b, expected)
            new_b = deployment.frontend("b")
            wait_until_complete([new_a, new_b], [new_0])
            balancer.set_state("b", "ready")

            # 4. Upgrade the remaining replicas, which no frontend accepts any more.
            assert old_1.end(TIMEOUT_S) == EXIT_CONFIG, old_1.log_end()
            wait_until_complete([new_a, new_b], [new_0, deployment.replica("new1")])
            balancer.wait(all_up)

        migrated = [answer for answer in answers if answer.redirects]
        print(f"{len(answers)} responses equal their baselines; {len(migrated)} report a migration")
        assert answers
        for process in new_a, new_b, new_0:
            assert "Traceback" not in process.log.read_text(), process.log
