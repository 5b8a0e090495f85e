"""A worker group crashes under load; every client gets exactly the response of a failure-free run."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.debugger import stopped_by_a_debugger
from kevlar_testing.e2e.cases import (
    FLAGS,
    KILL_AT_TOKENS,
    LONG_PROMPT,
    Answer,
    Case,
    answered,
    catalogue,
    check,
    native,
)
from kevlar_testing.e2e.leftovers import Leftovers
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams, through_a_kill
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

#: the fault of each run over the catalogue: the target process and the signal
FAULTS = [
    ("rank", signal.SIGKILL),
    ("detokenizer", signal.SIGKILL),
    ("rank", signal.SIGSTOP),
    ("supervisor", signal.SIGKILL),
    ("rank", signal.SIGKILL),
    ("detokenizer", signal.SIGSTOP),
    ("rank", signal.SIGKILL),
]


@pytest.fixture(scope="module")
def leftovers(tmp_path_factory: pytest.TempPathFactory) -> Leftovers:
    return Leftovers(tmp_path_factory.mktemp("run") / "r")


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory, leftovers: Leftovers):
    lora = ("--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16")
    flags = (*FLAGS, *lora, *leftovers.flags)
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags) as server:
        yield server


@pytest.fixture(scope="module")
def baseline(server: Server) -> list[tuple[Case, Answer]]:
    """The catalogue with its responses."""
    return answered(server.url, catalogue(server.url, seeded=True, lora="adapter"))


@pytest.mark.parametrize(
    "round_number", [0, 1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, len(FAULTS)))]
)
@pytest.mark.timeout(600)
def test_every_feature_survives_the_loss_of_its_group(server, baseline, round_number) -> None:
    """All features at once, one group hit at a random token count: each round is over 40 requests."""
    kind, fault = FAULTS[round_number]
    chance = random.Random(round_number)
    server.wait_ready()
    server.wait_idle()
    expected = list(baseline)
    chance.shuffle(expected)
    failovers = len(server.status()["failovers"])

    streams = Streams(server, [case for case, _ in expected])
    streams.wait_total(chance.randint(*KILL_AT_TOKENS))
    pid = server.kill(server.serving_group(), kind, fault)
    # Not every endpoint reports a migration in its response.
    assert server.migrated_since(failovers)
    if fault == signal.SIGSTOP:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    check(expected, streams.answers())


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "tokens", [0, 1, 40], ids=["queued or in chunked prefill", "after the first token", "in decode"]
)
def test_failover_is_exact_in_every_phase_of_a_request(server: Server, tokens: int) -> None:
    # With a cache salt of its own, each prompt takes several chunks, and later requests wait in the queue.
    cases = [
        native("long", prompt=LONG_PROMPT, sampling={"max_new_tokens": 200}, cache_salt=f"phase {tokens}.{number}")
        for number in range(9)
    ]
    server.wait_ready()
    expected = cases.pop().run(server.url)
    streams = Streams(server, cases)
    streams.wait(tokens)
    server.kill(server.serving_group())
    received = streams.token_counts()
    answers = streams.answers()
    assert [expected.difference(answer) for answer in answers] == [None] * len(cases)
    migrated_at = [count for count, answer in zip(received, answers, strict=True) if answer.redirects]
    assert migrated_at, "the kill met no request"
    assert (min(migrated_at) == 0) == (tokens == 0), migrated_at


@pytest.mark.timeout(600)
def test_a_debugger_on_a_rank_migrates_its_requests_and_leaves_the_process_alive(server: Server) -> None:
    case = native("debugged", sampling={"max_new_tokens": 150})
    server.wait_ready()
    server.wait_idle()
    expected = case.run(server.url)
    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(case.run, server.url) for _ in range(4)]
        group = server.group(server.serving_group())
        with stopped_by_a_debugger(group["pids"]["ranks"][0]):
            answers = [one.result() for one in running]
    assert [expected.difference(answer) for answer in answers] == [None] * 4
    assert any(answer.redirects for answer in answers)
    server.wait_ready()
    assert server.group(group["id"])["pids"] == group["pids"], "it serves again, and did not start again"


@pytest.mark.timeout(600)
@pytest.mark.feature_kill("failover")
def test_an_unseeded_request_keeps_its_delivered_tokens(server: Server) -> None:
    """Sampling without a seed cannot be repeated; delivered tokens never change (`Case.run` asserts it)."""
    server.wait_ready()
    answers = through_a_kill(server, [native("hot", sampling={"temperature": 1.0, "max_new_tokens": 150})] * 8)
    assert [len(answer.token_ids[0]) for answer in answers] == [150] * 8
    assert Counter(answer.done for answer in answers) == {True: 8}
    assert any(answer.redirects for answer in answers)


@pytest.mark.timeout(600)
def test_abort_and_disconnect_during_a_failover_leak_nothing(server: Server) -> None:
    """A request that is aborted, or whose client disconnects, during its migration ends and leaves no state behind."""
    server.wait_ready()
    long = {"text": LONG_PROMPT, "sampling_params": {"max_new_tokens": 400, "ignore_eos": True}, "stream": True}
    finished: dict[str, str] = {}
    begun: set[str] = set()
    killed = threading.Event()

    def run(rid: str, leave: bool) -> None:
        with httpx.stream("POST", f"{server.url}/generate", json={**long, "rid": rid}, timeout=120) as response:
            for line in response.iter_lines():
                begun.add(rid)
                if leave and killed.is_set():
                    finished[rid] = "left"
                    return
                if '"finish_reason":{' in line:
                    finished[rid] = "abort" if '"type":"abort"' in line else "end"

    threads = [threading.Thread(target=run, args=(f"abort-{i}", i % 2 == 1)) for i in range(6)]
    for thread in threads:
        thread.start()
    eventually(lambda: len(begun) == len(threads), 120)
    failovers = len(server.status()["failovers"])
    server.kill(server.serving_group())
    killed.set()
    for i in range(0, 6, 2):
        httpx.post(f"{server.url}/abort_request", json={"rid": f"abort-{i}"}, timeout=30).raise_for_status()
    for thread in threads:
        thread.join()
    assert finished == {f"abort-{i}": "left" if i % 2 else "abort" for i in range(6)}
    assert server.migrated_since(failovers)
    server.wait(lambda s: all(g["running"] == 0 for g in s["groups"]) and s["held"] == 0, "empty server", 60)


@pytest.mark.timeout(600)
def test_requests_wait_and_resume_when_both_groups_crash(server: Server) -> None:
    """With no group left requests are held, and resume when a group is back."""
    case = native("both", sampling={"max_new_tokens": 80})
    server.wait_ready()
    server.wait_idle()
    expected = case.run(server.url)
    with ThreadPoolExecutor(8) as pool:
        running = [pool.submit(case.run, server.url, 300) for _ in range(8)]
        server.serving_group()
        server.kill_all_at_once()
        server.wait(lambda s: not any(g["state"] == "ready" for g in s["groups"]), "loss of both groups", 10)
        assert httpx.get(f"{server.url}/health", timeout=10).status_code == 503
        late = pool.submit(case.run, server.url, 300)
        answers = [one.result() for one in [*running, late]]
    assert [expected.difference(answer) for answer in answers] == [None] * 9


@pytest.mark.timeout(600)
def test_requests_survive_cascading_crashes_and_a_crash_during_startup(server: Server) -> None:
    """The second group crashes while it runs the first one's requests, and the first again while it starts."""
    server.wait_ready()
    server.wait_idle()
    case = native("moved twice", sampling={"max_new_tokens": 600})
    expected = case.run(server.url)
    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(case.run, server.url, 400) for _ in range(4)]
        first = server.serving_group()
        second = 1 - first
        server.wait(lambda s: all(g["running"] for g in s["groups"]), "requests on both groups", 30)
        failovers = len(server.status()["failovers"])
        server.kill(first)
        # The record of a failover is complete once all its requests have resumed.
        server.wait(lambda s: len(s["failovers"]) > failovers and s["groups"][second]["running"] == 4, "move", 30)
        starting = server.wait(lambda s: s["groups"][first]["pids"]["ranks"], "first group starting", 60)
        server.kill(second)
        os.kill(starting["groups"][first]["pids"]["ranks"][0], signal.SIGKILL)
        answers = [one.result() for one in running]
    assert [expected.difference(answer) for answer in answers] == [None] * 4
    assert max(answer.redirects for answer in answers) == 2
    server.wait_ready()


@pytest.mark.timeout(600)
def test_nothing_leaks_when_the_launcher_is_killed(server: Server, leftovers: Leftovers) -> None:
    """Must be the last test of this server. test_operation.py checks the same after Ctrl-C."""
    leftovers.check_end(server, signal.SIGKILL)
