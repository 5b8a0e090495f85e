"""Relayed streams of the Messages, Responses and Ollama APIs, cut after any event and resumed on a real worker."""

from __future__ import annotations

import json
from typing import Any

import anthropic
import cut_streams
import httpx
import httpx2
import openai
import pytest
from cut_streams import LiveWorker, cut_and_resume, resume_settings
from typed_events import normalized, parse

worker = cut_streams.worker

TOKENS = 12
CHAT = [{"role": "user", "content": "Write a function that sorts a list."}]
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
OLLAMA_CASES = {"/api/chat": OLLAMA | {"messages": CHAT}, "/api/generate": OLLAMA | {"prompt": "def f(", "system": "A"}}


def read_with_sdk(path: str, stream: bytes) -> Any:
    """The final object that the SDK's stream helper builds from the events."""
    http = httpx2 if path == "/v1/messages" else httpx
    response = http.Response(200, content=stream, headers={"Content-Type": "text/event-stream"})
    options = {"api_key": "none", "http_client": http.Client(transport=http.MockTransport(lambda _: response))}
    if path == "/v1/messages":
        with anthropic.Anthropic(**options).messages.stream(model="model", messages=CHAT, max_tokens=1) as events:
            return events.get_final_message()
    with openai.OpenAI(**options).responses.stream(model="model", input=CHAT) as events:
        return list(events)[-1].response


def check_replay(worker: LiveWorker, case: str, step: int, later_cuts: tuple[int, ...] = ()) -> None:
    path, request = CASES[case]
    events = worker.record(path, request)
    assert "tool" not in case or b'"paint"' in b"".join(events[1:-1])
    for cut in range(1, len(events), step):
        client = cut_and_resume(worker, path, request, events[:cut], resume_settings(exact_only=True), later_cuts)
        assert client.received.startswith(b"".join(events[:cut]))
        assert normalized(client.received) == normalized(b"".join(events)), cut
        assert read_with_sdk(path, client.received).id in events[0].decode()


@pytest.mark.parametrize("case", CASES)
def test_a_replay_gives_the_failure_free_events_through_three_crashes(worker: LiveWorker, case: str) -> None:
    check_replay(worker, case, step=5, later_cuts=(2, 9))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_replay_gives_the_failure_free_events_wherever_it_is_cut(worker: LiveWorker, case: str) -> None:
    check_replay(worker, case, step=1)


@pytest.mark.parametrize("path", OLLAMA_CASES)
@pytest.mark.parametrize("exact_only", [False, True])
def test_an_ollama_stream_gets_the_text_of_the_whole_response(worker: LiveWorker, path: str, exact_only: bool) -> None:
    """SGLang's own stream lacks the text of its last step, so the response in one piece is the baseline."""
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
