"""A streamed chat keeps the text that the engine outputs in one step with the start of a tool call."""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.server import Server

TEXT = "I will look it up"
OUTPUT = TEXT + r'<tool_call>\n\{"name": "lookup", "arguments": \{"word": "a"\}\}\n</tool_call>'
TOOL = {"type": "function", "function": {"name": "lookup", "parameters": {"type": "object"}}}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_text_in_the_chunk_of_a_call_reaches_the_client(models: Path, tmp_path: Path) -> None:
    body = {"model": "m", "messages": [{"role": "user", "content": "Look up a."}], "tools": [TOOL], "regex": OUTPUT}
    case = Case("call", "/v1/chat/completions", body | {"stream": True, "temperature": 0, "max_tokens": 200})
    flags = ("--tool-call-parser", "qwen", "--stream-interval", "200")
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:
        (choice,) = case.run(server.url).choices
    assert choice.text.strip() == TEXT
    assert choice.parts == {"tool call 0 function": "lookup", "tool call 0 arguments": '{"word": "a"}'}
