"""The text of an answer of which a plain server makes only the end."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

#: Decoders put this for bytes that are no character, and for those of an incomplete one.
NO_CHARACTER = "\N{REPLACEMENT CHARACTER}"
#: A character has at most four bytes, and so at most four tokens.
MOST_TOKENS = 4
#: As many tokens are decoded again with new ones, because some decoders treat the first one in a special way.
_BEFORE = 5
#: a text that has had no complete character for so many tokens is none
_SEARCHED = 256

Decode = Callable[[Sequence[int]], str]


def complete(tokens: Sequence[int], decode: Decode) -> int:
    """How many of ``tokens`` end with a complete character. All, if there has been none for long."""
    begin = _character_begin(tokens, len(tokens), decode)
    for end in range(len(tokens), begin, -1):
        if not decode(tokens[begin:end]).endswith(NO_CHARACTER):
            return end
    return begin if len(tokens) - begin < _SEARCHED else len(tokens)


def may_end_within(tokens: Sequence[int], decode: Decode) -> bool:
    """Whether the last of ``tokens`` is no text by itself, so that a decoder has to know those before it."""
    return NO_CHARACTER in decode(tokens[-1:])


def _character_begin(tokens: Sequence[int], at: int, decode: Decode) -> int:
    """The last place up to ``at`` where a character begins for certain.

    Where each byte is a token (Llama 2, Gemma), decoders take all bytes in a row for no characters if one is missing.
    """
    begin = at
    while begin > max(0, at - _SEARCHED) and NO_CHARACTER in decode(tokens[begin - 1 : begin]):
        begin -= 1
    return begin


class StopRegexes:
    """Finds a match of ``stop_regex`` that begins before a move. The server sees only the tokens behind it."""

    #: so many tokens behind a move are looked at, at most
    MOST = 256

    def __init__(self, params: Any, decode: Decode) -> None:
        self._patterns = [re.compile(pattern) for pattern in params.stop_regex_strs or ()]
        self._length = min(params.stop_regex_max_len, self.MOST)
        self._decode = decode

    def match(self, tokens: Sequence[int], new: int, behind: int) -> tuple[int, str] | None:
        """How many tokens the answer has when it first matches, and what. ``new``: how many have just come."""
        for end in range(len(tokens) - new + 1, min(len(tokens), behind + self._length) + 1 if self._patterns else 0):
            tail = self._decode(tokens[max(0, end - self._length - 1) : end])
            if found := next((each.pattern for each in self._patterns if each.search(tail)), None):
                return end, found
        return None


class RestOfText:
    """Decodes what comes behind a part of a character. The server's own text begins in the middle of it."""

    def __init__(self, tokens: Sequence[int], end: int, decode: Decode) -> None:
        """``tokens``: all that are there. ``end``: how many of them end with a complete character."""
        self._decode = decode
        begin = _character_begin(tokens, max(0, end - _BEFORE), decode)
        self._tokens = list(tokens[begin:])
        self._decoded = end - begin

    @property
    def ends_within(self) -> bool:
        """Whether the last character is not complete."""
        return self._decoded < len(self._tokens)

    @property
    def is_over(self) -> bool:
        """Whether the server's own text is right from here on, if it sends some."""
        return not may_end_within(self._tokens, self._decode)

    def add(self, tokens: Sequence[int], reason: dict[str, Any] | None, keeps_stop: bool) -> str:
        """The new text. ``keeps_stop``: what ended the answer stays in its text."""
        self._tokens += tokens
        matched = None if reason is None or keeps_stop else reason.get("matched")
        if isinstance(matched, int) and self._tokens[-1:] == [matched]:
            self._tokens.pop()
        before = self._decode(self._tokens[: self._decoded])
        new = self._decode(self._tokens)[len(before) :]
        if reason is None and new.endswith(NO_CHARACTER):
            return ""
        del self._tokens[: _character_begin(self._tokens, max(0, self._decoded - _BEFORE), self._decode)]
        self._decoded = len(self._tokens)
        return new.partition(matched)[0] if isinstance(matched, str) and matched else new
