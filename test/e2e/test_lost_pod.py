"""Four sibling pods stand behind the router without SGLang. The loss of one costs no response, and no prefill."""

from __future__ import annotations

import contextlib
import random
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.conformance.features import REQUIRED_CALL, Feature
from kevlar_testing.conformance.verdict import Verdict, judge
from kevlar_testing.e2e.pod_fleet import PodFleet, running_fleet
from kevlar_testing.e2e.pods import MODEL_NAME
from kevlar_testing.e2e.token_requests import flush
from kevlar_testing.e2e.worker_pool import PARSERS, TIMEOUT_S
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

CONTEXT_TOKENS = 4096
#: what a request may recompute because of the fault
MAX_RECOMPUTED = 64
#: of each response, and how many events each stream has at the fault
OUTPUT_TOKENS, EVENTS = 120, 8
#: The victim decodes so slowly that its requests outlast a handover, however fast the machine is.
VICTIM_STEP_S = 0.15
CHAT, VICTIM = "/v1/chat/completions", 0
_GREEDY = {"model": MODEL_NAME, "temperature": 0}


def context(fleet: PodFleet, number: int) -> str:
    """A text whose length tells its request from the others (`PodFleet.prefilled`), and that shares no prefix."""
    chance = random.Random(number)
    words = [chance.randrange(1000, 2000) for _ in range(CONTEXT_TOKENS + 50 * number)]
    body = {"model": MODEL_NAME, "tokens": words}
    return httpx.post(f"{fleet.router.url}/v1/detokenize", json=body, timeout=TIMEOUT_S).json()["text"]


def requests(fleet: PodFleet) -> list[Feature]:
    """The first is not streamed. Without a record, the router would resume only the first stream exactly."""

    def messages(number: int) -> list[dict[str, str]]:
        return [{"role": "user", "content": context(fleet, number)}]

    common = _GREEDY | {"stream": True}
    openai = common | {"max_tokens": OUTPUT_TOKENS, "ignore_eos": True, "stream_options": {"include_usage": True}}
    sampling = {"temperature": 0, "max_new_tokens": OUTPUT_TOKENS, "ignore_eos": True}
    one_call = REQUIRED_CALL | {"chat_template_kwargs": {"enable_thinking": False}}
    return [
        Feature("whole", "/generate", {"text": context(fleet, 6), "sampling_params": sampling}),
        Feature("text", "/generate", {"text": context(fleet, 0), "sampling_params": sampling, "stream": True}),
        Feature("penalty", "/v1/completions", openai | {"prompt": context(fleet, 1), "repetition_penalty": 1.3}),
        Feature("reasoning", CHAT, openai | {"messages": messages(2)}),
        Feature("text", "/v1/messages", common | {"messages": messages(3), "max_tokens": OUTPUT_TOKENS}),
        Feature("text", "/v1/responses", common | {"input": context(fleet, 4), "max_output_tokens": OUTPUT_TOKENS}),
        Feature("tool call", CHAT, openai | one_call | {"messages": messages(5)}),
    ]


def turn(*contents: str) -> Feature:
    roles = ("user", "assistant", "user")
    messages = [{"role": role, "content": content} for role, content in zip(roles, contents, strict=False)]
    return Feature("turn", CHAT, _GREEDY | {"messages": messages, "max_tokens": 8, "ignore_eos": True})


def ask_all(fleet: PodFleet, features: Sequence[Feature]) -> list[Answer]:
    with ThreadPoolExecutor(len(features)) as threads:
        return list(threads.map(lambda one: ask(fleet.router.url, one.endpoint, one.body, TIMEOUT_S), features))


@contextlib.contextmanager
def only_the_victim_serving(fleet: PodFleet) -> Iterator[None]:
    def tell_others(action: str) -> None:
        for other in {*range(len(fleet.pods))} - {VICTIM}:
            httpx.post(f"{fleet.router.url}/kevlar/groups/{other}/{action}", timeout=TIMEOUT_S).raise_for_status()

    tell_others("drain")
    yield
    tell_others("undrain")


