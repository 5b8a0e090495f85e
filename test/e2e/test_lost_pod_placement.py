"""Three routers share four sibling pods. When a pod is lost, each of them sends its requests to their KV."""

from __future__ import annotations

import contextlib
import http.client
import json
import signal
import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.pod_fleet import RELAY_MODE, PodFleet, running_fleet
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CONTEXT_TOKENS = 4096
#: what a request may recompute because of the fault
MAX_RECOMPUTED = 64
QUESTION_TOKENS = 20
VICTIM = 0
TIMEOUT_S = 90


def take_turn(fleet: PodFleet, router: Server, history: list[int]) -> int:
    """Add a question and its response to ``history``. Returns how many earlier tokens were prefilled for them."""
    history += tokens(QUESTION_TOKENS, len(history))
    length, before = len(history), fleet.prefilled()
    response = httpx.post(f"{router.url}/generate", json=request(history, 8, stream=False).body, timeout=TIMEOUT_S)
    history += response.raise_for_status().json()["output_ids"]
    return (fleet.prefilled() - before)[length] - QUESTION_TOKENS


@contextlib.contextmanager
def endless_request(router: Server, prompt: list[int], is_streamed: bool) -> Iterator[Future[object]]:
    """Yields a future that is done if the response ends."""
    connection = http.client.HTTPConnection("127.0.0.1", router.port)
    body = request(prompt, 12_000, stream=is_streamed).body
    connection.request("POST", "/generate", json.dumps(body), {"content-type": "application/json"})
    client = connection.sock

    def discard_response() -> None:
        response = connection.getresponse()
        while response.read1():
            pass

    with ThreadPoolExecutor(1) as thread, contextlib.closing(connection):
        try:
            yield thread.submit(discard_response)
        finally:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)


def tell_others(routers: Sequence[Server], action: str) -> None:
    for router in routers:
        for other in {*range(router.groups)} - {VICTIM}:
            httpx.post(f"{router.url}/kevlar/groups/{other}/{action}", timeout=TIMEOUT_S).raise_for_status()


def wait_until_all_run(pod: Server, requests: int, routers: int) -> None:
    """And until the routers know that. One that has seen a queue at its last poll would move a request."""

    def running() -> int:
        return sum(load["num_running_reqs"] for load in pod.get("/v1/loads").json()["loads"])

    def polls() -> int:
        return pod.log.read_text().count("GET /v1/loads?include=core")

    eventually(lambda: running() == requests and not pod.group(0)["queued"], TIMEOUT_S)
    before = polls()
    eventually(lambda: polls() >= before + 4 * routers, TIMEOUT_S)


def conversation_at_home_on_the_victim(fleet: PodFleet, router: Server) -> list[int]:
    """The routers' hash chooses one pod in four for it."""
    for number in range(100, 150):
        history = tokens(CONTEXT_TOKENS - number, number)
        length = len(history) + QUESTION_TOKENS
        take_turn(fleet, router, history)
        if fleet.pods[VICTIM].faults.prefilled()[length]:
            return history
    raise AssertionError("no conversation went to the victim")


def recomputed_at_loss(fleet: PodFleet, pod: int, sig: signal.Signals, requests: int) -> list[int]:
    """What each of the pod's running requests recomputes."""

    def is_replicated(status: dict) -> bool:
        shadow = status["groups"][0]["shadow"]
        return shadow["coverage"] > 0.99 and shadow["lag_tokens"] < MAX_RECOMPUTED

    def since_the_loss() -> list[int]:
        return [count for length, count in (fleet.prefilled() - before).items() if length >= CONTEXT_TOKENS]

    eventually(lambda: fleet.pods[pod].server.group(0)["running"] == requests, TIMEOUT_S)
    fleet.pods[pod].server.wait(is_replicated, "replicated KV", TIMEOUT_S)
    before = fleet.prefilled()
    fleet.signal(pod, sig)
    eventually(lambda: len(since_the_loss()) >= requests, TIMEOUT_S)
    return since_the_loss()


def test_requests_and_next_turns_find_their_kv_through_two_losses(models: Path, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        flags = ("--max-total-tokens", "131072", "--uvicorn-access-log-exclude-prefixes=/metrics")  # logs the polls
        fleet = stack.enter_context(running_fleet(models / "llama-f32", tmp_path, *flags))
        urls = [pod.url for pod in fleet.pods]
        second = stack.enter_context(Server(None, tmp_path / "second.log", *RELAY_MODE, behind=urls))
        in_token_mode = stack.enter_context(Server(None, tmp_path / "token.log", "--router-mode", "token", behind=urls))
        routers = [fleet.router, second, in_token_mode]

        # The length of its prompt tells each request from the others, also when it has grown by a resume from ids.
        kinds = [(router, is_streamed) for router in (fleet.router, in_token_mode) for is_streamed in (True, False)]
        prompts = [tokens(CONTEXT_TOKENS + 200 * number, number) for number in range(1, 5)]
        tell_others(routers, "drain")
        turns = [(router, tokens(CONTEXT_TOKENS - 50 * at, 10 + at)) for at, router in enumerate(routers, 4)]
        for router, history in turns:
            take_turn(fleet, router, history)
        # Only streams go on. A request without output between two losses is a suspect, and is tried on an idle pod.
        until_first_loss = stack.enter_context(contextlib.ExitStack())
        ends = [
            (stack if is_streamed else until_first_loss).enter_context(endless_request(router, prompt, is_streamed))
            for (router, is_streamed), prompt in zip(kinds, prompts, strict=True)
        ]
        wait_until_all_run(fleet.pods[VICTIM].server, len(prompts), len(routers))
        tell_others(routers, "undrain")
        turns.append((second, conversation_at_home_on_the_victim(fleet, fleet.router)))

        lost, holder = VICTIM, fleet.holder_of(VICTIM)
        for sig in (signal.SIGKILL, signal.SIGSTOP):
            of_requests = recomputed_at_loss(fleet, lost, sig, len(ends))
            for router in routers:
                router.wait(lambda status, pod=lost: status["groups"][pod]["state"] != "ready", "the loss", TIMEOUT_S)
            of_turns = [take_turn(fleet, router, history) for router, history in turns]
            print(f"{sig.name}: requests have recomputed {of_requests} tokens, and next turns {of_turns}")
            assert max(of_requests + of_turns) <= MAX_RECOMPUTED
            assert not any(end.done() for end in ends)
            until_first_loss.close()
            ends = [end for end in ends if not end.done()]
            fleet.wait_for_kv_holders()
            lost = holder
