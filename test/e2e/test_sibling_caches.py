"""Replication between real siblings costs neither of them its own prefix cache."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored_prompt
from kevlar_testing.e2e.pods import KevlarPod, running_siblings, wait_for_kv_holder, wait_for_siblings
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import CHECKS, flush, request, tokens
from sglang_kevlar.config import keys
from sglang_kevlar.kv.replication.protocol import PUBLISH_INTERVAL_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

POOL_TOKENS, HISTORY_TOKENS = 4096, 1010
#: a hybrid model resumes from a checkpoint shortly before the end of a prompt
MIN_CACHED_TOKENS = 960


@pytest.fixture(scope="module", params=["qwen3.5", "gpt-oss"])
def fleet(request: pytest.FixtureRequest, models: Path, tmp_path_factory) -> Iterator[list[KevlarPod]]:
    model, folder = models / f"{request.param}-f32", tmp_path_factory.mktemp("pods")
    env = CHECKS | {keys.ENVIRONMENT: keys.generate()}
    with running_siblings(2, model, folder, "--max-total-tokens", str(POOL_TOKENS), env=env) as running:
        yield running


@pytest.fixture
def pods(fleet: list[KevlarPod]) -> list[KevlarPod]:
    wait_for_siblings(fleet)
    for pod in fleet:
        flush(pod.server)
    time.sleep(2 * PUBLISH_INTERVAL_S)
    for pod in fleet:
        wait_for_kv_holder(pod.server)
    return fleet


def store_of(status: dict) -> dict:
    return status["groups"][0]["shadow"]["store"]


def test_a_siblings_kv_leaves_the_pool_before_the_pods_own_prefix(pods: list[KevlarPod]) -> None:
    sibling, server = (pod.server for pod in pods)
    history = tokens(HISTORY_TOKENS, 1)
    request(history, 1).run(server.url)
    before = store_of(server.status())["promoted_ahead_tokens"]
    stream = Streams(sibling, [request(tokens(HISTORY_TOKENS, 2), 200)])
    server.wait(lambda status: store_of(status)["promoted_ahead_tokens"] >= before + 900, "promotion ahead", 120)
    stream.answers()

    request(tokens(POOL_TOKENS - HISTORY_TOKENS - 400, 3), 1).run(server.url)
    next_turn = request(history + tokens(20, 4), 1).run(server.url)

    time.sleep(2 * PUBLISH_INTERVAL_S)
    store = store_of(server.status())
    assert next_turn.cached >= MIN_CACHED_TOKENS
    assert store["promoted_tokens"] - store["promoted_ahead_tokens"] < 200, "the prefix came from the store"


def test_a_restarted_pod_finds_its_own_checkpoints(pods: list[KevlarPod]) -> None:
    server, history = pods[0].server, tokens(HISTORY_TOKENS, 5)
    request(history, 100).run(server.url)
    pods[0].kill_rank()
    server.wait_ready()

    next_turn = history + tokens(30, 6)
    found = scored_prompt(next_turn, 5).run(server.url)
    computed = scored_prompt(next_turn, 5, cache_salt="baseline").run(server.url)
    assert found.cached >= MIN_CACHED_TOKENS
    server.wait(lambda status: store_of(status)["inherited_tokens"] > 0, "the new rank's counters", 30)
    assert computed.cached == 0 and largest_difference([computed], [found]) <= LOGPROB_TOLERANCE
