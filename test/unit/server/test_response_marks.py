"""Marks reach the client in the format of each API, and change nothing else."""

from __future__ import annotations

import json

import pytest

from kevlar_testing.e2e.sdk_readers import read_with_sdk
from sglang_kevlar.http_common.response_marks import in_body, in_events, of_worker_events

MARKS = {"corruption": "why"}
FIELD = b',"kevlar":{"corruption":"why"}'

#: The events of each API, with ``%b`` where the marks belong.
STREAMS = {
    "chat": b'data: {"choices":[{"delta":{"content":"a"},"finish_reason":null}]}\n\n'
    b'data: {"choices":[{"delta":{"content":null%b},"finish_reason":"stop"}]%b}\n\n'
    b'data: {"choices":[],"usage":{"total_tokens":3}%b}\n\ndata: [DONE]\n\n',
    "completions": b'data: {"choices":[{"text":"a","finish_reason":"stop"}]%b}\n\n',
    "generate": b'data: {"text":"a","meta_info":{"finish_reason":null%b}}\n\ndata: [DONE]\n\n',
    "responses": b'event: response.created\ndata: {"type":"response.created","response":{}}\n\n'
    b'event: response.completed\ndata: {"type":"response.completed","response":{"id":"a"%b}%b}\n\n',
    "messages": b'event: message_start\ndata: {"type":"message_start","message":{"stop_reason":null%b}%b}\n\n'
    b'event: message_delta\ndata: {"type":"message_delta","delta":{"stop_reason":"end_turn"}%b}\n\n'
    b'event: message_stop\ndata: {"type":"message_stop"}\n\n',
    "ollama": b'{"response":"a","done":false}\n{"response":"","done":true%b}\n',
    "ollama chat": b'{"message":{"content":""},"done":true%b}\n',
}
BODIES = {
    "chat": b'{"choices":[{"finish_reason":"stop"}]%b}',
    "embeddings": b'{"data":[{"embedding":[1.50,1e-7]}]%b}',
    "rerank": b'[{"score":1%b},{"score":0%b}]',
    "a batch of generate": b'[{"meta_info":{"id":"a"%b}},{"meta_info":{"id":"b"%b}}]',
}


@pytest.mark.parametrize("api", STREAMS)
def test_a_stream_is_marked_where_it_ends(api: str) -> None:
    marked = in_events(STREAMS[api].replace(b"%b", b""), MARKS)
    assert marked == STREAMS[api].replace(b"%b", FIELD)
    assert of_worker_events(marked) == MARKS


def typed_events(*events: dict[str, object]) -> bytes:
    return b"".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode() for event in events)


def test_openais_helper_keeps_the_marks_of_a_chat() -> None:
    choices = [{"delta": {"role": "assistant", "content": "a"}}, {"delta": {}, "finish_reason": "stop"}]
    chunks = [{"object": "chat.completion.chunk", "choices": [{"index": 0, **choice}]} for choice in choices]
    stream = b"".join(f"data: {json.dumps(chunk)}\n\n".encode() for chunk in chunks)
    by_pod_and_router = in_events(in_events(stream, MARKS), {"approximate": "why"})
    message = read_with_sdk("/v1/chat/completions", by_pod_and_router).choices[0].message
    assert (message.content, message.kevlar) == ("a", {**MARKS, "approximate": "why"})


@pytest.mark.parametrize("status", ["completed", "incomplete"])
def test_openais_helper_keeps_the_marks_of_a_response(status: str) -> None:
    events = ({"type": f"response.{kind}", "response": {"id": "a", "output": []}} for kind in ("created", status))
    assert read_with_sdk("/v1/responses", in_events(typed_events(*events), MARKS)).kevlar == MARKS


def test_anthropics_helper_keeps_only_the_marks_that_a_message_has_at_its_start() -> None:
    usage = {"input_tokens": 1, "output_tokens": 1}
    start = typed_events({"type": "message_start", "message": {"content": [], "usage": usage}})
    end = typed_events({"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage})
    stream = in_events(start, MARKS) + in_events(end, {**MARKS, "approximate": "why"})
    assert read_with_sdk("/v1/messages", stream).kevlar == MARKS


@pytest.mark.parametrize("api", BODIES)
def test_a_whole_response_is_marked(api: str) -> None:
    assert in_body(BODIES[api].replace(b"%b", b""), MARKS) == BODIES[api].replace(b"%b", FIELD)


def test_the_first_part_of_a_large_response_is_marked() -> None:
    assert json.loads(in_body(b'{"data":[1,', MARKS) + b"2]}") == {"kevlar": MARKS, "data": [1, 2]}


def test_the_marks_and_counts_of_a_worker_stay() -> None:
    marked = in_body(b'{"meta_info":{"kevlar":{"redirects":1,"approximate":"its own"}}}', MARKS)
    assert json.loads(marked)["meta_info"]["kevlar"] == {"redirects": 1, "approximate": "its own", **MARKS}


def test_a_request_of_a_native_batch_does_not_get_the_marks_of_another() -> None:
    body = b'[{"meta_info":{"kevlar":{"corruption":"why"}}},{"meta_info":{}}]'
    assert in_body(body, MARKS, skips_native=True) == body


@pytest.mark.parametrize(
    ("event", "is_marked"),
    [
        (b'data: {"choices":[{"finish_reason":"length"}]}\n\n', True),
        (b'{"done":true,"done_reason":"stop"}\n', True),
        (
            b'data: {"choices":[{"finish_reason":"stop","text":"\\"finish_reason\\":\\"length\\""}]}\n\n',
            False,
        ),
    ],
)
def test_only_a_choice_that_ends_by_its_length_is_truncated(event: bytes, is_marked: bool) -> None:
    assert (in_events(event, {"truncated": "why"}) != event) == is_marked


@pytest.mark.parametrize(
    "output", [b'data: {"finish_reason":"length"\n\n', b'[[{"finish_reason":"length"}]]', b"plain text", b""]
)
def test_output_in_no_known_format_is_unchanged(output: bytes) -> None:
    assert in_events(output, MARKS) == in_body(output, MARKS) == output
