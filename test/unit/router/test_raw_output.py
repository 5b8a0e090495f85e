"""The text that a model has written for a client's events, and how its further text is split without a parser."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sglang_kevlar.router.relay.resume import raw_chat
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece
from sglang_kevlar.router.relay.resume.output_format import START, OutputFormat
from sglang_kevlar.router.relay.resume.raw_output import RawOutput

CALL = "<tool_call>"
QWEN = OutputFormat("", "<think>\n", "\n</think>\n\n", before_call={START: CALL, REASONING: CALL, CONTENT: f"\n{CALL}"})
GLM = replace(QWEN, before_reasoning="\n<think>")
MINIMAX_M3 = OutputFormat("", "<mm:think>", "</mm:think>", before_content="</mm:think>")


@pytest.mark.parametrize(
    ("output", "pieces", "written"),
    [
        (QWEN, [(REASONING, "a"), (CONTENT, "b")], "<think>\na\n</think>\n\nb"),
        (QWEN, [(REASONING, "\na\n"), (CONTENT, "\n\nb")], "<think>\na\n</think>\n\nb"),
        (GLM, [(REASONING, "\na")], "\n<think>a"),
        (GLM, [(CONTENT, "\n"), (REASONING, "a")], "\n<think>a"),
        (MINIMAX_M3, [(CONTENT, "b")], "</mm:think>b"),
        (OutputFormat(added_content="<think>"), [(CONTENT, ""), (CONTENT, "<think>a")], "a"),
    ],
)
def test_whitespace_and_markers_are_where_the_model_wrote_them(output, pieces, written):
    assert "".join(output.written([Piece(*piece) for piece in pieces])) == written


def test_a_prompt_that_does_not_open_the_reasoning_leaves_the_start_marker_to_the_model():
    opened = OutputFormat("<think>", "", "</think>", before_content="</think>")
    assert opened.for_prompt("A:<think>") == opened
    assert opened.for_prompt("result").written([Piece(REASONING, "a")]) == ["<think>", "a"]


@pytest.mark.parametrize("size", [1, 3, 100])
@pytest.mark.parametrize(
    ("text", "reasoning", "content", "held"),
    [
        ("a < b</think>c <think> d</think> <tool", "a < b", "c <think> d</think> <tool", ""),
        ("a</think>b<tool_call>{} c", "a", "b", "<tool_call>{} c"),
        ("a<tool_call>{}", "a", "", "<tool_call>{}"),
        ("a <|x|> b</think>c", "a <|x|> b", "c", ""),
    ],
)
def test_text_is_released_up_to_the_first_marker_that_needs_a_parser(text, reasoning, content, held, size):
    raw = RawOutput(QWEN, REASONING, has_tools=True)
    pieces = [piece for at in range(0, len(text), size) for piece in raw.add(text[at : at + size])] + [*raw.end()]
    texts = ["".join(piece.text for piece in pieces if piece.kind == kind) for kind in (REASONING, CONTENT)]
    assert [*texts, raw.held] == [reasoning, content, held]


def test_plain_text_is_released_at_once():
    assert [*RawOutput(QWEN, CONTENT, has_tools=True).add("a <b")] == [Piece(CONTENT, "a <b")]


@pytest.mark.parametrize(
    ("schema", "is_valid"),
    [
        ({"type": "string"}, True),
        ({"type": "integer"}, False),
        ({"type": "no such type"}, False),
        ({"$ref": "elsewhere.json"}, False),
        ({"pattern": "^(a+)+$"}, False),  # would take longer than the test's timeout
    ],
)
def test_a_call_is_valid_only_if_its_schema_can_be_checked_in_time(schema, is_valid):
    assert raw_chat._is_valid(f'"{"a" * 60}b"', schema) == is_valid
