"""Reads the beginning of a JSON text, as a client has it when a stream is cut in a tool call or a structured output."""

from __future__ import annotations

import json
import re
from collections import deque
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError

#: One character of a string. The first half of a surrogate pair is none, unless something else follows it.
_CHARACTER = r'[^"\\]+|\\[^u]|\\u(?![dD][89abAB])\w{4}|\\u\w{4}\\u\w{4}|\\u\w{4}(?=[^\\]|\\[^u])'
#: Atomic groups, because before Python 3.11.5 a possessive repeat of a group can match too much.
_CHARACTERS = re.compile(rf"(?s)(?>(?:{_CHARACTER})*)")
#: A number or literal is complete only when something follows it.
_LEXEME = re.compile(r'(?s)\s*("(?>(?:[^"\\]+|\\.)*)"|[{}\[\]:,]|[^\s"{}\[\]:,]++(?=.))')
_LITERALS = ("true", "false", "null")
_CLOSERS = {"{": "}", "[": "]"}


@dataclass(frozen=True)
class JsonPrefix:
    #: the complete strings, numbers, literals and punctuation, as they were written
    lexemes: tuple[str, ...]
    #: the beginning of the next string, number or literal; empty if none has begun
    tail: str
    #: the brackets that would close the open arrays and objects, the innermost first
    closers: str

    @classmethod
    def of(cls, text: str) -> JsonPrefix:
        lexemes, closers, at = [], [], 0
        while found := _LEXEME.match(text, at):
            lexemes.append(lexeme := found[1])
            at = found.end()
            if lexeme in _CLOSERS:
                closers.append(_CLOSERS[lexeme])
            elif closers and lexeme == closers[-1]:
                closers.pop()
        if (tail := text[at:].lstrip()) in _LITERALS and closers:  # a chat template may spell it in another way
            lexemes, tail = [*lexemes, tail], ""
        return cls(tuple(lexemes), tail, "".join(reversed(closers)))

    @property
    def is_complete(self) -> bool:
        return bool(self.lexemes) and not self.closers

    def finished_members(self) -> dict[str, Any]:
        """Of an object: the members whose values are complete."""
        depth = end = 0
        for at, lexeme in enumerate(self.lexemes):
            depth += (lexeme in _CLOSERS) - (lexeme in _CLOSERS.values())
            if depth == 1 and at and (self.lexemes[at - 1] == ":" or lexeme in _CLOSERS.values()):
                end = at + 1
        text = "".join(self.lexemes[:end]) + "}"
        return dict(json.loads(text, strict=False)) if _is_json(text) else {}

    def completions(self, stand_in: str) -> tuple[list[str], str]:
        """One JSON text for each kind of thing that can follow, and the end of the prefix that those texts lack.

        ``stand_in``: digits, which take the place of the next key or value, or of the rest of the one that has begun.
        """
        written, left_out = "".join(self.lexemes) or "{", ""
        closers = self.closers if self.lexemes else "}"
        key = f'"{stand_in}":0'
        if self.tail.startswith('"'):
            characters, left_out = _split_string(self.tail)
            endings = [f'"{characters}{stand_in}"', f'"{characters}{stand_in}":0']
        elif self.tail:
            endings, left_out = [stand_in], self.tail
        else:
            values = (stand_in, f'"{stand_in}"')
            endings = ["", key, f",{key}", *(before + value for before in ("", ":", ",") for value in values)]
        return [text for ending in endings if _is_json(text := written + ending + closers)], left_out


def open_string(tail: str) -> str:
    """The value so far of a string whose JSON text begins with ``tail``. Raises ValueError."""
    return str(json.loads(f'"{_split_string(tail)[0]}"', strict=False))


def _split_string(tail: str) -> tuple[str, str]:
    """The whole characters after the opening quote, and what follows: half an escape, or the closing quote and more."""
    found = _CHARACTERS.match(tail, 1)
    assert found is not None
    return found[0], tail[found.end() :]


def _is_json(text: str) -> bool:
    try:
        json.loads(text, strict=False)
    except (ValueError, RecursionError):
        return False
    return True


def _is_same(one: str, other: str) -> bool:
    if one == other:
        return True
    if not (_is_json(one) and _is_json(other)):
        return False
    values: list[Any] = [json.loads(text, strict=False) for text in (one, other)]
    return bool(values[0] == values[1]) and isinstance(values[0], bool) == isinstance(values[1], bool)


class JsonReplayFilter:
    """A `ReplayFilter` that compares values, so the replay may have other whitespace, escapes and number formats."""

    def __init__(self, delivered: str) -> None:
        prefix = JsonPrefix.of(delivered)
        self._lexemes = deque(prefix.lexemes)
        #: what the client has after those lexemes; whitespace if no further lexeme has begun
        self._tail = prefix.tail or delivered[len(delivered.rstrip()) :]
        #: the replay's text that has not been compared
        self._pending = ""

    @property
    def has_caught_up(self) -> bool:
        return not self._lexemes and not self._tail.strip()

    def new_part(self, piece: str) -> str:
        """The text that continues what the client has. Raises ReplayDivergedError."""
        if not (self._lexemes or self._tail):
            return piece
        text, at = self._pending + piece, 0
        while self._lexemes and (found := _LEXEME.match(text, at)):
            if not _is_same(self._lexemes.popleft(), found[1]):
                raise ReplayDivergedError
            at = found.end()
        self._pending = text[at:]
        if self._lexemes or (rest := self._after_tail(self._pending)) is None:
            return ""
        self._tail = self._pending = ""
        return rest

    def _after_tail(self, text: str) -> str | None:
        """None while ``text`` is too short to tell."""
        tail = self._tail
        if tail.strip():
            text = text.lstrip()
        if text.startswith(tail):
            return text[len(tail) :]
        if tail.startswith(text):
            return None
        if tail.isspace():
            return text.lstrip()
        if not (tail.startswith('"') and text.startswith('"')):
            raise ReplayDivergedError
        try:
            return _after_open_string(tail, text)
        except ValueError:
            raise ReplayDivergedError from None


def _after_open_string(tail: str, text: str) -> str | None:
    """`JsonReplayFilter._after_tail` for strings that are escaped differently. Raises ValueError if they differ."""
    delivered, half_escape = open_string(tail), _split_string(tail)[1]
    replayed, after = open_string(text), _split_string(text)[1]
    if replayed[: len(delivered)] != delivered[: len(replayed)]:
        raise ValueError
    if len(replayed) < len(delivered) + bool(half_escape):
        if after.startswith('"'):
            raise ValueError
        return None
    new, end_of_escape = replayed[len(delivered) :], ""
    if half_escape:
        units = new[0].encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
        escape, new = "".join(f"\\u{unit}" for unit in units), new[1:]
        if not escape.startswith(half_escape.lower()):
            raise ValueError
        end_of_escape = escape[len(half_escape) :]
    return end_of_escape + json.dumps(new, ensure_ascii=False)[1:-1] + after
