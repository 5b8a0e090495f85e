"""Cuts relayed chat streams of a real worker after an event, resumes them, and compares with the failure-free
stream."""

# ruff: noqa: F811 (pytest passes the imported fixture `worker` by its name)

from __future__ import annotations

import asyncio
import functools
import json
import re
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cut_streams import TIMEOUT_S, LiveWorker, cut_and_resume, resume_settings, worker  # noqa: F401
from kevlar_testing.plugins import lockstep
from kevlar_testing.plugins.tiers import NOT_APPLICABLE
from sglang_kevlar.router.relay.resume import probe, sse
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings

pytestmark = pytest.mark.gate

PATH = "/v1/chat/completions"
#: token ids of the tiny Llama, which writes these markers only with a bias
END_OF_REASONING, TOOL_CALL, END_OF_CALL = "4", "5", 6
VOCABULARY = 2048
WORD_BIAS = 30
INVALID_BYTE = "\N{REPLACEMENT CHARACTER}"

USER = {"role": "user", "content": "def parse(self):"}
CHAT = {
    "model": "model",
    "messages": [USER],
    "stream": True,
    "stream_options": {"include_usage": True},
    "temperature": 0,
    "max_tokens": 12,
}
NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False}}
#: The bias ends the reasoning after a few tokens, and the penalty makes a second marker less likely.
BRIEF_REASONING = {"logit_bias": {END_OF_REASONING: WORD_BIAS + 7}, "frequency_penalty": 2}
SCHEMA = {
    "type": "object",
    "properties": {"word": {"type": "string", "pattern": "^[a-z]{12}$"}},
    "required": ["word"],
    "additionalProperties": False,
}
FORMAT = {"response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": SCHEMA}}, "max_tokens": 30}
TOOLS = {
    "tools": [{"type": "function", "function": {"name": "f", "parameters": SCHEMA, "strict": True}}],
    "max_tokens": 60,
    # Whether SGLang's parser sends text after a call depends on how tokens fall into events.
    "stop_token_ids": [END_OF_CALL],
}
ONE_CALL = TOOLS | NO_THINKING | {"tool_choice": "required", "parallel_tool_calls": False}
_CALL = r'<tool_call>\n\{"name": "f", "arguments": \{"word": "[a-z]{8}"\}\}\n</tool_call>'

FROM_TEXT: dict[str, dict[str, Any]] = {
    "reasoning": {},
    "content": NO_THINKING,
    "content after reasoning": BRIEF_REASONING,
    "reasoning not separated": BRIEF_REASONING | {"separate_reasoning": False},
    "reasoning in one event": BRIEF_REASONING | {"stream_reasoning": False},
    "n = 2": {"n": 2, "max_tokens": 5},
    "log-probs": BRIEF_REASONING | {"logprobs": True, "top_logprobs": 2},
    "log-probs behind a tool parser": TOOLS | NO_THINKING | {"logprobs": True, "max_tokens": 6},
    "continuous usage": BRIEF_REASONING | {"stream_options": {"include_usage": True, "continuous_usage_stats": True}},
    "no usage": {"stream_options": None},
    "max_completion_tokens": {"max_completion_tokens": 6},
    "min_tokens": {"min_tokens": 6, "logit_bias": {"2": 90}},
    "continued message": NO_THINKING
    | {"messages": [USER, {"role": "assistant", "content": "return"}], "continue_final_message": True},
    "continued reasoning": {
        "messages": [USER, {"role": "assistant", "content": "<think>if"}],
        "continue_final_message": True,
    },
    "final assistant message": {"messages": [USER, {"role": "assistant", "content": "Yes"}]},
    "input_ids": {"input_ids": [300, 301, 302]},
}
GENERATED_AGAIN: dict[str, dict[str, Any]] = {
    "schema": FORMAT | NO_THINKING,
    "schema after reasoning": FORMAT | BRIEF_REASONING,
    "reasoning under the grammar": NO_THINKING | {"regex": "<think>[a-z]{8}</think>[a-z]{8}", "max_tokens": 20},
    "required tool": ONE_CALL,
    "named tool": ONE_CALL | {"tool_choice": {"type": "function", "function": {"name": "f"}}},
    # Here the model spells the end of the call in letters, which the stop token misses. So the limit ends it there.
    "tool after reasoning": TOOLS
    | BRIEF_REASONING
    | {"tool_choice": "required", "parallel_tool_calls": False, "max_tokens": 45},
    "tool after content": TOOLS | NO_THINKING | {"logit_bias": {TOOL_CALL: WORD_BIAS + 9}, "frequency_penalty": 2},
    "two tools": TOOLS | NO_THINKING | {"regex": rf"{_CALL}\n{_CALL}", "max_tokens": 100, "stop_token_ids": None},
}


