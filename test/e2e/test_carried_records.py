"""A pod resumes a stream from the record that another pod wrote, wherever the stream was cut.

The test plays the router, so one failure-free stream gives many cuts. test_lost_pod.py has the real router and kills.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.carried_streams import CarriedStream
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod, running_siblings
from sglang_kevlar.config import keys
from sglang_kevlar.core.carried_record import COUNTS_LINE_START, OFFER_FIELD, VERSION

pytestmark = pytest.mark.slow

TOKENS = 24
PROMPT = "Once upon a time"
MESSAGES = [{"role": "user", "content": PROMPT}]
PARAMETERS = {"type": "object", "properties": {"a": {"type": "boolean"}}, "required": ["a"]}
TOOL = {"name": "f", "parameters": {**PARAMETERS, "additionalProperties": False}, "strict": True}
GREEDY = {"max_new_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
OPENAI = {"model": MODEL_NAME, "max_tokens": TOKENS, "temperature": 0}
CHAT = {**OPENAI, "messages": MESSAGES, "stream_options": {"include_usage": True}}
RESPONSES = {"model": MODEL_NAME, "input": PROMPT, "max_output_tokens": TOKENS, "temperature": 0}
OLLAMA = {"model": MODEL_NAME, "options": {"num_predict": TOKENS, "temperature": 0}}
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "generate": ("/generate", {"text": PROMPT, "sampling_params": GREEDY}),
    "generate, logprobs": ("/generate", {"text": PROMPT, "sampling_params": GREEDY, "return_logprob": True}),
    "generate, batch of unequal lengths": (
        "/generate",
        {"text": [PROMPT, "The", "A cat"], "sampling_params": [GREEDY, {**GREEDY, "max_new_tokens": 3}, GREEDY]},
    ),
    "generate, n": ("/generate", {"text": PROMPT, "sampling_params": {**GREEDY, "n": 2}}),
    "completions": ("/v1/completions", {**OPENAI, "prompt": PROMPT, "frequency_penalty": 0.5}),
    "completions, batch": ("/v1/completions", {**OPENAI, "prompt": [PROMPT, "The"], "logprobs": 2}),
    "chat": ("/v1/chat/completions", {**CHAT, "separate_reasoning": False}),
    "chat, seed, n": ("/v1/chat/completions", {**CHAT, "n": 3, "temperature": 1, "seed": 3}),
    "chat, tool call": (
        "/v1/chat/completions",
        {**CHAT, "max_tokens": 60, "tools": [{"type": "function", "function": TOOL}], "tool_choice": "required"},
    ),
    "messages": ("/v1/messages", {**OPENAI, "messages": MESSAGES}),
    "responses": ("/v1/responses", RESPONSES),
    "ollama chat": ("/api/chat", {**OLLAMA, "messages": MESSAGES}),
    "ollama generate": ("/api/generate", {**OLLAMA, "prompt": PROMPT}),
}


@pytest.fixture(scope="module")
def pods(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[KevlarPod]]:
    """With metrics, each event of /generate has times of the pod that wrote it."""
    flags = ["--enable-metrics", "--reasoning-parser", "qwen3", "--tool-call-parser", "qwen"]
    flags += ["--constrained-json-disable-any-whitespace"]
    folder, environment = tmp_path_factory.mktemp("pods"), {keys.ENVIRONMENT: keys.generate()}
    with running_siblings(2, models / "llama-f32", folder, *flags, env=environment) as running:
        yield running


def test_pod_with_siblings_and_a_cluster_key_offers_records(pods: list[KevlarPod]) -> None:
    assert httpx.get(f"{pods[0].url}/server_info", timeout=60).json()[OFFER_FIELD] == VERSION


@pytest.mark.parametrize("name", REQUESTS)
def test_stream_resumes_on_another_pod_wherever_it_is_cut(pods: list[KevlarPod], name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pods[0].url)
    cuts = whole.cuts()
    assert len(cuts) > 4 and any(whole.said().values())
    for cut in [*cuts[:3], cuts[len(cuts) // 2], *cuts[-3:]]:
        assert cut.continued(pods[1].url).said() == whole.said()


@pytest.mark.parametrize("name", REQUESTS)
def test_resumed_stream_resumes_again_although_its_record_is_ahead(pods: list[KevlarPod], name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pods[0].url)
    first = len(whole.cuts()) // 3
    resumed = whole.cuts()[first].continued(pods[1].url)
    assert COUNTS_LINE_START in resumed.data
    cuts = resumed.cuts()
    second = (first + len(cuts)) // 2
    again = cuts[second].continued(pods[0].url, record=cuts[second + 1].record)
    assert again.said() == whole.said()
