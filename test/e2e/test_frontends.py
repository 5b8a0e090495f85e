"""Two frontends share their groups behind a load balancer: clients notice no crash of a frontend, a group or both."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import FLAGS, PROMPT, Answer, Case, answered, catalogue, check
from kevlar_testing.e2e.frontends import greedy, outputs
from kevlar_testing.e2e.joined import Joined, cluster_key
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net.balancer import Balancer, unavailable
from kevlar_testing.plugins.tiers import short_and_soak
from kevlar_testing.ports import free_port
from sglang_kevlar.client import ResumingTransport

pytestmark = pytest.mark.gate

OWN_FLAGS = ("--max-total-tokens", "20000", "--restart-backoff", "0.1", "--restart-backoff-max", "1")
OWN_FLAGS += ("--poison-deaths", "5", "--drain-timeout", "0.5")
NAMES = ("a", "b")


class Cluster:
    def __init__(self, models: Path, directory: Path, groups: int) -> None:
        addresses = {name: f"127.0.0.1:{free_port()}" for name in NAMES}
        key = ("--cluster-key-file", str(cluster_key(directory)))
        peers = ",".join(f"{name}={at}" for name, at in addresses.items())
        self.frontends: dict[str, Server] = {}
        self.groups: list[Joined] = []

        def start(name: str) -> None:
            flags = (*FLAGS, *OWN_FLAGS, *key, "--listen", addresses[name], "--peers", peers, "--frontend-name", name)
            self.frontends[name] = Server(models / "llama-f32", directory / f"{name}.log", *flags, groups=0)

        self._start = start
        try:
            for name in addresses:
                start(name)
            for number in range(groups):
                command = ["--join", ",".join(addresses.values()), "--name", f"g{number}", *key]
                self.groups.append(Joined(f"g{number}", command, directory / f"g{number}.log"))
            self.wait_all_ready()
        except BaseException:
            self.stop()
            raise

    def wait_all_ready(self) -> None:
        """Restart frontends that have exited. Wait until each serves with every group and is in sync with its peer."""
        for name in [name for name, server in self.frontends.items() if server.process.poll() is not None]:
            self._start(name)
        for server in self.frontends.values():
            server.wait_ready(len(self.groups))
            server.wait(
                lambda s: (
                    sum(group["state"] == "ready" for group in s["groups"]) == len(self.groups)
                    and [peer["state"] for peer in s["frontends"]] == ["current"]
                ),
                "all groups and the other frontend",
            )

    def kill_frontend(self, name: str) -> None:
        os.kill(self.frontends[name].frontend_pid(), signal.SIGKILL)

    def kill_group(self, name: str) -> None:
        """Kill the group's rank, with the pid that any live frontend reports."""
        for server in self.frontends.values():
            try:
                pids = next(group["pids"] for group in server.status()["groups"] if group["name"] == name)
            except (httpx.HTTPError, StopIteration):
                continue
            os.kill(pids["ranks"][0], signal.SIGKILL)
            return

    def stop(self) -> None:
        for each in (*self.groups, *self.frontends.values()):
            each.process.send_signal(signal.SIGTERM)
        for each in (*self.groups, *self.frontends.values()):
            each.stop()