@pytest.fixture(scope="module")
def settings(worker: LiveWorker) -> ResumeSettings:
    probed = resume_settings()
    asyncio.run(probe.probe(worker, probed))
    return probed


@functools.cache
def _bias_to_words(worker: LiveWorker) -> dict[str, int]:
    texts = asyncio.run(worker.ask("/v1/detokenize", {"tokens": [[token] for token in range(VOCABULARY)]}))["text"]
    words = {str(token): WORD_BIAS for token, text in enumerate(texts) if re.fullmatch(" [a-z]{3,}", text)}
    return words | {str(token): -WORD_BIAS for token, text in enumerate(texts) if text.isspace()}


def chat(worker: LiveWorker, fields: dict[str, Any]) -> dict[str, Any]:
    """A request for whole words, whose text has only one tokenization.

    Without the bias the tiny Llama also fills JSON values with whitespace.
    """
    return CHAT | fields | {"logit_bias": _bias_to_words(worker) | fields.get("logit_bias", {})}


def merged(events: bytes) -> dict[str, Any]:
    """The response as a client assembles it. Fails unless the events are those of a single response."""
    *parsed, last = sse.decode(events)
    assert last is None
    choices: dict[int, dict[str, Any]] = {}
    usages = []
    for event in parsed:
        assert event is not None
        assert not usages, "an event follows the usage"
        if not event["choices"]:
            usages.append(event["usage"])
        for choice in event["choices"]:
            is_first = choice["index"] not in choices
            whole = choices.setdefault(choice["index"], {"id": event["id"], "calls": {}, "logprobs": []})
            # The Rust server repeats the role with each tool call.
            assert bool(choice["delta"].get("role")) == is_first or choice["delta"].get("tool_calls")
            # SGLang gives each choice an id, and sends all finish reasons under one of them.
            assert event["id"] in [one["id"] for one in (choices.values() if choice["finish_reason"] else [whole])]
            assert not whole.get("finish"), "an event follows the finish reason"
            _merge_choice(whole, choice)
            whole["usage"] = event.get("usage") or whole.get("usage")
    return {"choices": [choices[index] | {"id": ""} for index in sorted(choices)], "usage": usages}


def _merge_choice(whole: dict[str, Any], choice: dict[str, Any]) -> None:
    for kind in ("reasoning_content", "content"):
        whole[kind] = whole.get(kind, "") + (choice["delta"].get(kind) or "")
    for call in choice["delta"].get("tool_calls") or ():
        assert bool(call.get("id")) == bool(call["function"].get("name")) == (call["index"] not in whole["calls"])
        texts = whole["calls"].setdefault(call["index"], [call["function"].get("name"), ""])
        texts[1] += call["function"].get("arguments") or ""
    whole["logprobs"] += [entry["token"] for entry in (choice.get("logprobs") or {}).get("content", ())]
    whole["finish"] = choice["finish_reason"] and (choice["finish_reason"], choice.get("matched_stop"))


