"""Leaves Claude Code's attribution line out of the prefix by which a request is routed. The prompt keeps the line.

The line begins the system prompt, and has a checksum that changes in every request. No two turns of a session would
share a prefix.
"""

from __future__ import annotations

from array import array
from typing import Any

_START = "x-anthropic-billing-header:"
_MAX_LINE_TOKENS = 256


def text_without(text: str) -> str:
    return text.partition("\n")[2] if text.startswith(_START) else text


class AttributionLine:
    """Finds the line among a prompt's tokens, wherever the chat template has put it."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        # The first and the last token depend on the text around them.
        self._start = array("q", tokenizer.encode(_START, add_special_tokens=False)[1:-1]).tobytes()

    def tokens_without(self, tokens: array[int]) -> array[int]:
        if not self._start or (start := tokens.tobytes().find(self._start) // tokens.itemsize) < 0:
            return tokens
        line = enumerate(tokens[start : start + _MAX_LINE_TOKENS], start)
        end = next((index for index, token in line if "\n" in self._tokenizer.decode([token])), start)
        return tokens[:start] + tokens[end:]
