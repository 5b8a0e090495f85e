"""Resuming a chat, against a scripted worker whose tokens are characters. Real workers are in test/e2e."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pytest

from kevlar_testing.event_loops import run_virtual
from sglang_kevlar.router.relay.resume import chat_plan, format_probe, hold, probe, routes, sse
from sglang_kevlar.router.relay.resume.chat import ChatStream
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredChoice, Piece
from sglang_kevlar.router.relay.resume.chat_plan import UNSEEDED_TRIES, EarlierAttempts, Route, Step
from sglang_kevlar.router.relay.resume.chat_prompt import CHAT_PATH
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.relay.resume.raw_chat import RawChat
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    ReasoningMarkers,
    ResumeSettings,
    WorkerRefusedError,
)
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.relay.resume.worker_text import joined_into_tokens
from sglang_kevlar.router.workers.server_info import ServerFacts

Json = dict[str, Any]

THINK = ReasoningMarkers("<think>", "</think>")
CHAT = {"messages": [{"role": "user", "content": "Q"}], "stream": True, "max_tokens": 50}
TOOLS = {"tools": [{"type": "function", "function": {"name": "f"}}]}
IMAGE = {"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}


def facts(obeys_seeds: bool = True, **info: Any) -> ServerFacts:
    fields = {CHAT_PATH: frozenset({"input_ids"}), "/v1/tokenize": frozenset({"messages"})}
    info = {"reasoning_parser": "parser", "tool_call_parser": "parser"} | info
    return ServerFacts("1.0.1", 0, {}, served_name="m", obeys_seeds=obeys_seeds, fields=fields, info=info)


def settings(**fields: Any) -> ResumeSettings:
    return ResumeSettings(TranscriptBudget(64 << 20), **{"reasoning_markers": THINK} | fields)


def event(delta: Json, finish: str | None = None, **more: Any) -> bytes:
    return sse.encode({"id": "first", "choices": [{"index": 0, "delta": delta, "finish_reason": finish} | more]})


def call(arguments: str, name: str | None = None, call_id: str | None = None) -> bytes:
    return event({"tool_calls": [{"id": call_id, "index": 0, "function": {"name": name, "arguments": arguments}}]})


ROLE = event({"role": "assistant"})
END = event({}, "stop") + sse.DONE


class ScriptedWorker:
    """Sends ``responses`` in order. ``opening`` ends the generation prompt; ``render`` changes a continued message."""

    def __init__(self, *responses: bytes, opening: str = "", render: Callable[[str], str] = str) -> None:
        self.facts = facts()
        self.responses = list(responses)
        self.opening = opening
        self.render = render
        self.bodies: list[Mapping[str, Any]] = []

    def encode(self, text: str) -> list[int]:
        return list(map(ord, text))

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        if path == "/v1/detokenize":
            return {"text": "".join(map(chr, body["tokens"]))}
        if "prompt" in body:
            return {"tokens": list(map(self.encode, body["prompt"]))}
        continued = self.render(body["messages"][-1]["content"]) if body.get("continue_final_message") else ""
        return {"tokens": list(map(ord, f"Q:{self.opening}{continued}"))}

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        self.bodies.append(body)
        take(self.responses.pop(0))

    @property
    def prompts(self) -> list[str]:
        """For each generation the text of its ``input_ids``, or an empty string."""
        return ["".join(map(chr, body.get("input_ids", ()))) for body in self.bodies]


class Client:
    def __init__(self) -> None:
        self.received = b""
        self.approximate: list[str] = []

    def write(self, events: bytes) -> None:
        self.received += events

    def mark_approximate(self, why: str) -> None:
        self.approximate.append(why)


def opened(request: Json, worker_facts: ServerFacts | None = None, **fields: Any) -> ChatStream:
    return ChatStream(CHAT_PATH, json.dumps(request).encode(), request, worker_facts or facts(), settings(**fields))


def resume(worker: ScriptedWorker, delivered: Sequence[bytes], request: Json = CHAT, **fields: Any) -> Client:
    stream, client = opened(request, worker.facts, **fields), Client()
    for one in delivered:
        stream.forward(one)
    run_virtual(stream.resume(worker, client))
    assert stream.is_complete
    return client


# ---- the first attempt


@pytest.mark.parametrize("value", [None, 5, -1.5, "x", True, [], [None, 5, {"function": 1, "content": [1]}], {"a": 1}])
def test_invalid_values_reach_the_worker(value: object) -> None:
    names = "messages tools tool_choice response_format regex temperature top_k n stream_options chat_template_kwargs"
    for name in (*names.split(), "return_x", "seed"):
        request = CHAT | TOOLS | {name: value}
        stream = opened(request, holds_tool_calls=True)
        ChatStream.is_reliable(request, facts(), settings())
        assert {"seed": None} | json.loads(stream.first_body) == request | {"seed": stream.request.get("seed")}


@pytest.mark.parametrize(
    ("fields", "gets_seed"),
    [
        ({}, False),
        (TOOLS, True),
        (TOOLS | {"seed": None}, True),
        (TOOLS | {"seed": 0}, False),
        (TOOLS | {"temperature": 0}, False),
        (TOOLS | {"tool_choice": "none"}, False),
        ({"response_format": {"type": "json_object"}}, False),
        ({"response_format": {"type": "json_schema", "json_schema": {"schema": {"pattern": "a+"}}}}, True),
        ({"response_format": {"type": "text"}}, False),
        ({"ebnf": "root ::= x"}, True),
    ],
)
def test_only_a_sampled_request_that_may_need_a_replay_gets_a_seed(fields: Json, gets_seed: bool) -> None:
    """No format of tool calls is known here."""
    body = json.dumps(CHAT | fields).encode()
    assert (opened(CHAT | fields).first_body != body) == gets_seed
    assert opened(CHAT | fields, facts(obeys_seeds=False)).first_body == body


def test_every_sampled_request_gets_its_own_seed_if_only_exact_resumes_are_allowed() -> None:
    assert len({json.loads(opened(CHAT, exact_only=True).first_body)["seed"] for _ in range(2)}) == 2


@pytest.mark.parametrize(
    ("fields", "options", "is_reliable"),
    [
        ({}, {}, True),
        ({}, {"exact_only": True}, False),
        ({}, {"reasoning_markers": None}, False),
        ({"separate_reasoning": False}, {"reasoning_markers": None}, True),
        (TOOLS, {}, False),
        (TOOLS, {"holds_tool_calls": True}, True),
        ({"regex": "a"}, {}, False),
        ({"return_routed_experts": True}, {}, False),
        ({"web_search_options": {}}, {}, False),
    ],
)
def test_a_chat_is_reliable_if_no_part_must_be_replayed(fields: Json, options: Json, is_reliable: bool) -> None:
    assert routes.is_reliable(CHAT_PATH, CHAT | fields, facts(), settings(**options)) == is_reliable


def test_invocations_request_is_a_chat_only_if_it_has_messages() -> None:
    streams = [routes.open_stream("/invocations", b"{}", body, facts(), settings()) for body in (CHAT, {"prompt": "Q"})]
    assert [isinstance(stream, ChatStream) for stream in streams] == [True, False]


# ---- held tool calls


def test_tool_calls_are_held_until_the_response_ends() -> None:
    stream, quoted = opened(CHAT | TOOLS, holds_tool_calls=True), event({CONTENT: '"tool_calls":[{'})
    assert stream.forward(ROLE + quoted + call("", "f")) == ROLE + quoted
    assert stream.forward(call("{}")) == b""
    assert stream.settings.budget.used_bytes > 0
    assert stream.forward(END) == call("", "f") + call("{}") + END
    assert (stream.is_complete, stream.settings.budget.used_bytes) == (True, 0)


def test_tool_call_larger_than_the_hold_limit_is_streamed() -> None:
    stream, large = opened(CHAT | TOOLS, holds_tool_calls=True), call("x" * hold.MAX_HELD_BYTES)
    assert [stream.forward(one) for one in (call("", "f"), large, call("y"))] == [b"", call("", "f") + large, call("y")]


def test_closing_a_stream_frees_its_held_tool_call() -> None:
    stream = opened(CHAT | TOOLS, holds_tool_calls=True)
    stream.forward(call("", "f"))
    stream.close()
    assert stream.settings.budget.used_bytes == 0


def test_structured_output_is_held_until_the_response_ends_and_reasoning_is_not() -> None:
    stream = opened(CHAT | {"regex": "a+"}, holds_structured_output=True)
    reasoning, value = event({REASONING: "r", CONTENT: ""}), event({CONTENT: "a"})
    assert [stream.forward(one) for one in (ROLE + reasoning, value, END)] == [ROLE + reasoning, b"", value + END]
    assert (stream.why_unprotected(facts()), opened(CHAT | {"regex": "a+"}).why_unprotected(facts())) == (
        None,
        "replay",
    )


# ---- the prompt of a resume


@pytest.mark.parametrize(
    ("opening", "markers", "pieces", "prompt"),
    [
        ("", THINK, [{REASONING: "\na"}], "Q:<think>\na"),
        ("", THINK, [{REASONING: "a"}, {CONTENT: "\n b "}], "Q:<think>a</think>\n b "),
        ("", THINK, [{CONTENT: "b"}], "Q:b"),
        ("<think>\n", THINK, [{REASONING: "a"}, {CONTENT: "b"}], "Q:<think>\na</think>b"),
        ("<think>\n", THINK, [{CONTENT: "b"}], "Q:<think>\n</think>b"),
        ("<think></think>", THINK, [{CONTENT: "b"}], "Q:<think></think>b"),
        ("", ReasoningMarkers("<think>", "</think>", model_writes_start=False), [{REASONING: "a"}], "Q:a"),
    ],
)
def test_the_prompt_has_the_markers_that_the_model_wrote(
    opening: str, markers: ReasoningMarkers, pieces: list[Json], prompt: str
) -> None:
    worker = ScriptedWorker(ROLE + END, opening=opening)
    resume(worker, [ROLE, *map(event, pieces)], reasoning_markers=markers)
    assert worker.prompts == [prompt]
    assert worker.bodies[0]["max_tokens"] == CHAT["max_tokens"] - len(prompt) + len(f"Q:{opening}")


EOS = event({}, "stop", matched_stop=2) + sse.DONE
#: the responses to the question whether a parser repeats unclosed reasoning
REPEATS, KEEPS = event({REASONING: "x"}) + event({CONTENT: "x"}) + EOS, event({REASONING: "x"}) + EOS


@pytest.mark.parametrize(
    ("opening", "responses", "content"),
    [
        ("<think>", [EOS, REPEATS], "ab"),
        ("<think>", [EOS, KEEPS], ""),
        ("<think>", [event({}, "length") + sse.DONE], ""),
        ("<think>", [event({CONTENT: "c"}) + EOS], "c"),
        ("", [EOS], ""),
    ],
    ids=["repeated", "another parser", "cut short", "closed", "the model has opened it"],
)
def test_unclosed_reasoning_becomes_content_where_the_worker_would_repeat_it(
    opening: str, responses: list[bytes], content: str
) -> None:
    worker = ScriptedWorker(ROLE + event({REASONING: "b"}) + responses[0], *responses[1:], opening=opening)
    worker.facts = dataclasses.replace(worker.facts, version="1.0.2")
    client = resume(worker, [ROLE, event({REASONING: "a"})])
    deltas = [one["choices"][0]["delta"] for one in sse.decode(client.received) if one]
    assert "".join(delta.get(CONTENT) or "" for delta in deltas) == content
    assert worker.responses == []


def test_reasoning_that_was_repeated_as_content_is_not_continued() -> None:
    worker = ScriptedWorker(ROLE + EOS, opening="<think>")
    worker.facts = dataclasses.replace(worker.facts, version="1.0.2")
    client = resume(worker, [ROLE, *map(event, [{REASONING: "a"}, {REASONING: "b"}, {CONTENT: "ab"}])])
    assert worker.prompts == ["Q:<think>ab"]
    assert CONTENT not in client.received.decode().replace(REASONING, "")


def test_text_that_was_held_back_is_tokenized_with_the_piece_before_it() -> None:
    assert joined_into_tokens(["a", " ", "<b", "c", " ", "🎉", "é"]) == ["a", " <b", "c", " 🎉", "é"]


def test_text_is_tokenized_in_one_piece_if_the_tokenizer_prepends_a_space() -> None:
    class SentencePieceWorker(ScriptedWorker):
        def encode(self, text: str) -> list[int]:
            return super().encode(" " + text)

    worker = SentencePieceWorker(ROLE + END)
    resume(worker, [ROLE, event({CONTENT: "a"}), event({CONTENT: "b"})])
    assert worker.prompts == ["Q: ab"]


def test_a_chat_with_an_image_continues_its_final_message() -> None:
    worker = ScriptedWorker(ROLE + END)
    resume(worker, [ROLE, event({CONTENT: "a "})], CHAT | IMAGE)
    (body,) = worker.bodies
    assert (body["messages"][-1], "input_ids" in body) == ({"role": "assistant", "content": "a "}, False)


def test_a_template_that_strips_the_continued_message_causes_a_replay() -> None:
    worker = ScriptedWorker(ROLE + event({CONTENT: "a b"}) + END, render=str.strip)
    client = resume(worker, [ROLE, event({CONTENT: "a "})], CHAT | IMAGE | {"temperature": 0})
    assert worker.bodies[0]["messages"] == IMAGE["messages"]
    assert (b'"content":"b"' in client.received, client.approximate) == (True, [])


def test_an_event_with_an_unknown_field_causes_a_replay() -> None:
    worker = ScriptedWorker(ROLE + event({CONTENT: "a"}) + END)
    resume(worker, [ROLE, event({CONTENT: "a", "audio": "x"})])
    assert worker.prompts == [""]


@pytest.mark.parametrize(("version", "continued"), [("1.0.1", "b"), ("1.0.2", "ab")])
def test_a_final_message_with_prefix_is_continued_from_1_0_2_on(version: str, continued: str) -> None:
    worker = ScriptedWorker(ROLE + END)
    worker.facts = dataclasses.replace(worker.facts, version=version)
    messages = [*CHAT["messages"], {"role": "assistant", "content": "a", "prefix": True}]
    resume(worker, [ROLE, event({CONTENT: "b"})], CHAT | {"messages": messages})
    assert worker.bodies[0]["messages"][-1]["content"] == continued


@pytest.mark.parametrize(("version", "continued"), [("1.0.1", "a"), ("1.0.2", "<think>a")])
def test_continued_reasoning_has_its_start_marker_in_the_message_from_1_0_2_on(version: str, continued: str) -> None:
    worker = ScriptedWorker(ROLE + END, opening="<think>")
    worker.facts = dataclasses.replace(worker.facts, version=version)
    resume(worker, [ROLE, event({REASONING: "a"})])
    assert (worker.prompts, worker.bodies[0]["messages"][-1]["content"]) == (["Q:<think>a"], continued)


# ---- the response of a resume


@pytest.mark.parametrize(
    ("version", "kind", "stops"), [("1.0.2", REASONING, False), ("1.0.2", CONTENT, True), ("1.0.1", REASONING, True)]
)
def test_a_stop_that_spans_the_cut_is_ignored_in_reasoning_if_the_worker_would(version, kind, stops) -> None:
    worker = ScriptedWorker(ROLE + event({kind: "ND more"}) + END)
    worker.facts = dataclasses.replace(worker.facts, version=version)
    client = resume(worker, [ROLE, event({kind: "E"})], CHAT | {"stop": "END", "ignore_stop_in_reasoning": True})
    assert (b"more" not in client.received) == stops


def test_a_tool_call_that_differs_under_its_pinned_schema_and_after_the_text_is_replayed_from_the_start() -> None:
    text, name = event({CONTENT: "a"}), call("", "f", "second")
    worker = ScriptedWorker(*[ROLE + name + call("[") + END] * 2, ROLE + text + name + call('{"k": 1}') + END)
    client = resume(worker, [ROLE, text, call("", "f", "first"), call('{"k')], CHAT | TOOLS)
    assert (worker.prompts, client.approximate) == (["Q:a", "Q:a", ""], [])
    assert worker.bodies[0]["tools"][0]["function"]["parameters"]["required"] == ["k"]
    rest = next(sse.decode(client.received))
    assert rest is not None
    assert rest["choices"][0]["delta"]["tool_calls"] == [
        {"id": None, "index": 0, "function": {"name": None, "arguments": '": 1}'}}
    ]


def test_a_pinned_call_keeps_its_index_and_ends_the_response() -> None:
    def second(one: bytes) -> bytes:
        return one.replace(b'"index":0,"function"', b'"index":1,"function"')

    again = call('{"k":1}', "f", "new")
    worker = ScriptedWorker(ROLE + again + second(again) + END)
    client = resume(worker, [ROLE, call("{}", "f", "a"), second(call('{"k": ', "f", "b"))], CHAT | TOOLS)
    rest, finish, _ = (one and one["choices"][0] for one in sse.decode(client.received))
    assert rest["delta"]["tool_calls"] == [{"id": None, "index": 1, "function": {"name": None, "arguments": "1}"}}]
    assert finish["finish_reason"] == "tool_calls"


def test_a_pinned_call_that_the_parser_closes_at_the_token_limit_ends_with_length() -> None:
    worker = ScriptedWorker(ROLE + call('{"k": "ab', "f") + call('"}') + event({}, "length") + sse.DONE)
    assert b'"finish_reason":"length"' in resume(worker, [ROLE, call('{"k": "a', "f")], CHAT | TOOLS).received


@pytest.mark.parametrize(
    "again",
    [call("{", "g"), call("{", "fg"), call("[", "f"), call("", "f"), event({CONTENT: "more"}) + call("{", "f")],
    ids=["name", "longer name", "arguments", "shorter", "text before"],
)
def test_a_tool_call_without_a_seed_is_sampled_a_bounded_number_of_times(again: bytes) -> None:
    worker = ScriptedWorker(*[ROLE + again + END] * 2 * UNSEEDED_TRIES)  # with and without a pinned schema
    worker.facts = facts(obeys_seeds=False)
    with pytest.raises(CannotResumeError, match="differed"):
        resume(worker, [ROLE, call("{", "f")], CHAT | TOOLS)
    assert worker.responses == []


def test_content_that_the_worker_parses_as_reasoning_is_not_sent() -> None:
    worker = ScriptedWorker(*[ROLE + event({REASONING: "b"}) + END] * (1 + UNSEEDED_TRIES))
    with pytest.raises(CannotResumeError, match="reasoning parser"):
        resume(worker, [ROLE, event({CONTENT: "a"})])


def test_content_after_empty_reasoning_resumes_with_both_markers() -> None:
    worker = ScriptedWorker(ROLE + event({REASONING: "wrong"}) + END, ROLE + event({CONTENT: "b"}) + END)
    client = resume(worker, [ROLE, event({CONTENT: "a"})])
    assert (worker.prompts, b"wrong" in client.received) == (["Q:a", "Q:<think></think>a"], False)


def test_a_second_block_of_reasoning_starts_the_parser_in_reasoning() -> None:
    worker = ScriptedWorker(ROLE + END)
    resume(worker, [ROLE, event({REASONING: "a"}), event({CONTENT: "b"}), event({REASONING: "c"})])
    assert worker.prompts == ["Q:<think>a</think>b<think>c"]
    assert worker.bodies[0]["messages"][-1]["content"] == "<think>"


def test_an_error_event_of_the_new_worker_fails_the_resume() -> None:
    worker = ScriptedWorker(ROLE + event({CONTENT: "b"}) + sse.encode({"error": {"code": 500}}) + sse.DONE)
    with pytest.raises(CannotResumeError, match="error event"):
        resume(worker, [ROLE, event({CONTENT: "a"})])


def test_a_response_without_a_finish_reason_is_not_complete() -> None:
    with pytest.raises(ConnectionError):
        resume(ScriptedWorker(ROLE + event({CONTENT: "b"}) + sse.DONE), [ROLE, event({CONTENT: "a"})])


def test_an_event_with_only_unknown_fields_is_passed_on_or_fails_the_resume() -> None:
    audio = event({"audio": "x"})
    assert b'"audio":"x"' in resume(ScriptedWorker(ROLE + audio + END), [ROLE]).received
    with pytest.raises(CannotResumeError, match="cannot compare"):
        resume(ScriptedWorker(ROLE + audio + END), [ROLE, audio], CHAT | {"temperature": 0})


def test_a_replay_sends_only_the_missing_events_after_the_finish_reason() -> None:
    events = [ROLE, event({CONTENT: "a"}, "stop"), event({"hidden_states": [1]}), sse.encode({"sglext": {"k": 1}})]
    worker = ScriptedWorker(b"".join(events) + sse.DONE)
    received = resume(worker, events[:3], CHAT | {"return_hidden_states": True}).received
    assert list(sse.decode(received)) == [{"sglext": {"k": 1}, "id": "first"}, None]


def test_a_finished_chat_without_usage_needs_no_worker() -> None:
    assert resume(ScriptedWorker(), [ROLE, event({CONTENT: "a"}, "stop")]).received == sse.DONE


def test_after_a_second_crash_no_step_gives_the_chat_route_a_tool_call_to_continue() -> None:
    choice = DeliveredChoice(0, {})
    for piece in (Piece(CONTENT, "a"), Piece("name", "f", 0), Piece("arguments", "{", 0)):
        choice.add_piece(piece)
    steps = chat_plan.steps(CHAT | TOOLS | {"temperature": 0}, choice, facts(), settings(), EarlierAttempts(2))
    assert steps == [Step(Route.GENERATE, 3), Step(Route.CHAT, 1, is_pinned=True), Step(Route.CHAT, 1)]


@pytest.mark.parametrize(
    ("grammar", "kept"),
    [
        ({"regex": "[a-z]+"}, 1),
        ({"regex": r"<think>[a-z]+<\/think>[a-z]+"}, 0),
        ({"ebnf": 'root ::= "<think>" [a-z]+ "</think>" [a-z]+'}, 0),
        ({"response_format": {"type": "structural_tag", "format": {"begin": "<think>", "end": "</think>"}}}, 0),
    ],
)
def test_reasoning_is_not_continued_if_the_grammar_constrains_it(grammar: Json, kept: int) -> None:
    choice = DeliveredChoice(0, {}, has_started=True)
    choice.add_piece(Piece(REASONING, "so"))
    steps = chat_plan.steps(CHAT | grammar, choice, facts(), settings(), EarlierAttempts())
    assert max(step.kept for step in steps) == kept
    assert chat_plan.needs_replay(CHAT | grammar, facts(), settings(holds_structured_output=True)) == (not kept)


def test_generate_does_not_continue_a_value_under_a_grammar() -> None:
    with pytest.raises(CannotResumeError, match="in the middle of a value"):
        RawChat(ScriptedWorker(), CHAT | {"regex": "a+"}, OutputFormat(), [Piece(CONTENT, "a")], {})


# ---- the probe


class ReasoningWorker(ScriptedWorker):
    """A model whose reasoning markers appear only in its chat template.

    ``knows_continuation``: whether its reasoning parser takes a continued message into account.
    """

    def __init__(self, knows_continuation: bool) -> None:
        super().__init__()
        self.facts, self.knows_continuation = facts(tool_call_parser=None), knows_continuation

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        if path == "/separate_reasoning":
            reasoning, _, text = body["text"].removeprefix("<mind>").rpartition("</mind>")
            return {"reasoning_text": reasoning, "text": text}
        if path == "/v1/detokenize" and isinstance(body["tokens"][0], list):
            return {"text": ["".join(map(chr, tokens)) for tokens in body["tokens"]]}
        if len(turns := body.get("messages", ())) > 2:
            return {"tokens": self.encode("Q:<mind>{reasoning_content}</mind>{content}".format(**turns[1]))}
        return await super().ask(path, body)

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        is_closed = self.knows_continuation and "</mind>" in body["messages"][-1]["content"]
        take(event({CONTENT: "<mind>"} if is_closed or "separate_reasoning" in body else {REASONING: "x"}) + END)


def probed(worker: ScriptedWorker) -> ReasoningMarkers | None:
    found = settings()  # with the markers of another model
    run_virtual(probe.probe(worker, found))
    return found.reasoning_markers


def test_the_probe_reads_the_markers_of_a_new_model_from_its_template() -> None:
    assert probed(ReasoningWorker(knows_continuation=True)) == ReasoningMarkers("<mind>", "</mind>")


def test_the_probe_refuses_a_parser_that_ignores_a_continued_message() -> None:
    assert probed(ReasoningWorker(knows_continuation=False)) is None


def test_invalid_probe_response_falls_back_to_replay(caplog: pytest.LogCaptureFixture) -> None:
    assert probed(ScriptedWorker()) is None
    assert "The probe of m has failed" in caplog.text


class RefusingWorker(ScriptedWorker):
    def __init__(self, status: int) -> None:
        super().__init__()
        self.status = status

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        raise WorkerRefusedError(self.status, "no")


@pytest.mark.parametrize(("status", "is_final"), [(400, True), (401, False), (500, False)])
async def test_only_a_refusal_of_the_question_itself_is_remembered(status: int, is_final: bool) -> None:
    shared = settings()
    assert await format_probe.format_for(RefusingWorker(status), {}, shared) is None
    assert bool(shared.formats) == is_final


async def test_a_known_format_does_not_wait_while_another_one_is_learned() -> None:
    shared = settings(formats={"{}": OutputFormat()})
    async with shared.formats_lock, asyncio.timeout(1):
        assert await format_probe.format_for(ScriptedWorker(), {}, shared) == OutputFormat()


async def test_a_probe_that_never_ends_releases_the_lock_and_is_not_remembered() -> None:
    class SilentWorker(ScriptedWorker):
        async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
            await asyncio.Event().wait()

    shared = settings()
    async with asyncio.timeout(format_probe.PROBE_TIMEOUT_S + 1):
        assert await format_probe.format_for(SilentWorker(), {}, shared) is None
    assert not shared.formats and not shared.formats_lock.locked()


async def test_only_the_newest_formats_are_kept() -> None:
    shared = settings()
    for effort in range(10 * format_probe.MAX_FORMATS):
        await format_probe.format_for(RefusingWorker(400), {"reasoning_effort": effort}, shared)
    assert (
        len(shared.formats) == format_probe.MAX_FORMATS and json.dumps({"reasoning_effort": effort}) in shared.formats
    )
