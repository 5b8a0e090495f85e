"""Replays of the Messages, Responses and Ollama APIs, against a worker that sends scripted events."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pytest

from kevlar_testing.event_loops import run_virtual
from kevlar_testing.fakes.typed_events import normalized, parse
from sglang_kevlar.router.relay.resume import routes, sse
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, RelayedStream, ResumeSettings
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.relay.resume.via_chat import UntranslatableError
from sglang_kevlar.router.workers.server_info import facts_of

MESSAGES, RESPONSES, OLLAMA = "/v1/messages", "/v1/responses", "/api/generate"


#: A request with an unknown field has no equivalent chat.
ONLY_REPLAYED = {"later_field": 1}


class ScriptedWorker:
    """A scripted worker that also acts as the client."""

    def __init__(self, events: Sequence[bytes] = (), **info: Any) -> None:
        self.facts = facts_of({"model_path": "model", **info})
        self.events = events
        self.bodies: list[Mapping[str, Any]] = []
        self.received = b""

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        self.bodies.append(body)
        for event in self.events:
            take(event)

    def write(self, events: bytes) -> None:
        self.received += events


def settings() -> ResumeSettings:
    return ResumeSettings(TranscriptBudget(1 << 20))


def opened(path: str, delivered: Sequence[bytes] = ()) -> RelayedStream:
    stream = routes.open_stream(path, b"{}", dict(ONLY_REPLAYED), ScriptedWorker().facts, settings())
    assert [stream.forward(event) for event in delivered] == list(delivered)
    return stream


def resumed(path: str, delivered: Sequence[bytes], worker: ScriptedWorker) -> bytes:
    stream = opened(path, delivered)
    run_virtual(stream.resume(worker, worker))
    assert stream.is_complete
    return b"".join(delivered) + worker.received


def pieces(text: str, size: int) -> list[str]:
    return [text[at : at + size] for at in range(0, len(text), size)]


def encoded(*events: dict[str, Any]) -> list[bytes]:
    return [sse.encode(event, event["type"]) for event in events]


def message_events(attempt: str, size: int, text: str = "Hello, wörld", tool: str = "paint") -> list[bytes]:
    events = [{"type": "message_start", "message": {"id": f"msg_{attempt}"}}]
    call = {"type": "tool_use", "id": f"toolu_{attempt}", "name": tool}
    blocks = (
        ({"type": "thinking"}, "thinking_delta", "thinking", "Let me see"),
        ({"type": "text"}, "text_delta", "text", text),
        (call, "input_json_delta", "partial_json", '{"a": 1}'),
    )
    for index, (block, kind, field, value) in enumerate(blocks):
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        for piece in pieces(value, size):
            events.append({"type": "content_block_delta", "index": index, "delta": {"type": kind, field: piece}})
        events.append({"type": "content_block_stop", "index": index})
    return encoded(*events, {"type": "message_delta", "delta": {"stop_reason": "tool_use"}}, {"type": "message_stop"})


def response_events(attempt: str, size: int, text: str = "Hello, wörld", tool: str = "paint") -> list[bytes]:
    response = {"id": f"resp_{attempt}", "created_at": attempt, "output": []}
    events = [{"type": kind, "response": response} for kind in ("response.created", "response.in_progress")]
    call = {"type": "function_call", "id": f"fc_{attempt}", "call_id": f"call_{attempt}", "name": tool}
    items = (
        ({"type": "reasoning", "id": f"rs_{attempt}"}, "reasoning_text", "Let me see"),
        ({"type": "message", "id": f"msg_{attempt}"}, "output_text", text),
        (call, "function_call_arguments", '{"a": 1}'),
    )
    for index, (item, kind, value) in enumerate(items):
        place = {"output_index": index, "item_id": item["id"]}
        events.append({"type": "response.output_item.added", "output_index": index, "item": item})
        events += [{"type": f"response.{kind}.delta", "delta": piece, **place} for piece in pieces(value, size)]
        events.append({"type": f"response.{kind}.done", "text": value, **place})
        events.append({"type": "response.output_item.done", "output_index": index, "item": item})
    events.append({"type": "response.completed", "response": response | {"output": [each[0] for each in items]}})
    return encoded(*(event | {"sequence_number": number} for number, event in enumerate(events)))


def ollama_events(attempt: str, size: int, text: str = "Hello, wörld") -> list[bytes]:
    events = [{"response": piece, "done": False} for piece in pieces(text, size)] + [{"response": "", "done": True}]
    return [json.dumps(event | {"created_at": attempt}).encode() + b"\n" for event in events]


SCRIPTS = {MESSAGES: message_events, RESPONSES: response_events, OLLAMA: ollama_events}
ERRORS = {
    MESSAGES: encoded({"type": "error", "error": {"message": "no"}}),
    RESPONSES: encoded({"type": "response.failed", "response": {"output": []}, "sequence_number": 9}),
    OLLAMA: [b'{"error":"no"}\n'],
}


def through(events: list[bytes], text: bytes) -> list[bytes]:
    """The events up to the first that contains ``text``."""
    return events[: next(index for index, event in enumerate(events) if text in event) + 1]


@pytest.mark.parametrize("path", SCRIPTS)
@pytest.mark.parametrize("size", [1, 3, 100])
def test_a_replay_with_other_ids_and_other_deltas_completes_one_response(path: str, size: int) -> None:
    first = SCRIPTS[path]("a", 2)
    for cut in range(1, len(first)):
        received = resumed(path, first[:cut], ScriptedWorker(SCRIPTS[path]("b", size)))
        assert normalized(received) == normalized(b"".join(first)), cut


@pytest.mark.parametrize("path", SCRIPTS)
@pytest.mark.parametrize("text", ["Hellx, wörld", "Hel"])
def test_a_replay_that_differs_or_ends_early_sends_nothing(path: str, text: str) -> None:
    worker = ScriptedWorker(SCRIPTS[path]("b", 3, text))
    with pytest.raises(ReplayDivergedError):
        resumed(path, through(SCRIPTS[path]("a", 2), b'"o,"'), worker)
    assert worker.received == b""


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
@pytest.mark.parametrize("change", [{"text": "Hello, wörld!"}, {"tool": "erase"}])
def test_a_replay_must_not_extend_a_finished_text_or_call_another_tool(path: str, change: dict[str, str]) -> None:
    worker = ScriptedWorker(SCRIPTS[path]("b", 100, **change))
    with pytest.raises(ReplayDivergedError):
        resumed(path, through(SCRIPTS[path]("a", 2), b"paint"), worker)
    assert worker.received == b""


@pytest.mark.parametrize("path", SCRIPTS)
def test_an_error_during_a_replay_is_raised_and_a_later_error_is_passed_on(path: str) -> None:
    delivered = through(SCRIPTS[path]("a", 2), b'"ll"')
    with pytest.raises(CannotResumeError, match="reported an error"):
        resumed(path, delivered, ScriptedWorker(ERRORS[path]))
    last = parse(resumed(path, delivered, ScriptedWorker(delivered + ERRORS[path])))[-1]
    assert "error" in last or last["type"] == "response.failed"


@pytest.mark.parametrize("path", SCRIPTS)
def test_a_replay_without_its_last_event_is_an_error(path: str) -> None:
    with pytest.raises(CannotResumeError, match="before its last event"):
        resumed(path, SCRIPTS[path]("a", 2)[:3], ScriptedWorker(SCRIPTS[path]("b", 2)[:-1]))


@pytest.mark.parametrize("path", SCRIPTS)
@pytest.mark.parametrize("data", [b'{"new":1}', b"[1]", b"{"])
def test_an_event_in_an_unknown_format_is_an_error(path: str, data: bytes) -> None:
    event = data + b"\n" if path == OLLAMA else b"data: %b\n\n" % data
    with pytest.raises(CannotResumeError, match="a worker sent an event"):
        resumed(path, [event], ScriptedWorker(SCRIPTS[path]("b", 2)))


def test_a_message_that_lacks_only_its_last_event_is_not_generated_again() -> None:
    events, worker = message_events("a", 2), ScriptedWorker()
    assert resumed(MESSAGES, events[:-1], worker) == b"".join(events)
    assert worker.bodies == []


@pytest.mark.parametrize(("path", "start_events"), [(MESSAGES, 1), (RESPONSES, 2), (OLLAMA, 0)])
def test_start_events_are_not_tokens_and_only_the_last_event_ends_a_stream(path: str, start_events: int) -> None:
    text = '\nevent: error\n\nevent: message_stop\n{"error" "done":true'
    events, stream = SCRIPTS[path]("a", 100, text), opened(path)
    for count, event in enumerate(events, 1):
        stream.forward(event)
        assert stream.has_tokens == (count > start_events) != stream.resumes_exactly_at_once
        assert stream.is_complete == (count == len(events))


@pytest.mark.parametrize(
    ("cut", "has_store", "changes"),
    [(2, True, {"request_id": "resp_a"}), (3, True, {"store": False, "background": False}), (3, False, {})],
)
def test_replayed_response_is_stored_only_if_it_matches_what_the_client_received(
    cut: int, has_store: bool, changes: dict[str, Any]
) -> None:
    worker = ScriptedWorker(response_events("b", 2), enable_response_store=has_store)
    resumed(RESPONSES, response_events("a", 2)[:cut], worker)
    assert worker.bodies == [ONLY_REPLAYED | changes]


@pytest.mark.parametrize("path", SCRIPTS)
def test_only_deterministic_workers_make_a_replay_reliable(path: str) -> None:
    deterministic = ScriptedWorker(enable_deterministic_inference=True).facts
    assert routes.is_reliable(path, {}, deterministic, settings())
    assert not routes.is_reliable(path, {"temperature": 0}, ScriptedWorker().facts, settings())
    assert not routes.is_reliable(RESPONSES, {"previous_response_id": "resp_a"}, deterministic, settings())


@pytest.mark.parametrize(("path", "start_events"), [(MESSAGES, 1), (RESPONSES, 2)])
def test_after_only_start_events_any_sample_is_accepted(path: str, start_events: int) -> None:
    other = SCRIPTS[path]("b", 2, "Another sample")
    received = resumed(path, SCRIPTS[path]("a", 2)[:start_events], ScriptedWorker(other))
    assert normalized(received) == normalized(b"".join(other))


def translate(path: str, request: dict[str, Any], facts: Any) -> dict[str, Any]:
    stream: Any = routes.open_stream(path, b"{}", request, facts, settings())
    return next(stream.chat_requests(facts))


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
def test_structured_output_is_held_with_the_events_that_close_the_reasoning(path: str) -> None:
    request = {"output_config": {"format": {"schema": {}}}, "text": {"format": {"type": "json_object"}}}
    holding = dataclasses.replace(settings(), holds_structured_output=True)
    stream, events = routes.open_stream(path, b"{}", request, ScriptedWorker().facts, holding), SCRIPTS[path]("a", 2)
    released = stream.forward(b"".join(events[:-1]))
    assert released == b"".join(through(events, b'"ee"')) and released + stream.forward(events[-1]) == b"".join(events)


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
@pytest.mark.parametrize("value", [None, 5, "x", [], [None, 5], [{"type": 1, "role": 2, "content": [1]}], {"a": 1}])
def test_invalid_values_do_not_keep_a_response_from_starting(path: str, value: object) -> None:
    facts = ScriptedWorker().facts
    names = ("messages", "system", "thinking", "output_config") if path == MESSAGES else ("input", "text", "reasoning")
    for name in (*names, "tools", "tool_choice"):
        request = {names[0]: [{"role": "user", "content": "Hi"}], name: value}
        assert routes.open_stream(path, b"{}", request, facts, settings()).why_unprotected(facts) in (None, "replay")


@pytest.mark.parametrize(
    ("fields", "other_facts", "exact_only", "why"),
    [
        ({}, {}, False, None),
        ({"options": 5}, {}, False, None),
        ({"options": {"stop": ["END"]}}, {}, False, "replay"),
        (ONLY_REPLAYED, {}, False, "replay"),
        ({}, {"fields": {}}, False, "replay"),
        ({}, {"repeats": False}, False, "replay"),
        ({}, {}, True, "replay"),
    ],
)
def test_an_ollama_stream_is_unprotected_only_if_it_may_need_a_replay(fields, other_facts, exact_only, why) -> None:
    known = {"fields": {OLLAMA: frozenset(["prompt", "options", *ONLY_REPLAYED])}}
    facts = dataclasses.replace(ScriptedWorker().facts, **known | other_facts)
    chosen = dataclasses.replace(settings(), exact_only=exact_only)
    assert routes.open_stream(OLLAMA, b"{}", {"prompt": "Hi", **fields}, facts, chosen).why_unprotected(facts) == why


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (MESSAGES, {"later_field": 1}),
        (MESSAGES, {"messages": [{"role": "user", "content": [{"type": "image"}]}]}),
        (MESSAGES, {"output_config": {"later_field": 1}}),
        (MESSAGES, {"tools": [{"name": "a", "input_schema": {}, "defer_loading": True}]}),
        (RESPONSES, {"later_field": 1}),
        (RESPONSES, {"previous_response_id": "resp_a"}),
        (RESPONSES, {"input": [{"type": "tool_search_call"}]}),
        (RESPONSES, {"input": [{"role": "user", "content": [{"type": "input_image"}]}]}),
    ],
)
def test_a_request_without_a_known_equivalent_is_not_translated(path: str, fields: dict[str, Any]) -> None:
    facts = dataclasses.replace(ScriptedWorker().facts, fields={path: frozenset(fields)})
    request = {"messages": [{"role": "user", "content": "Hi"}], "input": "Hi", "ignored_by_the_worker": 1}
    assert translate(path, request, facts)["messages"] == request["messages"]
    with pytest.raises(UntranslatableError):
        translate(path, request | fields, facts)


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
def test_a_request_with_only_known_fields_is_translated_without_the_workers_schema(path: str) -> None:
    messages = [{"role": "user", "content": "Hi"}]
    request = {"messages": messages} if path == MESSAGES else {"input": "Hi"}
    facts = dataclasses.replace(ScriptedWorker().facts, fields={})
    assert translate(path, request, facts)["messages"] == messages
    with pytest.raises(UntranslatableError):
        translate(path, request | {"later_field": 1}, facts)


@pytest.mark.parametrize(("path", "tool"), [(MESSAGES, "web_fetch_20250910"), (RESPONSES, "web_search")])
def test_a_request_with_a_tool_that_the_worker_runs_is_not_translated(path: str, tool: str) -> None:
    request = {"messages": [{"role": "user", "content": "Hi"}]} if path == MESSAGES else {"input": "Hi"}
    request |= {"tools": [{"type": tool}]}
    assert "tools" not in translate(path, request, ScriptedWorker(version="1.0.1").facts)
    with pytest.raises(UntranslatableError):
        translate(path, request, ScriptedWorker(version="1.0.2").facts)


def test_a_replayed_search_result_names_the_call_that_the_client_has() -> None:
    def events(call_id: str) -> list[bytes]:
        blocks = {"type": "server_tool_use", "id": call_id}, {"type": "web_search_tool_result", "tool_use_id": call_id}
        starts = ({"type": "content_block_start", "index": at, "content_block": one} for at, one in enumerate(blocks))
        return encoded({"type": "message_start", "message": {"id": "msg"}}, *starts, {"type": "message_stop"})

    for cut in (2, 3):
        assert parse(resumed(MESSAGES, events("a")[:cut], ScriptedWorker(events("b")))) == parse(b"".join(events("a")))
