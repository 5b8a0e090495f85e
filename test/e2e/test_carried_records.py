"""A pod resumes a stream from the record that another pod wrote, wherever the stream was cut.

The test plays the router, so one failure-free stream gives many cuts. test_lost_pod.py has the real router and kills.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.carried_streams import CarriedStream
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod, running_siblings
from sglang_kevlar.config import keys
from sglang_kevlar.pod_protocol.carried_record import COUNTS_LINE_START, OFFER_FIELD, VERSION
from sglang_kevlar.streams.carried.lines import Lines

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
    "generate, adapter": ("/generate", {"text": PROMPT, "sampling_params": GREEDY, "lora_path": "at-start"}),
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
    flags += ["--constrained-json-disable-any-whitespace", "--enable-response-store"]
    flags += ["--lora-paths", f"at-start={models / 'lora'}", "--max-lora-rank", "16"]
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


def cut_on(pod: KevlarPod, path: str, body: dict[str, Any]) -> tuple[CarriedStream, CarriedStream]:
    """A whole stream, and its first half."""
    whole = CarriedStream(path, body).continued(pod.url)
    return whole, whole.cuts()[len(whole.cuts()) // 2]


def post(pod: KevlarPod, path: str, **body: Any) -> dict[str, Any]:
    return httpx.post(pod.url + path, json=body, timeout=120).raise_for_status().json()


def test_forged_cut_and_foreign_records_are_refused_and_crash_nothing(pods: list[KevlarPod]) -> None:
    whole, cut = cut_on(pods[0], *REQUESTS["chat"])
    _, foreign = cut_on(pods[0], *REQUESTS["completions"])
    record, url = cut.record, pods[1].url
    other_token = re.sub(rb",\[\d+\],0\]", b",[7],0]", record, count=1)
    other_cluster = Lines(keys.generate().encode()).write(["a"], 0.0)
    for forged in (
        other_token,
        other_cluster,
        record[:-1],
        record[: len(record) // 2],
        record[1:],
        os.urandom(1 << 20),
    ):
        assert forged != record and "cannot resume" in cut.refusal(url, record=forged)
    assert "ends before" in cut.refusal(url, record=whole.cuts()[2].record)
    assert "another request" in cut.refusal(url, record=foreign.record)
    assert "another request" in cut.refusal(url, body={**cut.body, "priority": 9})
    assert "another request" in replace(cut, path="/v1/messages").refusal(url)
    assert cut.continued(url).said() == whole.said()
    idle = pods[1].server.wait(lambda status: status["held"] == status["groups"][0]["running"] == 0, "idle replica", 60)
    assert idle["failovers"] == []


def test_resumed_response_is_stored_and_a_later_turn_resumes_only_where_it_is(pods: list[KevlarPod]) -> None:
    def id_of(stream: CarriedStream) -> str:
        (found,) = set(re.findall(rb"resp_\w+", stream.events))
        return found.decode()

    whole, cut = cut_on(pods[0], *REQUESTS["responses"])
    resumed = cut.continued(pods[1].url)
    stored = httpx.get(f"{pods[1].url}/v1/responses/{id_of(resumed)}", timeout=60).raise_for_status().json()
    assert stored["usage"]["output_tokens"] == TOKENS
    later, cut = cut_on(pods[0], "/v1/responses", {**RESPONSES, "previous_response_id": id_of(whole)})
    assert cut.continued(pods[1].url).said() == later.said()

    only_on_first = post(pods[0], "/v1/responses", **RESPONSES)["id"]
    _, cut = cut_on(pods[0], "/v1/responses", {**RESPONSES, "previous_response_id": only_on_first})
    assert cut.post(pods[1].url).is_client_error


def test_stream_resumes_only_with_equal_files_of_its_adapter(
    pods: list[KevlarPod], models: Path, tmp_path: Path
) -> None:
    retrained = shutil.copytree(models / "lora", tmp_path / "retrained") / "adapter_model.safetensors"
    save_file({name: -tensor for name, tensor in load_file(retrained).items()}, retrained)
    for pod, folder in zip(pods, (models / "lora", retrained.parent), strict=True):
        post(pod, "/load_lora_adapter", lora_name="equal", lora_path=str(models / "lora"))
        post(pod, "/load_lora_adapter", lora_name="reused name", lora_path=str(folder))
    path, body = REQUESTS["generate"]
    whole, cut = cut_on(pods[0], path, {**body, "lora_path": "equal"})
    assert cut.continued(pods[1].url).said() == whole.said()
    _, cut = cut_on(pods[0], path, {**body, "lora_path": "reused name"})
    assert "other weights" in cut.refusal(pods[1].url)
