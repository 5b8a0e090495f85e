"""Text that is streamed in one chunk with the start of a tool call reaches the client, with SGLang's real parsers."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("sglang")

from sglang.srt.entrypoints.openai.protocol import Function, Tool
from sglang.srt.function_call.function_call_parser import FunctionCallParser

from sglang_kevlar.server import tool_call_text

TEXT, ARGUMENTS = "I will look it up: 1 < 2.", {"city": "Paris"}
TOOLS = [Tool(type="function", function=Function(name="weather", parameters={"type": "object"}))]
#: these drop the text in SGLang 1.0.1
PARSERS = ["qwen", "llama3", "deepseekv3", "deepseekv31", "trinity"]


@pytest.fixture(autouse=True)
def restored_parser(monkeypatch):
    for name in {"parse_stream_chunk", "parse_stream_segments"} & vars(FunctionCallParser).keys():
        monkeypatch.setattr(FunctionCallParser, name, getattr(FunctionCallParser, name))


def streamed(name, chunks):
    parser = FunctionCallParser(tools=TOOLS, tool_call_parser=name)
    parsed = [*map(parser.parse_stream_chunk, chunks), parser.parse_stream_end()]
    calls = [call for _, calls in parsed for call in calls]
    names, arguments = "".join(call.name or "" for call in calls), "".join(call.parameters for call in calls)
    return "".join(text for text, _ in parsed).strip(), names, json.loads(arguments)


@pytest.mark.parametrize("name", PARSERS)
def test_text_is_kept_wherever_the_chunk_with_the_call_begins(name):
    tool_call_text.install()
    tool_call_text.install()
    detector = FunctionCallParser(tools=TOOLS, tool_call_parser=name).detector
    form = detector.structure_info()("weather")
    # The form of DeepSeek V3.1 lacks the marker that opens the list of calls.
    call = detector.bot_token + form.begin.removeprefix(detector.bot_token) + json.dumps(ARGUMENTS) + form.end
    for start in range(len(TEXT)):
        assert streamed(name, [TEXT[:start], TEXT[start:] + call]) == (TEXT, "weather", ARGUMENTS)


def test_text_is_kept_if_its_chunk_ends_within_the_marker():
    tool_call_text.install()
    chunks = [TEXT + "<tool_call>", '\n{"name": "weather", "arguments": {"city": "Paris"}}\n</tool_call>']
    assert streamed("qwen", chunks) == (TEXT, "weather", ARGUMENTS)


@pytest.mark.parametrize(
    ("chunk", "marker", "pieces"),
    [
        ("", "<c>", [""]),
        ("a <b> c", "<c>", ["a <b> c"]),
        ("<c>a<c>b<c", "<c>", ["<c>a", "<c>b", "<c"]),
        ("a<c>", "", ["a<c>"]),
        ("a<c>", None, ["a<c>"]),
    ],
)
def test_a_chunk_is_split_only_before_markers(chunk, marker, pieces):
    assert tool_call_text.split_before_calls(chunk, marker) == pieces
