"""Relayed streams of the Messages, Responses and Ollama APIs, cut after any event and resumed on a real worker."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e import cut_streams
from kevlar_testing.e2e.cut_streams import LiveWorker, cut_and_resume, resume_settings, split_events
from kevlar_testing.e2e.sdk_readers import read_with_sdk
from kevlar_testing.fakes.typed_events import normalized, parse
from sglang_kevlar.router.relay.resume import probe, worker_text
from sglang_kevlar.router.relay.resume.stream import ResumeSettings

pytestmark = pytest.mark.gate

worker = cut_streams.worker

TOKENS = 12
CHAT = [{"role": "user", "content": "Write a function that sorts a list."}]
TEXT_BLOCK = [{"type": "text", "text": "Be brief."}]
SCHEMA = {
    "type": "object",
    "properties": {"color": {"enum": ["red and green", "blue"]}},
    "required": ["color"],
    "additionalProperties": False,
}
MESSAGES = {"model": "model", "stream": True, "messages": CHAT, "max_tokens": TOKENS, "temperature": 0}
RESPONSES = {"model": "model", "stream": True, "input": CHAT, "max_output_tokens": TOKENS, "temperature": 0}
OLLAMA = {"model": "model", "options": {"temperature": 0, "num_predict": TOKENS}}
MESSAGES_TEXT = MESSAGES | {"thinking": {"type": "disabled"}}
RESPONSES_TEXT = RESPONSES | {"reasoning": {"effort": "none"}}
MESSAGES_TOOL = {
    "tools": [{"name": "paint", "input_schema": SCHEMA, "strict": True}],
    "tool_choice": {"type": "tool", "name": "paint"},
}
RESPONSES_TOOL = {
    "tools": [{"type": "function", "name": "paint", "parameters": SCHEMA, "strict": True}],
    "tool_choice": "required",
}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "messages-thinking": ("/v1/messages", MESSAGES),
    "messages-text": ("/v1/messages", MESSAGES_TEXT),
    "messages-tool": ("/v1/messages", MESSAGES_TEXT | MESSAGES_TOOL | {"max_tokens": 48}),
    "responses-reasoning": ("/v1/responses", RESPONSES | {"include": ["reasoning.encrypted_content"]}),
    "responses-summary": ("/v1/responses", RESPONSES | {"reasoning": {"summary": "auto"}}),
    "responses-text": ("/v1/responses", RESPONSES_TEXT),
    "responses-tool": ("/v1/responses", RESPONSES_TEXT | RESPONSES_TOOL | {"max_output_tokens": 48}),
}
HISTORY = [
    {"role": "user", "content": [{"type": "text", "text": "Paint it."}]},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "paint", "input": {"color": "blue"}}]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": "Done."}, *TEXT_BLOCK]},
]
AGENT = {"system": TEXT_BLOCK, "messages": HISTORY, "tools": [{"name": "paint", "input_schema": SCHEMA}]}
PARTS = [{"role": "user", "content": [{"type": "input_text", "text": "Sort a list."}]}]
#: These continue from their text.
TEXT_CASES = {name: CASES[name] for name in ("messages-thinking", "messages-text", "responses-summary")} | {
    "messages-agent": ("/v1/messages", MESSAGES_TEXT | AGENT),
    "responses-reasoning": ("/v1/responses", RESPONSES | {"input": "Sort a list."}),
    "responses-instructions": ("/v1/responses", RESPONSES_TEXT | {"input": PARTS, "instructions": "Be brief."}),
}
OLLAMA_CASES = {"/api/chat": OLLAMA | {"messages": CHAT}, "/api/generate": OLLAMA | {"prompt": "def f(", "system": "A"}}


def slow_except(cases: Iterable[str], *default: str) -> list[Any]:
    return [pytest.param(case, marks=() if case in default else pytest.mark.slow) for case in cases]


def check_replay(worker: LiveWorker, case: str, step: int, later_cuts: tuple[int, ...] = ()) -> None:
    path, request = CASES[case]
    events = worker.record(path, request)
    assert "tool" not in case or b'"paint"' in b"".join(events[1:-1])
    for cut in range(1, len(events), step):
        client = cut_and_resume(worker, path, request, events[:cut], resume_settings(exact_only=True), later_cuts)
        assert client.received.startswith(b"".join(events[:cut]))
        assert normalized(client.received) == normalized(b"".join(events)), cut
        assert read_with_sdk(path, client.received).id in events[0].decode()


@pytest.mark.parametrize("case", slow_except(CASES, "messages-thinking", "responses-tool"))
def test_a_replay_gives_the_failure_free_events_through_three_crashes(worker: LiveWorker, case: str) -> None:
    check_replay(worker, case, step=5, later_cuts=(2, 9))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_replay_gives_the_failure_free_events_wherever_it_is_cut(worker: LiveWorker, case: str) -> None:
    check_replay(worker, case, step=1)


@pytest.mark.parametrize("path", OLLAMA_CASES)
@pytest.mark.parametrize("exact_only", [False, True])
def test_a_resumed_ollama_stream_has_the_text_of_the_non_streaming_response(
    worker: LiveWorker, path: str, exact_only: bool
) -> None:
    """SGLang's own stream lacks the text of its last step, so the non-streaming response is the baseline."""
    request = OLLAMA_CASES[path]
    one_token = {"options": request["options"] | {"num_predict": 1}}
    whole, start = (
        httpx.post(worker.url + path, json=request | {"stream": False} | fields, timeout=60).json()
        for fields in ({}, one_token)
    )
    events = worker.record(path, request)
    # The first event of the recording may have several tokens.
    first = {name: start[name] for name in parse(events[0])[0]} | {"done": False}
    first |= {"done_reason": None} if "done_reason" in first else {}
    settings, later_cuts = resume_settings(exact_only=exact_only), (2,) if exact_only else ()
    client = cut_and_resume(worker, path, request, [json.dumps(first).encode() + b"\n"], settings, later_cuts)
    text, last = normalized(client.received)
    assert text.get("response") == whole.get("response")
    assert text.get("message", {}).get("content") == whole.get("message", {}).get("content")
    assert ("kevlar" in last) == bool(client.approximate) == (not exact_only and bool(worker.facts.fields))
    assert last | {"kevlar": None} == normalized(events[-1])[0] | {"kevlar": None}


