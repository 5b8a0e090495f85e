"""Control calls in any order, state and form crash no group and block no client.

Streams run throughout. They may stall, and are aborted only by a call that is meant to abort them.
"""

from __future__ import annotations

import itertools
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.control_calls import LEFT_OUT, Call, afterwards, epochs, every_call, sequences
from kevlar_testing.e2e.field_values import GOOD
from kevlar_testing.e2e.server import Server
from kevlar_testing.plugins.tiers import SEED

STREAM = native("stream", sampling_params={"temperature": 0, "max_new_tokens": 30, "ignore_eos": True})
#: how long random sequences are run, in seconds
SECONDS = float(os.environ.get("KEVLAR_SECONDS") or 20)
#: seconds within which the server must serve again after `put_in_order`
SERVES = 20.0


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    lora = ("--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *lora) as server:
        yield server


@pytest.fixture(scope="module")
def calls(models: Path, tmp_path_factory: pytest.TempPathFactory) -> list[Call]:
    half = tmp_path_factory.mktemp("half") / "model"
    shutil.copytree(models / "llama-f32", half)
    for file in half.glob("*.safetensors"):
        os.truncate(file, file.stat().st_size // 2)
    return every_call(models / "llama-f32", half, models / "lora")


class Streams(Repeated):
    """While ``aborts`` is set, a response may end early."""

    def __init__(self, server: Server, clients: int = 2) -> None:
        self._expected = STREAM.run(server.url)
        self.aborts = False
        super().__init__(server.url, [(STREAM, self._expected)] * clients)

    def ask(self, case: Case, expected: Answer) -> str | None:
        aborts = self.aborts
        answer = case.run(self.url)
        return None if (aborts or self.aborts) and self._is_aborted(answer) else expected.difference(answer)

    def _is_aborted(self, answer: Answer) -> bool:
        whole = self._expected.token_ids[0]
        begins = all(whole[: len(tokens)] == tokens for tokens in answer.token_ids)
        return begins and all(finish["type"] == "abort" for finish in answer.finish)

    def again(self) -> str | None:
        """Send one more request. Returns what is wrong with the response."""
        return self._expected.difference(STREAM.run(self.url, timeout=SERVES))


def put_in_order(server: Server, calls: list[Call]) -> None:
    for call in afterwards(calls):
        call.send(server.url, SERVES)
    server.wait(lambda s: (s["weights"] or {}).get("state") != "running", "end of the weight update", SERVES)


#: Each of these sequences once crashed a group, or made the server unresponsive.
HARMFUL: list[list[Call]] = [
    [Call("/pause_generation", {"mode": "in_place"}), Call("/pause_generation", {"mode": "abort"}, aborts=True)],
]


def play(server: Server, streams: Streams, calls: list[Call], at_once: int = 1, killed: int | None = None) -> None:
    """Make the calls, ``at_once`` of them concurrently. If ``killed`` is given, kill that group first."""
    expected = epochs(server)
    streams.aborts = any(call.aborts for call in calls)
    if killed is not None:
        expected[killed] += 1
        server.kill(killed)
    with ThreadPoolExecutor(at_once) as clients:
        answers = list(clients.map(lambda call: call.send(server.url), calls))
    put_in_order(server, calls)
    said = "; ".join(f"{call} -> {answer}" for call, answer in zip(calls, answers, strict=True))
    try:
        wrong = streams.again()
        server.wait(lambda s: all(group["state"] == "ready" for group in s["groups"]), "all groups", SERVES)
    except (httpx.HTTPError, AssertionError) as error:
        wrong = repr(error)[:2000]
    seen = (wrong, epochs(server), streams.wrong)
    assert seen == (None, expected, []) and 500 not in answers, f"{seen} after {at_once} at once of: {said}"
    streams.aborts = False


@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param(SECONDS, marks=pytest.mark.slow),
        pytest.param(1800, marks=[pytest.mark.soak, pytest.mark.timeout(3600)]),
    ],
)
def test_no_order_of_control_calls_crashes_a_group_or_blocks_a_client(
    server: Server, calls: list[Call], seconds: float
) -> None:
    end = time.monotonic() + seconds
    with Streams(server) as streams:
        for calls_of_one, at_once in itertools.chain(((each, 1) for each in HARMFUL), sequences(calls, SEED)):
            play(server, streams, calls_of_one, at_once)
            if time.monotonic() > end:
                break


@pytest.mark.slow
def test_every_control_route_is_called(server: Server, calls: list[Call]) -> None:
    known = {call.path.partition("?")[0] for call in calls} | GOOD.keys() | LEFT_OUT.keys()
    routes = server.get("/openapi.json").json()["paths"]
    changing = [path for path, operations in routes.items() if {"post", "put", "delete"} & operations.keys()]
    controls = [path for path in changing if not path.startswith(("/v1/", "/v2/", "/api/"))]  # client routes
    example = {"group": 0, "device": 0, "feature": "kv-replication", "action": "enable"}
    assert [path for path in controls if path not in known and path.format_map(example) not in known] == []
