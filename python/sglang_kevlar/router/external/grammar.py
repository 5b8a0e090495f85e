"""What is left of a grammar behind a text, as EBNF. So a server can go on in the middle of a JSON object.

xgrammar turns every regular expression, JSON schema, structural tag and EBNF into rules of one simple form. `Rules`
follows the text through them with stacks of symbols. Each stack that remains says what may come next, and so becomes an
alternative of the new ``root``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

#: more stacks than this mean that the grammar is too ambiguous to be written down
MOST_STACKS = 256
#: a rule that begins with itself would be expanded for ever
MOST_EXPANSIONS = 20_000

_ESCAPE = r"\\(?:x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)"
_PART = re.compile(
    rf'\s*(?:(?P<text>"(?:[^"\\]|{_ESCAPE})*")|(?P<class>\[(?:[^\]\\]|{_ESCAPE})*\])(?P<star>\*?)|(?P<ahead>\(=)'
    r"|(?P<mark>[()|])|(?P<name>[A-Za-z_][\w.-]*)(?:\{(?P<least>\d+), ?(?P<most>-?\d*)\})?)",
    re.DOTALL,
)
_UNIT = re.compile(rf"{_ESCAPE}|.", re.DOTALL)
#: a rule, which may have several lines
_RULE = re.compile(r"^[\w.-]+ ::= .*(?:\n(?![\w.-]+ ::= ).*\S.*)*", re.MULTILINE)
_STRING = r'"((?:[^"\\]|\\.)*)"'
_CALL, _EXCLUDED = re.compile(rf"\({_STRING}, ([\w.-]+)\)"), re.compile(r"excludes=\((.*)\)")
_NAMED = {"n": "\n", "r": "\r", "t": "\t", "0": "\0", "a": "\a", "b": "\b", "f": "\f", "v": "\v", "e": "\x1b"}
#: what the old ``root`` is called beside the new one
_OLD_ROOT = "root_before_the_move"


class NotExpressibleError(Exception):
    """What is left of the grammar cannot be written as EBNF. The text says why, as half a sentence."""


@dataclass(frozen=True)
class _Text:
    characters: str

    def written(self) -> str:
        return '"' + "".join(c if c.isascii() and c.isalnum() else f"\\U{ord(c):08x}" for c in self.characters) + '"'


@dataclass(frozen=True)
class _Class:
    source: str
    #: whether it may come any number of times
    star: bool
    ranges: tuple[tuple[str, str], ...] = field(compare=False)

    def has(self, character: str) -> bool:
        return any(first <= character <= last for first, last in self.ranges) is not self.source.startswith("[^")

    def written(self) -> str:
        return self.source + "*" * self.star


@dataclass(frozen=True)
class _Rule:
    name: str

    def written(self) -> str:
        return _OLD_ROOT if self.name == "root" else self.name


@dataclass(frozen=True)
class _Times:
    """A rule that comes ``least`` to ``most`` times; -1: any number of times."""

    rule: _Rule
    least: int
    most: int

    def written(self) -> str:
        return f"{self.rule.written()}{{{self.least}, {self.most}}}"


@dataclass(frozen=True)
class _Dispatch:
    """Free text, in which some strings call a rule and others are forbidden (xgrammar's ``TagDispatch``)."""

    name: str
    #: the rule behind each string; None: it is forbidden
    strings: tuple[tuple[str, str | None], ...] = field(compare=False)
    #: whether free text goes on behind a rule
    loops: bool = field(compare=False)
    #: the end of the text so far, as far as it may become one of the strings
    begun: str = ""

    def after(self, character: str) -> tuple[_Dispatch, str | None, bool]:
        """The free text behind this character, the string that it completes, and whether that one calls a rule."""
        text = self.begun + character
        for string, rule in self.strings:
            if text.endswith(string):
                return replace(self, begun=""), rule, True
        starts = (text[at:] for at in range(len(text)))
        begun = next((one for one in starts if any(string.startswith(one) for string, _ in self.strings)), "")
        return replace(self, begun=begun), None, False

    def written(self) -> str:
        return f"{self.name}_behind_{self.begun.encode().hex()}" if self.begun else self.name

    def rules(self) -> Iterator[str]:
        """The rules for a text that ends in the middle of a string: one for each such beginning."""
        letters = sorted({character for string, _ in self.strings for character in string})
        others = "".join(f"\\U{ord(letter):08x}" for letter in letters)
        for begun in sorted({string[:end] for string, _ in self.strings for end in range(1, len(string))}):
            state = replace(self, begun=begun)
            ways = ['""', f"[^{others}] {self.name}"]
            for letter in letters:
                behind, rule, complete = state.after(letter)
                if not complete:
                    ways.append(f"{_Text(letter).written()} {behind.written()}")
                elif rule is not None:
                    ways.append(f"{_Text(letter).written()} {_Rule(rule).written()} {self.name if self.loops else ''}")
            yield f"{state.written()} ::= {' | '.join(ways)}"


_Symbol = _Text | _Class | _Rule | _Times | _Dispatch


@dataclass(frozen=True, eq=False)
class _Stack:
    """What has to come: the symbol on top first. Equal stacks are one object (`Rules._on`)."""

    top: _Symbol
    below: _Stack | None


#: Nothing has to come any more.
_END: None = None


class Rules:
    def __init__(self, printed: str) -> None:
        """``printed``: a grammar as xgrammar prints it. Raises NotExpressibleError."""
        self._lines = _RULE.findall(printed)
        self._rules: dict[str, list[list[_Symbol]]] = {}
        for line in self._lines:
            name, _, right = line.partition(" ::= ")
            self._rules[name] = [[_dispatch(name, right)]] if right.startswith("TagDispatch(") else _ways(right)
        self._stacks: dict[tuple[_Symbol, int], _Stack] = {}
        self._expanded: dict[_Stack, frozenset[_Stack | None]] = {}

    def behind(self, text: str) -> str:
        """The EBNF for what may follow ``text``. Raises NotExpressibleError."""
        stacks: set[_Stack | None] = set(self._expand(self._on(_Rule("root"), _END)))
        for place, character in enumerate(text):
            after = {next_one for stack in stacks if stack for next_one in self._consume(stack, character)}
            if not after:
                raise NotExpressibleError(f"its grammar does not allow character {place + 1} of what was delivered")
            if len(after) > MOST_STACKS:
                raise NotExpressibleError("its grammar is too ambiguous")
            stacks = set().union(*(self._expand(stack) if stack else {_END} for stack in after))
        root = " | ".join(sorted(_sequence(stack) for stack in stacks))
        within = {stack.top for stack in stacks if stack and isinstance(stack.top, _Dispatch) and stack.top.begun}
        more = [rule for dispatch in within for rule in dispatch.rules()]
        return "\n".join([f"root ::= {root}", *map(_without_root, self._lines), *more]) + "\n"

    def _on(self, symbol: _Symbol, below: _Stack | None) -> _Stack:
        key = symbol, id(below)
        stack = self._stacks.get(key)
        if stack is None:
            stack = self._stacks[key] = _Stack(symbol, below)
        return stack

    def _expand(self, stack: _Stack) -> frozenset[_Stack | None]:
        """The same as stacks that begin with characters, not with a rule."""
        known = self._expanded.get(stack)
        if known is not None:
            return known
        found: set[_Stack | None] = set()
        seen: set[_Stack | None] = set()
        left: list[_Stack | None] = [stack]
        while left:
            one = left.pop()
            if one in seen:
                continue
            seen.add(one)
            if len(seen) > MOST_EXPANSIONS:
                raise NotExpressibleError("its grammar has a rule that begins with itself")
            if one is None:
                found.add(_END)
                continue
            top, below = one.top, one.below
            if isinstance(top, _Rule):
                if top.name not in self._rules:
                    raise NotExpressibleError(f"its grammar has no rule {top.name}")
                for way in self._rules[top.name]:
                    deeper = below
                    for symbol in reversed(way):
                        deeper = self._on(symbol, deeper)
                    left.append(deeper)
            elif isinstance(top, _Times):
                if top.most != 0:
                    rest = _Times(top.rule, max(0, top.least - 1), top.most - (top.most > 0))
                    left.append(self._on(top.rule, self._on(rest, below)))
                if top.least == 0:
                    left.append(below)
            else:
                found.add(one)
                if isinstance(top, _Dispatch) or (isinstance(top, _Class) and top.star):
                    left.append(below)
        result = self._expanded[stack] = frozenset(found)
        return result

    def _consume(self, stack: _Stack, character: str) -> Iterator[_Stack | None]:
        top = stack.top
        if isinstance(top, _Text):
            if top.characters[0] == character:
                rest = top.characters[1:]
                yield self._on(_Text(rest), stack.below) if rest else stack.below
        elif isinstance(top, _Class) and top.has(character):
            yield stack if top.star else stack.below
        elif isinstance(top, _Dispatch):
            behind, rule, complete = top.after(character)
            if not complete:
                yield self._on(behind, stack.below)
            elif rule is not None:
                yield self._on(_Rule(rule), self._on(behind, stack.below) if top.loops else stack.below)


def _dispatch(name: str, right: str) -> _Dispatch:
    calls: list[tuple[str, str | None]] = [(_plain(string), rule) for string, rule in _CALL.findall(right)]
    excluded = _EXCLUDED.search(right)
    never = re.findall(_STRING, excluded[1]) if excluded else []
    return _Dispatch(name, (*calls, *((_plain(string), None) for string in never)), "loop_after_dispatch=true" in right)


def _ways(right: str) -> list[list[_Symbol]]:
    """Read the right side of a rule, such as ``((a b) | (c)) (=(d))``."""
    way: list[_Symbol] = []
    ways = [way]
    at, end = 0, len(right.rstrip())
    while at < end:
        found = _PART.match(right, at)
        if found is None:
            raise NotExpressibleError(f"its grammar has a rule that cannot be read: {right[at : at + 40]}")
        at = found.end()
        if found["ahead"]:
            break  # what follows must come after this rule. Other rules say so already; this one saves xgrammar time.
        if found["mark"] == "|":
            way = []
            ways.append(way)
        elif found["text"]:
            if text := _plain(found["text"][1:-1]):
                way.append(_Text(text))
        elif found["class"]:
            way.append(_Class(found["class"], bool(found["star"]), _ranges(found["class"])))
        elif found["name"]:
            if right[at : at + 1] == "(":
                raise NotExpressibleError(f"its grammar has a rule that EBNF has not: {found['name']}")
            rule = _Rule(found["name"])
            way.append(_Times(rule, int(found["least"]), int(found["most"] or -1)) if found["least"] else rule)
    return ways


def _plain(source: str) -> str:
    return "".join(map(_character, _UNIT.findall(source)))


def _character(unit: str) -> str:
    if unit[0] != "\\":
        return unit
    return chr(int(unit[2:], 16)) if len(unit) > 2 else _NAMED.get(unit[1], unit[1])


def _ranges(source: str) -> tuple[tuple[str, str], ...]:
    units = _UNIT.findall(source[2:-1] if source.startswith("[^") else source[1:-1])
    ranges = []
    at = 0
    while at < len(units):
        last = at + 2 if units[at + 1 : at + 2] == ["-"] and at + 2 < len(units) else at
        ranges.append((_character(units[at]), _character(units[last])))
        at = last + 1
    return tuple(ranges)


def _sequence(stack: _Stack | None) -> str:
    symbols = []
    while stack is not None:
        symbols.append(stack.top.written())
        stack = stack.below
    return " ".join(symbols) or '""'


def _without_root(line: str) -> str:
    """The rule as it is, with the other name for ``root``."""
    name, _, right = line.partition(" ::= ")
    parts, at = [], 0
    for found in _PART.finditer(right):
        if found["name"] == "root":
            parts += [right[at : found.start("name")], _OLD_ROOT]
            at = found.end("name")
    return f"{_Rule(name).written()} ::= {''.join(parts)}{right[at:]}"


def rest_of(params: Any, text: str, json_flags: dict[str, Any]) -> str:
    """The EBNF for what may follow ``text`` under the grammar of these sampling parameters. Raises NotExpressibleError.

    ``json_flags``: how the server reads JSON schemas, as arguments of xgrammar.
    """
    import xgrammar

    if text.endswith("\N{REPLACEMENT CHARACTER}"):
        raise NotExpressibleError("what was delivered ends within a character")
    try:
        if params.structural_tag:
            grammar = xgrammar.Grammar.from_structural_tag(_current(params.structural_tag))
        elif params.json_schema == "$$ANY$$":
            grammar = xgrammar.Grammar.builtin_json_grammar()
        elif params.json_schema:
            grammar = xgrammar.Grammar.from_json_schema(params.json_schema, **json_flags)
        elif params.regex:
            grammar = xgrammar.Grammar.from_regex(params.regex)
        else:
            grammar = xgrammar.Grammar.from_ebnf(params.ebnf)
        return Rules(str(grammar)).behind(text)
    except RuntimeError as error:  # of xgrammar
        raise NotExpressibleError(f"its grammar cannot be read here: {error}") from error


def _current(tag: str) -> str:
    """A structural tag in the form that xgrammar reads today. Clients may send an older one."""
    given = json.loads(tag)
    if "structures" not in given:
        return tag
    tags = [
        {
            "type": "tag",
            "begin": one["begin"],
            "content": {"type": "json_schema", "json_schema": one.get("schema") or {}},
            "end": one["end"],
        }
        for one in given["structures"]
    ]
    form = {"type": "triggered_tags", "triggers": given["triggers"], "tags": tags}
    return json.dumps({"type": "structural_tag", "format": form | {"at_least_one": given.get("at_least_one", False)}})
