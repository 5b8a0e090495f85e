"""Three real servers with --siblings behind routers of other projects. Restarts last until the test lets them end.

`benchmark/extra/fleet.py` measures the stalls.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing.conformance.client import ask
from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS
from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored_prompt
from kevlar_testing.e2e.pods import (
    MODEL_NAME,
    ROUTERS,
    KevlarPod,
    other_router,
    plain_haproxy,
    running_siblings,
    wait_for_kv_holder,
    wait_for_siblings,
)
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, flush, request, tokens
from kevlar_testing.net import balancer
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TIMEOUT_S = 300.0
CONTEXT_TOKENS = 4096
#: A longer context crashes any rank, once that fault is planted.
POISON_TOKENS = 300
#: Pods remember the poison requests of earlier tests.
POISON_SEEDS = itertools.count(100)


@pytest.fixture(scope="class")
def fleet(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[KevlarPod]]:
    folder, env = tmp_path_factory.mktemp("pods"), {keys.ENVIRONMENT: keys.generate()}
    with running_siblings(3, models / "llama-f32", folder, env=env) as running:
        yield running


@pytest.fixture
def pods(fleet: list[KevlarPod]) -> list[KevlarPod]:
    for pod in fleet:
        pod.faults.plant()
    wait_for_siblings(fleet)
    return fleet


@pytest.fixture(params=["smg", "haproxy"])
def router(request: pytest.FixtureRequest, pods: list[KevlarPod], tmp_path: Path) -> Iterator[str]:
    urls = [pod.url for pod in pods]
    if request.param == "smg":
        missing = None if ROUTERS.exists() else f"no {ROUTERS} (scripts/setup --full makes it)"
        running = other_router("smg", urls, tmp_path / "smg", "--policy", "round_robin")
    else:
        missing, running = balancer.unavailable(), plain_haproxy(urls)
    if missing:
        pytest.skip(missing)
    with running as url:
        yield url


def through(url: str, cases: list[Case]) -> Streams:
    return Streams(lambda case, events: case.run(url, TIMEOUT_S, events=events), cases)


@pytest.mark.parametrize("fault", [KevlarPod.kill_rank, KevlarPod.crash_rank], ids=["kill", "crash"])
def test_no_request_fails_or_changes_while_a_pod_cannot_reload(pods: list[KevlarPod], router: str, fault) -> None:
    long = [scored_prompt(tokens(CONTEXT_TOKENS, seed), 200, model=MODEL_NAME) for seed in range(6)]
    new = [request(tokens(50, seed), 8, model=MODEL_NAME, stream=seed % 2 == 0) for seed in range(10, 16)]
    expected, expected_new = through(router, long).answers(), through(router, new).answers()
    for pod in pods:
        flush(pod.server)
        wait_for_kv_holder(pod.server)

    streams = through(router, long)
    streams.wait(20)
    victim = max(pods, key=lambda pod: pod.server.group(0)["running"])
    with victim.faults.slow_restarts():
        fault(victim)
        victim.server.wait(lambda status: status["groups"][0]["state"] != "ready", "the failure")
        answers_new = [case.run(router, TIMEOUT_S) for case in new]
        answers = streams.answers()
        eventually(lambda: victim.faults.restarts_waiting, TIMEOUT_S)

    assert [one.difference(other) for one, other in zip(expected_new, answers_new, strict=True)] == [None] * len(new)
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    recomputed = [answer.recomputed for answer in answers if answer.redirects]
    assert recomputed and max(recomputed) <= RECOMPUTED


@pytest.mark.skipif(not ROUTERS.exists(), reason=f"no {ROUTERS} (scripts/setup --full makes it)")
def test_a_restarted_pod_serves_next_turns_from_its_own_store(pods: list[KevlarPod], tmp_path: Path) -> None:
    for pod in pods:
        flush(pod.server)
    for pod in pods:
        wait_for_kv_holder(pod.server)
    # A scheduler's count is by the length of the prompt, so each turn has another.
    prompts = [tokens(2000 + 200 * seed, 200 + seed) for seed in range(7)]
    question = tokens(10, 0)

    def generate(url: str, prompt: list[int]) -> list[int]:
        return request(prompt, 100, model=MODEL_NAME).run(url, TIMEOUT_S).token_ids[0]

    with other_router("smg", [pod.url for pod in pods], tmp_path / "smg", "--policy", "cache_aware") as url:
        chats = [(prompt, prompt + generate(url, prompt)) for prompt in prompts[1:]]
        victim = max(pods, key=lambda pod: sum(len(prompt) in pod.faults.prefilled() for prompt, _ in chats))
        contexts = [context for prompt, context in chats if len(prompt) in victim.faults.prefilled()]
        stream = Streams(victim.server, [request(prompts[0], 400)])
        stream.wait(100)
        with victim.faults.slow_restarts():
            victim.kill_rank()
            (answer,) = stream.answers()
        wait_for_siblings(pods)
        for context in contexts:
            generate(url, context + question)
    contexts.append(prompts[0] + answer.token_ids[0][:100])  # what the pod had computed of the stream, at least
    generate(victim.url, contexts[-1] + question)

    recomputed = [victim.faults.prefilled()[len(context + question)] - len(question) for context in contexts]
    assert answer.redirects and len(recomputed) >= 3
    assert all(0 <= count <= 64 for count in recomputed), recomputed


class TestPoison:
    """On pods of their own. Pods that fail on a length which they used to serve are broken, and answer 503."""

    @pytest.mark.parametrize("n", [1, 3])
    @pytest.mark.parametrize("prompt_tokens", [POISON_TOKENS + 1, POISON_TOKENS - 10], ids=["prefill", "decode"])
    def test_a_request_that_kills_every_rank_takes_down_two_pods_at_most(
        self, pods: list[KevlarPod], router: str, prompt_tokens: int, n: int
    ) -> None:
        for pod in pods:  # a lender that has never run so large a prefill would suspect its load
            batch = [tokens(100, next(POISON_SEEDS)) for _ in range(16)]
            warm_up = {"input_ids": batch, "sampling_params": {"max_new_tokens": 1}}
            assert ask(pod.url, "/generate", warm_up, TIMEOUT_S).status == 200
        prompt = tokens(prompt_tokens, next(POISON_SEEDS))
        body = {"model": MODEL_NAME, "input_ids": prompt, "sampling_params": {"n": n, "ignore_eos": True}}
        before = [pod.faults.crashes for pod in pods]

        def crashed() -> list[KevlarPod]:
            return [pod for pod, crashes in zip(pods, before, strict=True) if pod.faults.crashes > crashes]

        with ThreadPoolExecutor(1) as thread:
            with contextlib.ExitStack() as restarts:
                for pod in pods:
                    pod.faults.plant(ILLEGAL_ACCESS, context=POISON_TOKENS)
                    restarts.enter_context(pod.faults.slow_restarts())
                asked = thread.submit(ask, router, "/generate", body, TIMEOUT_S)
                eventually(lambda: len(crashed()) >= 2 and all(pod.faults.restarts_waiting for pod in crashed()), 120)
                (spared,) = (pod for pod in pods if pod not in crashed())
                spared.wait_ready()
            answer = asked.result()

        assert answer.status == 400, answer
        assert len(crashed()) == 2