@pytest.mark.parametrize("case", ["messages-text", "responses-text"])
def test_a_sampled_stream_without_output_resumes_exactly(worker: LiveWorker, case: str) -> None:
    path, request = CASES[case]
    request = request | {"temperature": 1.0}
    start_events = worker.record(path, request)[: 1 if path == "/v1/messages" else 2]
    client = cut_and_resume(worker, path, request, start_events, resume_settings(exact_only=True))
    assert normalized(client.received)[len(start_events)]["type"].endswith(("block_start", "item.added"))
    assert read_with_sdk(path, client.received).id in start_events[0].decode()


@pytest.fixture(scope="module")
def probed(worker: LiveWorker) -> ResumeSettings:
    settings = resume_settings()
    asyncio.run(probe.probe(worker, settings))
    return settings


def through_first_token(worker: LiveWorker, path: str, request: dict[str, Any]) -> list[bytes]:
    """The first events of a response. In a longer response, the first delta may have several tokens."""
    limit = {"max_tokens": 1, "max_output_tokens": 3 if worker.facts.version.startswith("0.") else 1}
    events = worker.record(path, request | limit)
    start = b"".join(events[: next(index for index, event in enumerate(events) if b"delta" in event) + 1])
    return split_events(re.sub(rb'"max_output_tokens":\d', b'"max_output_tokens":%d' % TOKENS, start))


@pytest.mark.parametrize("case", slow_except(TEXT_CASES, "messages-agent", "responses-summary"))
def test_delivered_text_resumes_as_a_chat_completion_and_is_marked_approximate(
    worker: LiveWorker, probed: ResumeSettings, case: str
) -> None:
    path, request = TEXT_CASES[case]
    client = cut_and_resume(worker, path, request, through_first_token(worker, path, request), probed)
    assert worker.requests[-1][0] == "/v1/chat/completions"
    received = normalized(client.received)
    marks = [event.pop("kevlar") for event in received if "kevlar" in event]
    assert marks == [{"approximate": client.approximate[-1]}]
    if path == "/v1/responses":
        assert [received[-1]["response"].pop("kevlar")] == marks
    assert received == normalized(b"".join(worker.record(path, request)))
    read_with_sdk(path, client.received)