@pytest.fixture(scope="module")
def cluster(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(models, tmp_path_factory.mktemp("frontends"), groups=2)
    yield cluster
    cluster.stop()


@pytest.fixture
def whole(cluster: Cluster) -> Cluster:
    cluster.wait_all_ready()
    return cluster


@pytest.fixture(scope="module")
def balancer(cluster: Cluster) -> Iterator[Balancer]:
    if reason := unavailable("haproxy"):
        pytest.skip(reason)
    servers = {name: ("127.0.0.1", server.port) for name, server in cluster.frontends.items()}
    with Balancer(servers) as balancer:
        yield balancer


def resuming(**options: Any) -> httpx.Client:
    return httpx.Client(transport=ResumingTransport(attempts=60, patience=90.0, **options), timeout=120)


@pytest.mark.feature_kill("frontends")
def test_a_stream_resumes_on_the_other_frontend(whole: Cluster) -> None:
    """Sampled without a seed, so a token that was generated twice would differ."""
    body = greedy(0, 200)
    body["sampling_params"]["temperature"] = 1.0
    urls = [whole.frontends[name].url for name in NAMES]
    killed = threading.Event()

    def on_event(output: dict[str, Any]) -> None:
        if len(output["output_ids"]) > 60 and not killed.is_set():
            killed.set()
            whole.kill_frontend("a")

    with resuming(base_urls=urls) as client:
        last = outputs(client, urls[0], body, on_event)
    assert killed.is_set() and len(last["output_ids"]) == 200
    assert last["meta_info"]["kevlar"]["redirects"] == 1


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_takeover_keeps_the_marks_of_an_earlier_failover(whole: Cluster) -> None:
    urls, first = [whole.frontends[name].url for name in NAMES], whole.frontends["a"]
    marks: list[dict[str, Any]] = []
    killed = threading.Event()

    def on_event(output: dict[str, Any]) -> None:
        if not killed.is_set():
            killed.set()
            whole.kill_group(next(group["name"] for group in first.status()["groups"] if group["running"]))
        elif not marks and "kevlar" in output["meta_info"]:
            marks.append(output["meta_info"]["kevlar"])
            whole.kill_frontend("a")

    with resuming(base_urls=urls) as client:
        last = outputs(client, urls[0], greedy(0, 600), on_event)
    (before,), after = marks, last["meta_info"]["kevlar"]
    assert (before["redirects"], after["redirects"], len(last["output_ids"])) == (1, 2, 600)
    assert after["recomputed_tokens"] >= before["recomputed_tokens"] > 0


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_every_feature_survives_a_frontend_crash(whole: Cluster, balancer: Balancer) -> None:
    balancer.wait({"a": "UP", "b": "UP"})
    cases = [case for case in catalogue(balancer.url, seeded=True) if continued(case)]
    expected = answered(balancer.url, cases)

    def run(case: Case, events: list[dict[str, Any]]) -> Answer:
        with resuming() as client:
            return case.run(balancer.url, client=client, events=events)

    streams = Streams(run, cases)
    streams.wait_total(200)
    whole.kill_frontend("b")
    answers = streams.answers()
    check(expected, answers)
    assert any(answer.redirects for answer in answers)


def continued(case: Case) -> bool:
    """Batches and several choices are not replicated to another frontend, and only generation requests are
    resumable."""
    several = case.body.get("n", 1) > 1 or isinstance(case.body.get("text", case.body.get("prompt")), list)
    several |= case.body.get("sampling_params", {}).get("n", 1) > 1
    return case.path in ("/generate", "/v1/completions", "/v1/chat/completions", "/v1/messages") and not several


@pytest.mark.slow
@pytest.mark.timeout(500)
def test_streams_survive_simultaneous_frontend_and_group_crashes(whole: Cluster, balancer: Balancer) -> None:
    die(whole, balancer, streams=24, rounds=1, seed=7, groups_too=lambda number: True)


@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=2, soak=20, timeout_each_s=150))
def test_two_hundred_streams_survive_repeated_frontend_kills(whole: Cluster, balancer: Balancer, kills: int) -> None:
    die(whole, balancer, streams=200, rounds=kills, seed=8, groups_too=lambda number: number % 2 == 1)


