"""A relayed stream that is cut reasons for as long as its thinking budget allows, and then gives its answer."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.cut_streams import LiveWorker, cut_and_resume, resume_settings, started_worker
from sglang_kevlar.router.relay.resume import probe, sse
from sglang_kevlar.router.relay.resume.stream import ResumeSettings

pytestmark = pytest.mark.gate

#: The tiny Llama never ends its reasoning by itself.
BUDGET, DEFAULT_BUDGET, LENGTH = 12, 14, 32
END_OF_REASONING = 4
OWN_BUDGET = {"custom_params": {"thinking_budget": BUDGET}}
MESSAGES = [{"role": "user", "content": "def parse(self):"}]


@pytest.fixture(scope="module")
def worker(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveWorker]:
    env = {"SGLANG_MAX_THINK_TOKENS": str(DEFAULT_BUDGET), "SGLANG_EXPOSE_OWN_ENV_VARS": "1"}
    with started_worker(models, tmp_path_factory.mktemp("worker") / "log", "--enable-strict-thinking", env=env) as one:
        yield one


@pytest.fixture(scope="module")
def settings(worker: LiveWorker) -> ResumeSettings:
    probed = resume_settings()
    asyncio.run(probe.probe(worker, probed))
    return probed


def events_of(received: bytes) -> list[dict[str, Any]]:
    return [event for event in sse.decode(received) if event is not None]


@pytest.mark.parametrize(
    ("fields", "params", "budget"),
    [({"max_thinking_tokens": BUDGET}, {}, BUDGET), ({}, OWN_BUDGET, BUDGET), ({}, {}, DEFAULT_BUDGET)],
    ids=["max_thinking_tokens", "custom_params", "the worker's default"],
)
def test_sampled_reasoning_ends_once_and_at_its_budget(worker: LiveWorker, fields, params, budget: int) -> None:
    # The bias keeps the model from sampling the marker, but not the worker from forcing it.
    params = {"max_new_tokens": LENGTH, "ignore_eos": True, "logit_bias": {END_OF_REASONING: -100}, **params}
    request = {"text": "def", "stream": True, "require_reasoning": True, "sampling_params": params, **fields}
    last = events_of(b"".join(worker.record("/generate", request)))[-1]
    for count in (budget // 2, budget, budget + 1, budget + 3):
        # A busy worker joins tokens into one event, so the cut is made by hand.
        tokens = last["output_ids"][:count]
        text = asyncio.run(worker.ask("/v1/detokenize", {"tokens": tokens}))["text"].rstrip("\N{REPLACEMENT CHARACTER}")
        meta = {"completion_tokens": count, "reasoning_tokens": min(count, budget + 1), "finish_reason": None}
        cut = {"text": text, "output_ids": tokens, "meta_info": last["meta_info"] | meta}
        resumed = events_of(cut_and_resume(worker, "/generate", request, [sse.encode(cut)]).received)[-1]
        assert [at for at, token in enumerate(resumed["output_ids"]) if token == END_OF_REASONING] == [budget], count
        assert resumed["meta_info"]["reasoning_tokens"] == budget + 1


def chat_event(**delta: str) -> bytes:
    return sse.encode({"id": "c", "choices": [{"index": 0, "delta": delta, "finish_reason": None}]})


@pytest.mark.parametrize(("fields", "budget"), [(OWN_BUDGET, BUDGET), ({}, DEFAULT_BUDGET)], ids=["own", "default"])
def test_a_chat_ends_its_reasoning_at_its_budget(worker: LiveWorker, settings: ResumeSettings, fields, budget) -> None:
    request = {"model": "model", "messages": MESSAGES, "stream": True, "temperature": 0, "max_tokens": LENGTH, **fields}
    request["stream_options"] = {"include_usage": True}
    delivered = [chat_event(role="assistant"), *[chat_event(reasoning_content=" if")] * 8]
    events = events_of(cut_and_resume(worker, "/v1/chat/completions", request, delivered, settings).received)
    assert events[-1]["usage"]["reasoning_tokens"] == budget + 1


def test_a_chat_that_is_cut_in_its_content_can_end(worker: LiveWorker, settings: ResumeSettings) -> None:
    """A worker with strict thinking bans EOS for as long as it waits for the end of the reasoning."""
    request = {"model": "model", "messages": MESSAGES, "stream": True, "temperature": 0, "logit_bias": {"2": 100}}
    delivered = [chat_event(role="assistant"), chat_event(reasoning_content=" if"), chat_event(content=" not")]
    events = events_of(cut_and_resume(worker, "/v1/chat/completions", request, delivered, settings).received)
    assert "".join(event["choices"][0]["delta"].get("content") or "" for event in events) == " not"


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/messages", {"messages": MESSAGES, "max_tokens": LENGTH}),
        ("/v1/responses", {"input": MESSAGES, "max_output_tokens": LENGTH}),
    ],
)
def test_other_apis_resume_with_the_rest_of_the_default_budget(
    worker: LiveWorker, settings: ResumeSettings, path: str, fields: dict[str, Any]
) -> None:
    request = {"model": "model", "stream": True, "temperature": 0, **fields}
    events = worker.record(path, request, settings)
    first_text = next(at for at, event in enumerate(events) if b'"thinking_delta"' in event or b'.delta"' in event)
    cut_and_resume(worker, path, request, events[: first_text + 1], settings)
    body = worker.requests[-1][1]
    assert body["custom_params"]["thinking_budget"] < DEFAULT_BUDGET, json.dumps(body)