@pytest.mark.parametrize("case", ["messages-thinking", "messages-text"])
def test_a_continued_message_treats_its_stop_sequence_as_the_worker_does(
    worker: LiveWorker, probed: ResumeSettings, case: str
) -> None:
    """From 1.0.2 on, SGLang ignores a stop sequence during thinking, and names the one that ends the text."""
    path, request = CASES[case]
    block = read_with_sdk(path, b"".join(worker.record(path, request))).content[0]
    start = through_first_token(worker, path, request)
    request = request | {"stop_sequences": [getattr(block, block.type)[-6:-2]]}
    client = cut_and_resume(worker, path, request, start, probed)
    assert worker.requests[-1][0] == "/v1/chat/completions"
    resumed, whole = (read_with_sdk(path, each) for each in (client.received, b"".join(worker.record(path, request))))
    assert resumed.model_dump(exclude={"id", "usage"}) == whole.model_dump(exclude={"id", "usage"})


class SteeredWorker(LiveWorker):
    """Its model ends the reasoning of a chat at once, and then writes `OUTPUT`."""

    OUTPUT = 'Painting.<tool_call>\n{"name": "paint", "arguments": {"color": "blue"}}\n</tool_call>'

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        if path == "/v1/chat/completions":
            ((end,),) = await worker_text.tokenize(self, ["</think>"])
            body = {**body, "regex": re.escape(self.OUTPUT), "logit_bias": {str(end): 100}}
        await super().stream(path, body, take)


def test_a_sampled_message_continues_from_thinking_to_text_and_a_tool_call(
    worker: LiveWorker, probed: ResumeSettings
) -> None:
    request = MESSAGES | AGENT | {"temperature": 1.0, "max_tokens": 100}
    start = through_first_token(worker, "/v1/messages", request | {"temperature": 0})
    client = cut_and_resume(SteeredWorker(worker.url), "/v1/messages", request, start, probed)
    message = read_with_sdk("/v1/messages", client.received)
    thinking, text, call = message.content
    assert (thinking.thinking, text.text) == (parse(start[-1])[0]["delta"]["thinking"], "Painting.")
    assert (call.name, call.input, message.stop_reason) == ("paint", {"color": "blue"}, "tool_use")


def test_a_sampled_response_continues_from_reasoning_to_a_message(worker: LiveWorker, probed: ResumeSettings) -> None:
    request = RESPONSES | {"temperature": 1.0, "max_output_tokens": 100}
    start = through_first_token(worker, "/v1/responses", request | {"temperature": 0})
    client = cut_and_resume(SteeredWorker(worker.url), "/v1/responses", request, start, probed)
    response = read_with_sdk("/v1/responses", client.received)
    assert (response.status, response.output_text) == ("completed", SteeredWorker.OUTPUT)
    assert response.output[0].content[0].text == parse(start[-1])[0]["delta"]
    assert response.usage.output_tokens_details.reasoning_tokens == 2
    assert [event["type"] for event in normalized(client.received)[8:]] == [
        event["type"] for event in normalized(b"".join(worker.record("/v1/responses", RESPONSES_TEXT)))[2:-1]
    ] + ["response.completed"]


@pytest.mark.parametrize("case", slow_except(["messages-text", "responses-instructions"], "messages-text"))
def test_a_continued_text_survives_another_crash(worker: LiveWorker, probed: ResumeSettings, case: str) -> None:
    path, request = TEXT_CASES[case]
    start = through_first_token(worker, path, request)
    # For the Responses API, the request that counts the prompt is cut first.
    for later_cuts in ((3,), (13,)):
        client = cut_and_resume(worker, path, request, start, probed, later_cuts)
        assert len(normalized(client.received)) == len(normalized(b"".join(worker.record(path, request))))
        assert read_with_sdk(path, client.received).usage.output_tokens <= TOKENS


def test_a_message_is_replayed_if_the_equivalent_chat_has_a_different_prompt_length(
    worker: LiveWorker, probed: ResumeSettings
) -> None:
    class OtherTemplateWorker(LiveWorker):
        async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
            return {"input_tokens": 1} if path.endswith("/count_tokens") else await super().ask(path, body)

    worker = OtherTemplateWorker(worker.url)
    first, *others = through_first_token(worker, "/v1/messages", MESSAGES)
    start = [first.replace(b'"input_tokens":', b'"input_tokens":1'), *others]
    client = cut_and_resume(worker, "/v1/messages", MESSAGES, start, probed)
    assert (worker.requests[-1], client.approximate) == (("/v1/messages", MESSAGES), [])
