"""A replica without a partner keeps its KV in its own store, which outlives its ranks and their supervisor."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e import speculation
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import (
    CHECKS,
    RECOMPUTED,
    flush,
    max_recomputed,
    request,
    run_all,
    tokens,
    update,
    wait_linked,
)
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

CASES = [scored(length, 200, length) for length in (700, 1037, 1600)]
PROMPT_TOKENS = 800
slow = pytest.mark.slow


def through_two_kills(server: Server, cases: list[Case], kill_rank) -> list[Answer]:
    """Checks what each of the kills has recomputed."""
    expected = run_all(server, cases)
    flush(server)
    wait_linked(server)
    streams, bound, before = Streams(server, cases), max_recomputed(server), [0] * len(cases)
    streams.wait(20)
    for _ in range(2):
        kill_rank()
        streams.wait(max(streams.token_counts()) + 20)
        recomputed = [event["meta_info"]["kevlar"]["recomputed_tokens"] for event in streams.last_events()]
        assert all(0 < now - then <= bound for now, then in zip(recomputed, before, strict=True)), recomputed
        before = recomputed
    answers = streams.answers()
    assert [answer.redirects for answer in answers] == [2] * len(cases)
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    print("recomputed in both kills:", before)
    return answers


@pytest.mark.parametrize(
    ("model", "flags"),
    [
        ("llama-f32", ""),
        pytest.param("qwen3.5-f32", "", marks=slow),
        ("gpt-oss-f32", ""),
        pytest.param("llama-f32", "--tp-size 2", marks=slow),
        pytest.param("qwen3.5-f32", "--tp-size 2", marks=slow),
        pytest.param("gpt-oss-f32", "--tp-size 2", marks=slow),
        pytest.param("mla-f32", "--tp-size 2", marks=slow),
        pytest.param("mla-moe-f32", "--tp-size 2 --attn-dp-size 2", marks=slow),
        pytest.param("llama-f32", "--pp-size 2", marks=slow),
        pytest.param("llama-f32", "--shadow-transport tcp", marks=slow),
        pytest.param("llama-f32", "EAGLE", marks=slow),
        pytest.param("llama-f32", "NGRAM", marks=slow),
    ],
)
def test_streams_resume_from_the_store_through_two_kills(models: Path, tmp_path: Path, model: str, flags: str) -> None:
    more = speculation.command_line(models, flags) if flags in speculation.ALGORITHMS else flags.split()
    cases = [scored(length, 300, length) for length in (700, 1037)] if flags in speculation.ALGORITHMS else CASES
    with Server(models / model, tmp_path / "log", *more, groups=1, env=CHECKS) as server:
        through_two_kills(server, cases, lambda: kill(server))


@slow
def test_a_remote_replica_that_serves_alone_resumes_from_its_store(models: Path, tmp_path: Path) -> None:
    def kill_rank() -> None:
        epoch = joined.group(server)["epoch"]
        os.kill(joined.pid(server, "rank"), signal.SIGKILL)
        eventually(lambda: joined.group(server).get("epoch", epoch) > epoch, 120)
        joined.wait_ready(server)

    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *cluster.listen, groups=0)
    joined = cluster.join("alone")
    try:
        with server:
            joined.wait_ready(server)
            through_two_kills(server, CASES, kill_rank)
    finally:
        joined.stop(signal.SIGKILL)


@pytest.fixture(scope="module")
def model(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return shutil.copytree(models / "llama-f32", tmp_path_factory.mktemp("copy") / "model")


@pytest.fixture(scope="module")
def lone(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = "--next-epoch", "off", "--hang-timeout", "3", "--load-format", "presharded"
    with Server(model, tmp_path_factory.mktemp("lone") / "log", *flags, groups=1) as server:
        yield server


def cached_after(server: Server, seed: int, event) -> int:
    """How much of a finished request's prompt is still cached after ``event``."""
    wait_linked(server)
    case, stored = request(tokens(PROMPT_TOKENS, seed), 8), server.group(0)["shadow"]["shadowed_tokens"]

    def is_stored() -> bool:
        case.run(server.url)  # a sleeping rank sends nothing
        return server.group(0)["shadow"]["shadowed_tokens"] >= stored + PROMPT_TOKENS

    eventually(is_stored, 60)
    event()
    server.wait_ready()
    return case.run(server.url).cached