def die(
    whole: Cluster, balancer: Balancer, streams: int, rounds: int, seed: int, groups_too: Callable[[int], bool]
) -> None:
    """In each round a frontend is killed, and in some a rank with it, while all streams run."""
    with httpx.Client(timeout=120) as plain, ThreadPoolExecutor(8) as pool:
        url = balancer.url
        bodies = [greedy(number, 40 + 20 * (number % 5)) for number in range(streams)]
        reference = list(pool.map(lambda body: outputs(plain, url, body)["output_ids"], bodies))

    def ask(received: threading.Semaphore, body: dict[str, Any]) -> dict[str, Any]:
        with resuming() as client:
            return outputs(client, balancer.url, body, lambda _: received.release())

    chance = random.Random(seed)
    for number in range(rounds):
        whole.wait_all_ready()
        balancer.wait({"a": "UP", "b": "UP"})
        frontend, group = NAMES[number % 2], f"g{chance.randrange(2)}"
        received = threading.Semaphore(0)
        with ThreadPoolExecutor(streams) as pool:
            running = pool.map(partial(ask, received), bodies)
            for _ in range(chance.randint(200, 500)):
                assert received.acquire(timeout=120), "the streams have stalled"
            if groups_too(number):
                whole.kill_group(group)
            whole.kill_frontend(frontend)
            answers = list(running)
        assert [answer["output_ids"] for answer in answers] == reference
        assert any("kevlar" in answer["meta_info"] for answer in answers), "the kill hit no stream"
        print(f"round {number}: frontend {frontend}{f' and {group}' if groups_too(number) else ''}, all answers exact")


def test_updates_that_would_reach_only_one_frontend_are_refused(whole: Cluster) -> None:
    response = httpx.post(f"{whole.frontends['a'].url}/update_weights_from_disk", json={"model_path": "x"}, timeout=60)
    assert response.status_code == 400 and "--peers" in response.text


#: a request for a long response, for each streaming route
_LONG = {"stream": True, "ignore_eos": True, "max_tokens": 2000, "model": "m"}
_CHAT = [{"role": "user", "content": "Write a function that sorts a list."}]
ROUTES: dict[str, dict[str, Any]] = {
    "/generate": greedy(3, 2000),
    "/v1/completions": {**_LONG, "prompt": PROMPT},
    "/v1/chat/completions": {**_LONG, "messages": _CHAT},
    "/v1/messages": {**_LONG, "messages": _CHAT},
    "/v1/responses": {"stream": True, "max_output_tokens": 2000, "input": PROMPT},
    "/api/generate": {"model": "m", "prompt": PROMPT, "stream": True, "options": {"num_predict": 2000}},
}


@pytest.mark.timeout(300)
def test_frontend_shutdown_ends_streams_without_cutting_connections(whole: Cluster) -> None:
    """A stream that outlasts --drain-timeout ends with an error. If resumable, it resumes on the other frontend."""
    ending, other = (whole.frontends[name] for name in NAMES)
    ROUTES["/v1/responses"]["model"] = ending.get("/v1/models").json()["data"][0]["id"]
    #: the requests that have received output
    begun: set[str] = set()

    def ask(path: str) -> str:
        with httpx.stream("POST", ending.url + path, json=ROUTES[path], timeout=120) as response:
            assert response.status_code == 200, response.read()
            got = ""
            for line in response.iter_lines():
                begun.add(path)
                got = line or got
        return got

    def kept() -> dict[str, Any]:
        with resuming(base_urls=[ending.url, other.url]) as client:
            return outputs(client, ending.url, greedy(4, 1000), lambda _: begun.add("kept"))

    with ThreadPoolExecutor(len(ROUTES) + 1) as pool:
        answers = {path: pool.submit(ask, path) for path in ROUTES}
        resumed = pool.submit(kept)
        while len(begun) <= len(ROUTES):
            for answer in answers.values():
                assert not answer.done(), answer.result()
            time.sleep(0.01)
        ending.process.send_signal(signal.SIGTERM)
        for path, answer in answers.items():
            assert "ask again" in answer.result(), path
        assert ending.process.wait(60) == 0, ending.log_end()
        with httpx.Client(timeout=120) as client:
            assert resumed.result()["output_ids"] == outputs(client, other.url, greedy(4, 1000))["output_ids"]
