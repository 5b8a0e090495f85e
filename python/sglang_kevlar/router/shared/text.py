"""Detokenization and stop matching across a segment boundary, where the worker sees only the later output tokens."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from sglang_kevlar.router.shared.stop_patterns import StopPatterns

#: Decoders emit this for invalid bytes and for an incomplete character.
REPLACEMENT_CHARACTER = "\N{REPLACEMENT CHARACTER}"
#: A character has at most four bytes, and so at most four tokens.
MAX_TOKENS_PER_CHARACTER = 4
#: Earlier tokens that are decoded again with new ones, as in SGLang: some decoders treat the first token specially.
CONTEXT_TOKENS = 5
#: A ``stop_regex`` match is searched within this many characters on either side of a failover.
REGEX_WINDOW_CHARACTERS = 1024
#: After this many tokens without a complete character, the bytes are treated as invalid text.
_MAX_SEARCH_TOKENS = 256

Decode = Callable[[Sequence[int]], str]
SequenceT = TypeVar("SequenceT", str, list[int])


def common_start(sequences: Sequence[SequenceT]) -> SequenceT:
    """``sequences``: at least one."""
    low, high = min(sequences), max(sequences)
    return low[: next((at for at, (one, other) in enumerate(zip(low, high)) if one != other), len(low))]  # noqa: B905


def overlap(text: str, string: str) -> int:
    """The length of the longest end of ``text`` that is a proper prefix of ``string``."""
    tail = text[max(0, len(text) - len(string) + 1) :]
    at = tail.find(string[0])
    while at >= 0 and not string.startswith(tail[at:]):
        at = tail.find(string[0], at + 1)
    return 0 if at < 0 else len(tail) - at


def stop_span(text: str, checked: int, matched: str, is_pattern: bool) -> tuple[int, ...]:
    """The start and end of the first match that ends after ``checked`` characters; empty if there is none.

    An earlier match is in reasoning that ignores its stops. Raises CannotResumeError.
    """
    if is_pattern:
        return StopPatterns([matched]).span(matched, text, max(0, checked - REGEX_WINDOW_CHARACTERS), checked)
    at = text.find(matched, max(0, checked - len(matched) + 1))
    return () if at < 0 else (at, at + len(matched))


def complete(tokens: Sequence[int], decode: Decode) -> int:
    """The length of the longest prefix of ``tokens`` that ends with a complete character.

    Returns the full length if the last `_MAX_SEARCH_TOKENS` complete no character.
    """
    begin = _character_begin(tokens, len(tokens), decode)
    for end in range(len(tokens), begin, -1):
        if not decode(tokens[begin:end]).endswith(REPLACEMENT_CHARACTER):
            return end
    return begin if len(tokens) - begin < _MAX_SEARCH_TOKENS else len(tokens)


def may_end_mid_character(tokens: Sequence[int], decode: Decode) -> bool:
    """Whether the last token is not valid text by itself, so that a decoder needs the tokens before it."""
    return REPLACEMENT_CHARACTER in decode(tokens[-1:])


def _character_begin(tokens: Sequence[int], at: int, decode: Decode) -> int:
    """The last position up to ``at`` that is certainly a character boundary.

    With byte fallback (Llama 2, Gemma), decoders treat a whole run of byte tokens as invalid if one byte is missing.
    """
    begin = at
    while begin > max(0, at - _MAX_SEARCH_TOKENS) and REPLACEMENT_CHARACTER in decode(tokens[begin - 1 : begin]):
        begin -= 1
    return begin


class StopRegexes:
    """Finds a ``stop_regex`` match that starts before a segment boundary, which the worker cannot see."""

    #: At most this many tokens after the boundary are checked.
    MAX_TOKENS = 256

    def __init__(self, params: Any, decode: Decode) -> None:
        self._patterns = StopPatterns(params.stop_regex_strs or ())
        self._length = min(params.stop_regex_max_len, self.MAX_TOKENS)
        self._decode = decode

    def match(self, tokens: Sequence[int], new: int, behind: int, start: int = 0) -> tuple[int, str] | None:
        """The response's length at the first match, and the pattern.

        ``new``: how many tokens have just arrived. ``behind``: the offset of the segment boundary. ``start``: the first
        token at which a match may start.
        """
        if start >= behind:
            return None
        for end in range(len(tokens) - new + 1, min(len(tokens), behind + self._length) + 1 if self._patterns else 0):
            tail = self._decode(tokens[max(start, end - self._length - 1) : end])
            if found := self._patterns.first_match(tail):
                return end, found
        return None


class ResumedDecoder:
    """Decodes the tokens after an incomplete character, where the worker's own text starts mid-character."""

    def __init__(self, tokens: Sequence[int], end: int, decode: Decode) -> None:
        """``tokens``: all existing tokens. ``end``: the length of their prefix that ends with a complete character."""
        self._decode = decode
        begin = _character_begin(tokens, max(0, end - CONTEXT_TOKENS), decode)
        self._tokens = list(tokens[begin:])
        self._decoded = end - begin

    @property
    def ends_mid_character(self) -> bool:
        """Whether the last character is incomplete."""
        return self._decoded < len(self._tokens)

    @property
    def is_over(self) -> bool:
        """Whether any text that the worker sends from here on is correct."""
        return not may_end_mid_character(self._tokens, self._decode)

    def add(self, tokens: Sequence[int], reason: dict[str, Any] | None, keeps_stop: bool) -> str:
        """Decode more tokens, and return the new text. ``keeps_stop``: keep the matched stop token or string."""
        self._tokens += tokens
        matched = None if reason is None or keeps_stop else reason.get("matched")
        if isinstance(matched, int) and self._tokens[-1:] == [matched]:
            self._tokens.pop()
        before = self._decode(self._tokens[: self._decoded])
        new = self._decode(self._tokens)[len(before) :]
        if reason is None and new.endswith(REPLACEMENT_CHARACTER):
            return ""
        del self._tokens[: _character_begin(self._tokens, max(0, self._decoded - CONTEXT_TOKENS), self._decode)]
        self._decoded = len(self._tokens)
        return new.partition(matched)[0] if isinstance(matched, str) and matched else new
