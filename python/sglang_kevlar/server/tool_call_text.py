"""Keeps the text that arrives in one chunk with the start of a tool call.

Several of SGLang's streaming parsers drop that text, among them ``qwen``, ``llama3`` and ``deepseekv3``. A chunk has
several tokens with speculative decoding, under load, and after a failover. So the parser gets the text first, and then
the call, as it would token by token.
"""

from __future__ import annotations

from itertools import pairwise

from sglang_kevlar.upstream.adapter import frontend_api


def split_before_calls(chunk: str, marker: str | None) -> list[str]:
    """Cut ``chunk`` wherever the start marker of a call begins, or may begin because the chunk ends within it."""
    if not marker or marker[0] not in chunk:
        return [chunk]
    starts = [index for index in range(1, len(chunk)) if marker.startswith(chunk[index : index + len(marker)])]
    return [chunk[start:end] for start, end in pairwise([0, *starts, len(chunk)])]


def install() -> None:
    frontend_api.split_tool_parser_input(split_before_calls)