def start_on_victim(fleet: PodFleet, features: Sequence[Feature], threads: ThreadPoolExecutor) -> list[Answer]:
    """Returns when all are decoding, and the victim's holder has their KV."""
    victim, answers = fleet.pods[VICTIM], [Answer() for _ in features]
    victim.faults.plant(decode_s=VICTIM_STEP_S)
    before = fleet.prefilled()
    for one, answer in zip(features, answers, strict=True):
        threads.submit(ask, fleet.router.url, one.endpoint, one.body, TIMEOUT_S, into=answer)
        eventually(lambda: fleet.prefilled() - before, TIMEOUT_S)  # the first shows no progress, so it must lead
    eventually(lambda: all(answer.events >= EVENTS or answer.ended for answer in answers[1:]), TIMEOUT_S)
    usual_lag = MAX_RECOMPUTED * len(features)  # the latest blocks always count as lag
    eventually(lambda: victim.server.group(0)["shadow"]["lag_tokens"] <= usual_lag, TIMEOUT_S)
    return answers


def total(failovers: Sequence[dict[str, Any]], field: str) -> int:
    return sum(failover[field] for failover in failovers)


@pytest.mark.parametrize(
    "sig",
    [signal.SIGKILL, *(pytest.param(sig, marks=pytest.mark.slow) for sig in (signal.SIGSTOP, signal.SIGTERM))],
    ids=lambda sig: sig.name,
)
def test_requests_and_next_turns_find_their_kv_and_do_not_change(
    models: Path, tmp_path_factory: pytest.TempPathFactory, sig: signal.Signals
) -> None:
    with (
        running_fleet(models / "llama-f32", tmp_path_factory.mktemp("fleet"), *PARSERS) as fleet,
        ThreadPoolExecutor(8) as threads,
    ):
        features, questions = requests(fleet), [context(fleet, number) for number in (8, 9)]
        with only_the_victim_serving(fleet):
            first_turns = ask_all(fleet, [turn(question) for question in questions])
            answers = start_on_victim(fleet, features, threads)
        before = fleet.prefilled()
        fleet.signal(VICTIM, sig)
        eventually(lambda: all(answer.ended for answer in answers), 10 * TIMEOUT_S)
        recomputed = {length: n for length, n in (fleet.prefilled() - before).items() if length >= CONTEXT_TOKENS}
        failovers = fleet.router.status()["failovers"]

        next_turns = [
            turn(question, first.choices[0].text, "Go on.")
            for question, first in zip(questions, first_turns, strict=True)
        ]
        before = fleet.prefilled()
        next_answers = ask_all(fleet, next_turns)
        of_next_turns = fleet.prefilled() - before

        for pod in fleet.survivors():
            flush(pod.server)
        baselines = ask_all(fleet, features + next_turns)
        unprotected = fleet.router.status()["unprotected"]["requests"]

    for one, baseline, answer in zip(features + next_turns, baselines, answers + next_answers, strict=True):
        assert (judge(baseline, answer, exact=True).verdict, answer.approximate) == (Verdict.EXACT, ""), one.id
    print(f"recomputed, by prompt length: {recomputed}; prefilled for the next turns: {dict(of_next_turns)}")
    assert unprotected == 0
    may_stay = 1 if sig == signal.SIGTERM else 0  # a response that is not streamed would start again
    assert total(failovers, "redirected") == len(recomputed) >= len(features) - may_stay
    assert max(recomputed.values()) <= MAX_RECOMPUTED
    assert total(failovers, "recomputed_tokens") == sum(recomputed.values()), "the router reports another count"
    for first, second in zip(first_turns, next_answers, strict=True):
        new_tokens = second.usage[0] - sum(first.usage)
        assert 0 < of_next_turns[second.usage[0]] <= new_tokens + MAX_RECOMPUTED
