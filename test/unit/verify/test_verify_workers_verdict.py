"""Where ``verify --worker-urls`` cuts a stream, and how it judges what follows."""

from __future__ import annotations

import pytest

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.workers.server_info import facts_of
from sglang_kevlar.verify.workers.cases import CHAT, GENERATE, MESSAGES, RESPONSES, Case, Part, requests_for
from sglang_kevlar.verify.workers.cut_point import cuts_between
from sglang_kevlar.verify.workers.output import Output, ToolCall
from sglang_kevlar.verify.workers.report import summary
from sglang_kevlar.verify.workers.trial import Cut, Resume, Trial
from sglang_kevlar.verify.workers.verdict import Outcome, Result, judge

BEFORE, AFTER = "The sea is wide and very deep", " and full of fish."
RESUMED, FAILED, NOT_TESTED = Outcome


def trial(part=Part.TEXT, prompt=BEFORE, generated=AFTER, **received):
    output = Output(CHAT, **{"text": BEFORE + AFTER, "finish_reasons": ["stop"]} | received)
    resumes = [Resume(1, prompt, Output(GENERATE, text=generated))]
    return Trial(Case(CHAT, part), output, cut=Cut(0, BEFORE, had_more=True), resumes=resumes)


def call(arguments, **others):
    return trial(Part.TOOL_CALL, calls=[ToolCall("f", arguments)], **others)


@pytest.mark.parametrize(
    ("judged", "outcome", "detail"),
    [
        (trial(), RESUMED, "worker 0 -> 1"),
        (trial(prompt="", generated=BEFORE + AFTER), RESUMED, "replayed"),
        (trial(text=BEFORE + " full of fish."), FAILED, "lost, repeated or changed"),
        (trial(text=BEFORE + " deep" + AFTER), FAILED, "lost, repeated or changed"),
        (trial(prompt="The sea is wide and very"), FAILED, "lost, repeated or changed"),
        (trial(text=AFTER), FAILED, "before the cut changed"),
        (trial(error="cannot be resumed"), FAILED, "cannot be resumed"),
        (trial(finish_reasons=[]), FAILED, "0 finish reasons"),
        (trial(ids={"a", "b"}), FAILED, "id of the response"),
        (trial(prompt=[1, 2]), NOT_TESTED, "/v1/detokenize"),
        (call('{"text": "very deep\\nand full"}'), RESUMED, "worker 0 -> 1"),
        (call('{"text": "very and full"}'), FAILED, "lost, repeated or changed"),
        (call('{"text": "very{"text": "very"}'), FAILED, "not a JSON object"),
        (call('{"text": "very', finish_reasons=["length"]), NOT_TESTED, "token limit"),
        (Trial(Case(CHAT, Part.TOOL_CALL), Output(CHAT, text=BEFORE)), NOT_TESTED, "wrote no tool call"),
    ],
)
def test_only_a_whole_response_that_was_cut_counts_as_resumed(judged, outcome, detail):
    result = judge([judged])
    assert result.outcome is outcome and detail in result.detail


def test_only_the_last_request_forces_a_call_and_enforces_its_schema():
    requests = requests_for(Case(RESPONSES, Part.TOOL_CALL), facts_of({"model_path": "m"}), "Write.")
    assert [(one.get("tool_choice"), one["tools"][0].get("strict")) for one in requests] == [
        (None, None),
        ("required", True),
    ]


def test_reasoning_that_continues_as_text_fails_the_second_time():
    leaked = trial(Part.REASONING, reasoning=BEFORE, text=AFTER)
    assert [judge([leaked] * count).outcome for count in (1, 2)] == [NOT_TESTED, FAILED]


@pytest.mark.parametrize(
    ("part", "delivered", "following", "cuts"),
    [
        (Part.TEXT, {"text": BEFORE}, {"text": BEFORE + AFTER}, True),
        (Part.TEXT, {"text": "The"}, {"text": BEFORE}, False),
        (Part.REASONING, {"reasoning": BEFORE}, {"reasoning": BEFORE + "\n", "text": AFTER}, False),
        (Part.TOOL_CALL, {"calls": [ToolCall("f")]}, {"calls": [ToolCall("f", '{"a"')]}, False),
        (Part.TOOL_CALL, {"calls": [ToolCall("f")]}, {"calls": [ToolCall("f", '{"a": 1}')]}, True),
        (Part.TOOL_CALL, {}, {"calls": [ToolCall("f", '{"a": 1}')]}, False),
    ],
)
def test_a_cut_has_some_of_the_part_on_both_sides(part, delivered, following, cuts):
    assert cuts_between(part, Output(CHAT, **delivered), Output(CHAT, **following)) is cuts


@pytest.mark.parametrize(
    ("api", "event"),
    [
        (CHAT, {"error": {"message": "why"}}),
        (CHAT, {"unknown": "why"}),
        (MESSAGES, {"type": "error", "error": {"message": "why"}}),
        (RESPONSES, {"type": "response.failed", "response": {"id": "a", "error": {"message": "why"}}}),
        (GENERATE, {"meta_info": {"finish_reason": {"type": "abort", "message": "why"}}}),
    ],
)
def test_an_error_event_of_each_api_is_found(api, event):
    (output := Output(api)).add(sse.encode(event))
    assert "why" in output.error


@pytest.mark.parametrize(
    ("outcomes", "blocked", "status"),
    [([RESUMED, NOT_TESTED], [], 0), ([RESUMED, FAILED], [], 1), ([RESUMED], ["POST /x"], 1), ([NOT_TESTED], [], 2)],
)
def test_a_run_passes_only_with_a_resume_and_without_a_failure(outcomes, blocked, status):
    assert summary([Result(Case(CHAT, Part.TEXT), outcome, "") for outcome in outcomes], blocked)[0] == status
