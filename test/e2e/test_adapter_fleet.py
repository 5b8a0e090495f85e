"""Three siblings behind two routers, one in each mode, serve 50 LoRA adapters through changes and kills."""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import signal
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from kevlar_testing.e2e.adapters import LORA_FLAGS, load, trained, unload
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.pod_fleet import kill_pod
from kevlar_testing.e2e.pods import KevlarPod, wait_for_kv_holder, wait_for_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import request, run_all, tokens
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.pod_protocol.request_report import RouterAttempt

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

ADAPTERS = 50
POD_FLAGS = (*LORA_FLAGS, "--max-device-loras", "4", "--max-host-loras", "32", "--audit-share", "0")
MODES = ("relay", "token")
#: longer than any probe of the weights, so that `prefilled` counts none
PROMPT_TOKENS = 300
OUTPUT_TOKENS = 24
LONG_OUTPUT_TOKENS = 150
MAX_RECOMPUTED = 64
CLIENTS = 4
TIMEOUT_S = 120


def case(name: str, new_tokens: int = OUTPUT_TOKENS) -> Case:
    """It shares no KV with any other request."""
    return request(tokens(PROMPT_TOKENS, 1), new_tokens, lora_path=name, cache_salt=uuid.uuid4().hex)


class Change(NamedTuple):
    #: of the adapter's files; None for an unload
    seed: int | None
    began_at: float
    ended_at: float


class Fleet:
    """The indexes of ``pods`` are the routers' group ids."""

    def __init__(self, models: Path, folder: Path, stack: contextlib.ExitStack) -> None:
        self._models = models
        self._folder = folder
        self._stack = stack
        self._starts = itertools.count()
        self._ports = [free_port() for _ in range(3)]
        siblings = ",".join(f"127.0.0.1:{port}" for port in self._ports)
        self._env = {keys.ENVIRONMENT: keys.generate(), "SGLANG_KEVLAR_SIBLINGS": siblings}
        self.files = [trained(models, folder / f"files{seed}", seed) for seed in range(ADAPTERS)]
        self.changes: dict[str, list[Change]] = defaultdict(lambda: [Change(None, -math.inf, -math.inf)])
        self.pods = [self._new_pod(port) for port in self._ports]
        wait_for_siblings(self.pods)
        self.routers = {mode: self._new_router(mode, free_port()) for mode in MODES}

    def _new_pod(self, port: int) -> KevlarPod:
        folder = self._folder / f"pod{next(self._starts)}"
        pod = KevlarPod(self._models / "llama-f32", folder, *POD_FLAGS, env=self._env, port=port)
        self._stack.callback(pod.stop)
        return pod

    def _new_router(self, mode: str, port: int) -> Server:
        log, urls = self._folder / f"{mode}{next(self._starts)}.log", [pod.url for pod in self.pods]
        return self._stack.enter_context(Server(None, log, "--router-mode", mode, behind=urls, port=port))

    def replace_pod(self, index: int) -> None:
        self.pods[index] = self._new_pod(self._ports[index])
        self.pods[index].wait_ready()

    def replace_router(self, mode: str) -> None:
        self.routers[mode] = self._new_router(mode, self.routers[mode].port)

    def change(self, mode: str, name: str, seed: int | None) -> None:
        url, began_at = self.routers[mode].url, time.monotonic()
        self.changes[name].append(Change(seed, began_at, math.inf))
        reply = unload(url, name) if seed is None else load(url, name, self.files[seed])
        assert reply.status_code == 200, reply.text
        self.changes[name][-1] = Change(seed, began_at, time.monotonic())

    def current_seeds(self, name: str, began_at: float, ended_at: float) -> set[int | None]:
        """The files that a name may have stood for at some moment between the two times."""
        changes = self.changes[name]
        replaced_at = [*(change.ended_at for change in changes[1:]), math.inf]
        spans = zip(changes, replaced_at, strict=True)
        return {change.seed for change, until in spans if change.began_at <= ended_at and began_at <= until}

    def wait_until_whole(self) -> None:
        """Every pod has a KV holder, and gets the requests of every adapter from both routers."""
        wanted = {name: [0, 1, 2] for name, changes in self.changes.items() if changes[-1].seed is not None}

        def has_caught_up(status: dict[str, Any]) -> bool:
            return {name: each["groups"] for name, each in status["adapters"].items()} == wanted

        wait_for_siblings(self.pods)
        for pod in self.pods:
            pod.faults.plant()
            wait_for_kv_holder(pod.server)
        for router in self.routers.values():
            router.wait_ready()
            router.wait(has_caught_up, "all adapters on all pods", TIMEOUT_S)

    @contextlib.contextmanager
    def drained(self, mode: str, *indexes: int) -> Iterator[None]:
        urls = [f"{self.routers[mode].url}/kevlar/groups/{index}" for index in indexes]
        for url in urls:
            httpx.post(f"{url}/drain", timeout=TIMEOUT_S).raise_for_status()
        yield
        for url in urls:
            httpx.post(f"{url}/undrain", timeout=TIMEOUT_S).raise_for_status()

    def start_on_first_pod(self, mode: str, cases: list[Case]) -> Streams:
        """That pod then decodes so slowly that the streams last until the test goes on."""
        self.pods[0].faults.plant(decode_s=1.0)
        with self.drained(mode, 1, 2):
            streams = Streams(self.routers[mode], cases)
            streams.wait(2)
        return streams

    def replace_under_stream(self, mode: str, name: str, threads: ThreadPoolExecutor) -> tuple[Streams, Future[None]]:
        """Replace the files 49 by the files 1 while the first pod runs a stream. Returns when the others are done."""

        def others_have_new_files() -> bool:
            reports = [pod.server.get("/kevlar/adapters").json()["served"] for pod in self.pods[1:]]
            return all(report.get(name, {}).get("path") == str(self.files[1]) for report in reports)

        self.change(mode, name, 49)
        self.wait_until_whole()
        stream = self.start_on_first_pod(mode, [case(name, LONG_OUTPUT_TOKENS)])
        with self.drained(mode, 0):  # so that the replacement begins on another pod
            call = threads.submit(self.change, mode, name, 1)
            eventually(others_have_new_files, TIMEOUT_S)
        return stream, call