@pytest.mark.parametrize(
    ("process", "number"), [("rank", signal.SIGKILL), ("supervisor", signal.SIGKILL), ("rank", signal.SIGSTOP)]
)
def test_the_prefix_cache_survives_a_crash_and_a_hang(lone: Server, process: str, number: int) -> None:
    assert cached_after(lone, len(process) + number, lambda: kill(lone, process, number)) > PROMPT_TOKENS - RECOMPUTED


def test_a_restart_loads_the_presharded_weights(lone: Server) -> None:
    loads = lone.log.read_text().count("Loading from presharded checkpoint")
    kill(lone)
    log = lone.log.read_text()
    assert (log.count("Loading from presharded checkpoint"), log.count("first-time load")) == (loads + 1, 1)


def test_an_operators_restart_empties_the_store(lone: Server) -> None:
    assert cached_after(lone, 30, lambda: ctl(lone, "restart", "--all", "--force").check_returncode()) == 0


def test_other_weight_files_empty_the_store(lone: Server, model: Path, other_weights: Path) -> None:
    assert cached_after(lone, 32, lambda: (shutil.copy(other_weights / "model.safetensors", model), kill(lone))) == 0


def test_a_hung_store_costs_a_restarted_rank_only_its_kv(lone: Server) -> None:
    assert cached_after(lone, 33, lambda: (os.kill(lone.store_pid(0), signal.SIGSTOP), kill(lone))) == 0
    assert cached_after(lone, 34, lambda: kill(lone)) > PROMPT_TOKENS - RECOMPUTED


@pytest.fixture(scope="module")
def pair(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(models / "llama-f32", tmp_path_factory.mktemp("pair") / "log") as server:
        yield server


def test_a_survivor_replicates_to_itself_until_its_partner_is_back(pair: Server) -> None:
    wait_linked(pair)
    with pair.without_restarts():
        pair.kill(0)
        pair.wait(lambda status: status["groups"][1]["shadow"]["to"] == 1, "a link to its own store", 30)
    wait_linked(pair)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_flush_reaches_the_store_of_a_replica_that_is_down(pair: Server, is_flushed: bool) -> None:
    wait_linked(pair)
    case = request(tokens(PROMPT_TOKENS, 40 + is_flushed), 40)
    start_on(pair, 1, [case]).answers()  # replicated to group 0
    with pair.without_restarts():
        pair.kill(0)
        pair.wait(lambda status: status["groups"][0]["state"] != "ready", "the crash", 30)
        if is_flushed:
            flush(pair)
        # Otherwise group 1 would send that KV again.
        pair.kill(1)
    pair.wait_ready()
    (answer,) = start_on(pair, 0, [case]).answers()
    assert answer.cached == 0 if is_flushed else answer.cached > PROMPT_TOKENS - RECOMPUTED


def test_kv_of_updated_weights_survives_the_crash_of_both_replicas(pair: Server, other_weights: Path) -> None:
    """A restarted rank applies the update again, and SGLang flushes its cache for that."""
    pair.wait_ready()
    update(pair, other_weights)
    expected = run_all(pair, CASES)
    flush(pair)
    wait_linked(pair)
    streams = start_on(pair, 0, CASES)
    # The requests are to wait for the group whose store has their KV.
    httpx.post(f"{pair.url}/kevlar/groups/0/drain?grace=600", timeout=60).raise_for_status()
    pair.kill_all_at_once()
    answers = streams.answers()
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    assert all(0 < answer.recomputed <= RECOMPUTED for answer in answers)