def generated_tokens(worker: LiveWorker) -> list[int]:
    """The token limit of each generation that resumes have requested."""
    return [body["max_tokens"] for path, body in worker.requests if path == PATH]


def check_cuts(worker: LiveWorker, settings: ResumeSettings, request: dict[str, Any], every: int) -> dict[str, Any]:
    """Returns the failure-free response. ``every``: 1 cuts everywhere, 0 only in the middle."""
    events = worker.record(PATH, request, settings)
    expected = merged(b"".join(events))
    cuts: Iterable[int] = range(1, len(events), every) if every else [len(events) * 2 // 3]
    for cut in cuts:
        client = cut_and_resume(worker, PATH, request, events[:cut], settings)
        assert merged(client.received) == expected, f"cut after {cut} of {len(events)} events: {client.received!r}"
        assert bool(client.approximate) == (b'"kevlar":{"approximate":' in client.received)
    return expected


def test_the_probe_finds_the_reasoning_markers_and_runs_only_once(worker: LiveWorker, settings: ResumeSettings) -> None:
    markers = settings.reasoning_markers
    assert markers is not None
    assert (markers.start, markers.end, markers.model_writes_start) == ("<think>", "</think>", False)
    worker.requests.clear()
    asyncio.run(probe.probe(worker, settings))
    assert worker.requests == []


def test_a_worker_that_stalls_during_a_tool_call_sends_the_same_events(worker: LiveWorker) -> None:
    """The other tests compare two responses of this worker, so they rely on `event_per_step`."""
    if worker.process is None:
        pytest.skip(NOT_APPLICABLE + "the tests have not started this worker")
    request = chat(worker, ONE_CALL)
    expected = b"".join(worker.record(PATH, request))
    last_step = lockstep.steps() + merged(expected)["usage"][0]["completion_tokens"]
    with httpx.stream("POST", worker.url + PATH, json=request, timeout=TIMEOUT_S) as response:
        chunks = response.iter_bytes()
        received = next(chunks)  # the scheduler has the request
        worker.process.suspend()
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while lockstep.steps() < last_step:
                assert time.monotonic() < deadline, "the scheduler has not finished the response"
                time.sleep(0.01)
        finally:
            worker.process.resume()
        received += b"".join(chunks)
    assert merged(received) == merged(expected)
    assert received.count(b"\n\n") == expected.count(b"\n\n")


@pytest.mark.parametrize("every", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", FROM_TEXT | GENERATED_AGAIN)
def test_a_cut_greedy_chat_equals_the_failure_free_one(
    worker: LiveWorker, settings: ResumeSettings, name: str, every: int
) -> None:
    choice = check_cuts(worker, settings, chat(worker, (FROM_TEXT | GENERATED_AGAIN)[name]), every)["choices"][0]
    if "after" in name:
        assert choice["reasoning_content" if "after reasoning" in name else "content"]
    if name.startswith(("content", "schema")):
        assert choice["content"]
    if name in GENERATED_AGAIN and "tool" in name:
        assert len(choice["calls"]) >= 1 + (name == "two tools")
        assert json.loads(choice["calls"][0][1])["word"]


def test_delivered_text_is_prefilled_and_marked_approximate(worker: LiveWorker, settings: ResumeSettings) -> None:
    request = chat(worker, BRIEF_REASONING)
    events = worker.record(PATH, request)
    worker.requests.clear()
    client = cut_and_resume(worker, PATH, request, events[:-4], settings)
    (remaining,) = generated_tokens(worker)
    assert remaining < CHAT["max_tokens"] / 2
    assert len(client.approximate) == 1


def test_content_after_empty_reasoning_stays_content(worker: LiveWorker, settings: ResumeSettings) -> None:
    request = chat(worker, {"logit_bias": {END_OF_REASONING: WORD_BIAS + 9}, "frequency_penalty": 2, "max_tokens": 4})
    events = worker.record(PATH, request)
    (choice,) = merged(cut_and_resume(worker, PATH, request, events[:2], settings).received)["choices"]
    assert (choice["reasoning_content"], bool(choice["content"])) == ("", True)


def test_an_invalid_byte_counts_as_one_token(worker: LiveWorker, settings: ResumeSettings) -> None:
    events = worker.record(PATH, CHAT)
    assert INVALID_BYTE.encode() in b"".join(events[:-4])
    resumed = merged(cut_and_resume(worker, PATH, CHAT, events[:-4], settings).received)
    assert resumed["usage"] == merged(b"".join(events))["usage"]


@pytest.mark.parametrize("field", ["stop", "stop_regex"])
def test_a_stop_that_spans_the_cut_ends_the_response(worker: LiveWorker, settings: ResumeSettings, field: str) -> None:
    request = chat(worker, NO_THINKING)
    texts = [
        event["choices"][0]["delta"]["content"] for event in sse.decode(b"".join(worker.record(PATH, request)[:6]))
    ]
    stop = "".join(texts[3:])
    stop = stop if field == "stop" else f"({stop})"
    assert check_cuts(worker, settings, request | {field: stop}, 1)["choices"][0]["finish"] == ("stop", stop)


@pytest.mark.parametrize("fields", [BRIEF_REASONING, ONE_CALL], ids=["text", "tool call"])
def test_a_resume_survives_further_crashes(
    worker: LiveWorker, settings: ResumeSettings, fields: dict[str, Any]
) -> None:
    events = worker.record(PATH, chat(worker, fields))
    client = cut_and_resume(worker, PATH, chat(worker, fields), events[:3], settings, later_cuts=[0, 4, 2])
    assert merged(client.received) == merged(b"".join(events))


def test_sampled_tool_calls_resume_with_the_routers_seed(worker: LiveWorker, settings: ResumeSettings) -> None:
    request = chat(worker, ONE_CALL | {"temperature": 1.5, "n": 2})
    first = json.loads(worker.open(PATH, request).first_body)
    assert ("seed" in first) == worker.facts.obeys_seeds
    if worker.facts.obeys_seeds:
        one, other = check_cuts(worker, settings, first | {"seed": 7}, 0)["choices"]
        assert one["calls"] != other["calls"]


def test_a_forced_call_that_no_worker_can_finish_ends_with_an_error(
    worker: LiveWorker, settings: ResumeSettings
) -> None:
    events = [event.replace(b'"name":"f"', b'"name":"g"') for event in worker.record(PATH, chat(worker, ONE_CALL))]
    with pytest.raises(CannotResumeError, match="tool call"):
        cut_and_resume(worker, PATH, chat(worker, ONE_CALL), events[:2], settings)


def test_a_held_tool_call_resumes_even_if_its_replay_differs(worker: LiveWorker, settings: ResumeSettings) -> None:
    events = worker.record(PATH, chat(worker, ONE_CALL))
    other = [event.replace(b'"name":"f"', b'"name":"g"') for event in events]
    client = cut_and_resume(worker, PATH, chat(worker, ONE_CALL), other[:-1], replace(settings, holds_tool_calls=True))
    assert merged(client.received) == merged(b"".join(events))


@pytest.mark.parametrize(
    "fields",
    [{"exact_only": True}, {"reasoning_markers": None, "formats": {"{}": None}}],
    ids=["exact", "unknown markers"],
)
def test_a_chat_that_may_not_resume_from_text_is_replayed(
    worker: LiveWorker, settings: ResumeSettings, fields: dict[str, Any]
) -> None:
    events = worker.record(PATH, CHAT)
    worker.requests.clear()
    client = cut_and_resume(worker, PATH, CHAT, events[:6], replace(settings, **fields))
    assert merged(client.received) == merged(b"".join(events))
    assert (client.approximate, generated_tokens(worker)) == ([], [CHAT["max_tokens"]])