@pytest.fixture(scope="module")
def running(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with contextlib.ExitStack() as stack:
        fleet = Fleet(models, tmp_path_factory.mktemp("fleet"), stack)
        for seed in range(ADAPTERS):
            fleet.change(MODES[seed % 2], f"customer-{seed}", seed)
        yield fleet


@pytest.fixture(scope="module")
def outputs(running: Fleet) -> list[list[int]]:
    """By the seed of the files: the failure-free output of `case`."""
    answers = run_all(running.pods[0].server, [case(f"customer-{seed}") for seed in range(ADAPTERS)])
    found = [answer.token_ids[0] for answer in answers]
    assert len(set(map(tuple, found))) == ADAPTERS
    return found


@pytest.fixture
def fleet(running: Fleet, outputs: list[list[int]]) -> Fleet:
    running.wait_until_whole()
    return running


def tokens_in(events: list[dict[str, Any]]) -> list[int]:
    return next((event["output_ids"] for event in reversed(events) if "output_ids" in event), [])


def is_marked(events: list[dict[str, Any]]) -> bool:
    return any(mark in str(events) for mark in ("unknown_weights", "approximate"))


def prefilled(pods: list[KevlarPod]) -> int:
    """The schedulers' count for requests of `case`. In token mode, the prompt of a resumed one includes its output."""
    return sum(count for pod in pods for length, count in pod.faults.prefilled().items() if length >= PROMPT_TOKENS)


@pytest.mark.parametrize("mode", MODES)
def test_a_lost_pods_streams_find_their_kv_unless_their_adapter_was_replaced(fleet: Fleet, outputs, mode: str) -> None:
    with ThreadPoolExecutor(1) as threads:
        replaced, call = fleet.replace_under_stream(mode, f"lost-{mode}", threads)
        unchanged = fleet.start_on_first_pod(mode, [case("customer-48"), case("customer-49")])
        eventually(lambda: fleet.pods[0].server.group(0)["shadow"]["lag_tokens"] <= MAX_RECOMPUTED, TIMEOUT_S)
        before = prefilled(fleet.pods[1:])
        kill_pod(fleet.pods[0])
        call.result()
    answers, (failed,) = unchanged.answers(), replaced.answers()
    recomputed = prefilled(fleet.pods[1:]) - before
    fleet.replace_pod(0)

    assert [answer.token_ids[0] for answer in answers] == outputs[48:] and not is_marked(unchanged.last_events())
    print(f"{len(answers)} streams have recomputed {recomputed} tokens")
    assert 0 < recomputed <= len(answers) * MAX_RECOMPUTED
    assert f"its LoRA adapter 'lost-{mode}' was replaced" in failed.error
    assert outputs[49][: len(failed.token_ids[0])] == failed.token_ids[0][:OUTPUT_TOKENS]


@pytest.mark.parametrize("mode", MODES)
def test_a_stream_whose_adapter_is_replaced_finishes_with_its_files(fleet: Fleet, outputs, mode: str) -> None:
    name = f"finished-{mode}"
    expected = case("customer-49", LONG_OUTPUT_TOKENS).run(fleet.pods[0].url)
    with ThreadPoolExecutor(1) as threads:
        stream, call = fleet.replace_under_stream(mode, name, threads)
        assert [case(name).run(router.url).token_ids for router in fleet.routers.values()] == [[outputs[1]]] * 2
        fleet.pods[0].faults.plant()
        call.result()
    assert stream.answers()[0].token_ids == expected.token_ids


def test_a_pod_refuses_a_request_for_which_its_router_expects_other_files(fleet: Fleet) -> None:
    pod = fleet.pods[0]
    served = pod.server.get("/kevlar/adapters").json()["served"]

    def ask(files_of: str) -> Answer:
        name, _, value = RouterAttempt(b"secret", adapter_digest=served[files_of]["digest"]).header_line.partition(b":")
        with httpx.Client(headers={name: value.strip()}) as client:
            return case("customer-49").run(pod.url, client=client)

    assert not ask("customer-49").error
    assert "customer-49 was replaced" in ask("customer-48").error


class Response(NamedTuple):
    name: str
    router: Server
    began_at: float
    ended_at: float
    events: list[dict[str, Any]]
    #: empty if it is complete
    error: str


class Traffic:
    """Clients of both routers. Half of their requests are for the few adapters that change."""

    def __init__(self, fleet: Fleet, changing: list[str]) -> None:
        self._fleet = fleet
        self._groups_of_names = changing, [f"customer-{number}" for number in range(ADAPTERS)]
        self.responses: list[Response] = []
        self.stop = threading.Event()

    def run(self, number: int) -> None:
        chance = random.Random(number)
        while not self.stop.is_set():
            name, router = chance.choice(chance.choice(self._groups_of_names)), self._fleet.routers[MODES[number % 2]]
            began_at, events = time.monotonic(), []
            try:
                answer = case(name).run(router.url, events=events)
                error = answer.error or ("" if answer.done else "the stream was cut")
            except httpx.TransportError as problem:
                error = repr(problem)
                self.stop.wait(0.5)
            self.responses.append(Response(name, router, began_at, time.monotonic(), events, error))

    def wait(self) -> None:
        """Let further requests complete."""
        earlier = len(self.responses)
        eventually(lambda: sum(not each.error for each in self.responses[earlier:]) >= 4 * CLIENTS, TIMEOUT_S)


def change_and_kill(fleet: Fleet, traffic: Traffic) -> None:
    """The first four adapters change, also while a rank, a pod or a router is away."""
    seeds = itertools.count(10)

    def change_all(mode: str) -> None:
        for number in range(3):
            fleet.change(mode, f"customer-{number}", next(seeds))
        is_loaded = fleet.changes["customer-3"][-1].seed is not None
        fleet.change(mode, "customer-3", None if is_loaded else next(seeds))
        traffic.wait()

    traffic.wait()
    change_all("relay")
    with fleet.pods[0].faults.slow_restarts():
        fleet.pods[0].kill_rank()
        change_all("token")
    fleet.pods[0].wait_ready()
    for index, mode in ((1, "relay"), (2, "token")):
        kill_pod(fleet.pods[index])
        change_all(mode)
        fleet.replace_pod(index)
        traffic.wait()
    fleet.routers["relay"].stop(signal.SIGKILL)
    change_all("token")
    fleet.pods[1].kill_rank()
    fleet.replace_router("relay")
    traffic.wait()
    change_all("relay")


def test_no_response_has_other_files_and_no_stream_of_an_unchanged_adapter_fails(fleet: Fleet, outputs) -> None:
    traffic, killed_router = Traffic(fleet, [f"customer-{number}" for number in range(4)]), fleet.routers["relay"]
    for pod in fleet.pods:
        pod.faults.plant(decode_s=0.01)
    with ThreadPoolExecutor(CLIENTS) as threads:
        clients = [threads.submit(traffic.run, number) for number in range(CLIENTS)]
        try:
            change_and_kill(fleet, traffic)
        finally:
            traffic.stop.set()
    for client in clients:
        client.result()
    fleet.wait_until_whole()

    problems = []
    for each in traffic.responses:
        seeds, received = fleet.current_seeds(each.name, each.began_at, each.ended_at), tokens_in(each.events)
        expected = [[] if seed is None else outputs[seed] for seed in seeds]
        has_lost_router = each.router is killed_router and each.error.startswith(("Connect", "Read", "RemoteProtocol"))
        may_fail = has_lost_router or None in seeds or (len(seeds) > 1 and bool(received))
        if received not in ([output[: len(received)] for output in expected] if each.error else expected):
            problems.append(f"{each.name} with the files {seeds}, in {each.router.log}: {received}, not {expected}")
        if (each.error and not may_fail) or is_marked(each.events):
            problems.append(f"{each.name} with the files {seeds}, in {each.router.log}: {each.error or 'marked'}")
    print(f"{len(traffic.responses)} requests, of which {sum(not each.error for each in traffic.responses)} completed")
    assert not problems, "\n".join(problems)
