"""Computes the remainder of a grammar after a text, as EBNF, so that a worker can resume in the middle of a JSON
object.

xgrammar normalizes every regular expression, JSON schema, structural tag and EBNF into rules of one simple form.
`Rules` matches the text against them with stacks of symbols. Each remaining stack describes what may come next, and
becomes an alternative of the new ``root``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

#: A grammar that needs more stacks is too ambiguous to write out.
MAX_STACKS = 256
#: Bounds the expansion of left-recursive rules, which would never end.
MAX_EXPANSIONS = 20_000

_ESCAPE = r"\\(?:x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)"
_TOKEN = re.compile(
    rf'\s*(?:(?P<text>"(?:[^"\\]|{_ESCAPE})*")|(?P<class>\[(?:[^\]\\]|{_ESCAPE})*\])(?P<star>\*?)|(?P<ahead>\(=)'
    r"|(?P<mark>[()|])|(?P<name>[A-Za-z_][\w.-]*)(?:\{(?P<least>\d+), ?(?P<most>-?\d*)\})?)",
    re.DOTALL,
)
_UNIT = re.compile(rf"{_ESCAPE}|.", re.DOTALL)
#: One rule, which may span several lines.
_RULE = re.compile(r"^[\w.-]+ ::= .*(?:\n(?![\w.-]+ ::= ).*\S.*)*", re.MULTILINE)
_STRING = r'"((?:[^"\\]|\\.)*)"'
_CALL, _EXCLUDED = re.compile(rf"\({_STRING}, ([\w.-]+)\)"), re.compile(r"excludes=\((.*)\)")
_NAMED = {"n": "\n", "r": "\r", "t": "\t", "0": "\0", "a": "\a", "b": "\b", "f": "\f", "v": "\v", "e": "\x1b"}
#: The name of the original ``root`` in the new grammar.
_OLD_ROOT = "root_before_the_move"


class NotExpressibleError(Exception):
    """The remaining grammar cannot be written as EBNF. The message is a clause that says why."""


@dataclass(frozen=True)
class _Text:
    characters: str

    def written(self) -> str:
        return '"' + "".join(c if c.isascii() and c.isalnum() else f"\\U{ord(c):08x}" for c in self.characters) + '"'


@dataclass(frozen=True)
class _Class:
    source: str
    #: Whether the class may repeat any number of times.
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
class _Repeat:
    """A rule that repeats ``least`` to ``most`` times. A ``most`` of -1 is unbounded."""

    rule: _Rule
    least: int
    most: int

    def written(self) -> str:
        return f"{self.rule.written()}{{{self.least}, {self.most}}}"


@dataclass(frozen=True)
class _Dispatch:
    """Free text, in which some strings call a rule and others are forbidden (xgrammar's ``TagDispatch``)."""

    name: str
    #: The rule that each string triggers; None if the string is forbidden.
    strings: tuple[tuple[str, str | None], ...] = field(compare=False)
    #: Whether free text continues after a triggered rule.
    loops: bool = field(compare=False)
    #: The longest suffix of the text so far that is a prefix of one of the strings.
    begun: str = ""

    def after(self, character: str) -> tuple[_Dispatch, str | None, bool]:
        """The state after this character, the rule that it triggers if any, and whether it completes a string."""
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
        """The rules for a text that ends inside one of the strings: one rule for each proper prefix."""
        letters = sorted({character for string, _ in self.strings for character in string})
        others = "".join(f"\\U{ord(letter):08x}" for letter in letters)
        for begun in sorted({string[:end] for string, _ in self.strings for end in range(1, len(string))}):
            state = replace(self, begun=begun)
            alternatives = ['""', f"[^{others}] {self.name}"]
            for letter in letters:
                next_state, rule, complete = state.after(letter)
                if not complete:
                    alternatives.append(f"{_Text(letter).written()} {next_state.written()}")
                elif rule is not None:
                    alternatives.append(
                        f"{_Text(letter).written()} {_Rule(rule).written()} {self.name if self.loops else ''}"
                    )
            yield f"{state.written()} ::= {' | '.join(alternatives)}"


_Symbol = _Text | _Class | _Rule | _Repeat | _Dispatch


@dataclass(frozen=True, eq=False)
class _Stack:
    """The symbols still to match, top first. Equal stacks are interned (`Rules._push`)."""

    top: _Symbol
    below: _Stack | None


#: The empty stack.
_END: None = None


class Rules:
    def __init__(self, printed: str) -> None:
        """``printed``: a grammar as xgrammar prints it. Raises NotExpressibleError."""
        self._lines = _RULE.findall(printed)
        self._rules: dict[str, list[list[_Symbol]]] = {}
        for line in self._lines:
            name, _, right = line.partition(" ::= ")
            self._rules[name] = [[_dispatch(name, right)]] if right.startswith("TagDispatch(") else _alternatives(right)
        self._stacks: dict[tuple[_Symbol, int], _Stack] = {}
        self._expanded: dict[_Stack, frozenset[_Stack | None]] = {}

    def behind(self, text: str) -> str:
        """The EBNF for what may follow ``text``. Raises NotExpressibleError."""
        stacks: set[_Stack | None] = set(self._expand(self._push(_Rule("root"), _END)))
        for place, character in enumerate(text):
            after = {next_one for stack in stacks if stack for next_one in self._consume(stack, character)}
            if not after:
                raise NotExpressibleError(f"its grammar does not allow character {place + 1} of the delivered text")
            if len(after) > MAX_STACKS:
                raise NotExpressibleError("its grammar is too ambiguous")
            stacks = set().union(*(self._expand(stack) if stack else {_END} for stack in after))
        root = " | ".join(sorted(_sequence(stack) for stack in stacks))
        within = {stack.top for stack in stacks if stack and isinstance(stack.top, _Dispatch) and stack.top.begun}
        more = [rule for dispatch in within for rule in dispatch.rules()]
        return "\n".join([f"root ::= {root}", *map(_without_root, self._lines), *more]) + "\n"

    def _push(self, symbol: _Symbol, below: _Stack | None) -> _Stack:
        key = symbol, id(below)
        stack = self._stacks.get(key)
        if stack is None:
            stack = self._stacks[key] = _Stack(symbol, below)
        return stack

    def _expand(self, stack: _Stack) -> frozenset[_Stack | None]:
        """Expand rules until each resulting stack has a terminal on top."""
        known = self._expanded.get(stack)
        if known is not None:
            return known
        found: set[_Stack | None] = set()
        seen: set[_Stack | None] = set()
        pending: list[_Stack | None] = [stack]
        while pending:
            one = pending.pop()
            if one in seen:
                continue
            seen.add(one)
            if len(seen) > MAX_EXPANSIONS:
                raise NotExpressibleError("its grammar has a left-recursive rule")
            if one is None:
                found.add(_END)
                continue
            top, below = one.top, one.below
            if isinstance(top, _Rule):
                if top.name not in self._rules:
                    raise NotExpressibleError(f"its grammar has no rule {top.name}")
                for alternative in self._rules[top.name]:
                    deeper = below
                    for symbol in reversed(alternative):
                        deeper = self._push(symbol, deeper)
                    pending.append(deeper)
            elif isinstance(top, _Repeat):
                if top.most != 0:
                    rest = _Repeat(top.rule, max(0, top.least - 1), top.most - (top.most > 0))
                    pending.append(self._push(top.rule, self._push(rest, below)))
                if top.least == 0:
                    pending.append(below)
            else:
                found.add(one)
                if isinstance(top, _Dispatch) or (isinstance(top, _Class) and top.star):
                    pending.append(below)
        result = self._expanded[stack] = frozenset(found)
        return result

    def _consume(self, stack: _Stack, character: str) -> Iterator[_Stack | None]:
        top = stack.top
        if isinstance(top, _Text):
            if top.characters[0] == character:
                rest = top.characters[1:]
                yield self._push(_Text(rest), stack.below) if rest else stack.below
        elif isinstance(top, _Class) and top.has(character):
            yield stack if top.star else stack.below
        elif isinstance(top, _Dispatch):
            next_state, rule, complete = top.after(character)
            if not complete:
                yield self._push(next_state, stack.below)
            elif rule is not None:
                yield self._push(_Rule(rule), self._push(next_state, stack.below) if top.loops else stack.below)


def _dispatch(name: str, right: str) -> _Dispatch:
    calls: list[tuple[str, str | None]] = [(_unescape(string), rule) for string, rule in _CALL.findall(right)]
    excluded = _EXCLUDED.search(right)
    forbidden = re.findall(_STRING, excluded[1]) if excluded else []
    return _Dispatch(
        name, (*calls, *((_unescape(string), None) for string in forbidden)), "loop_after_dispatch=true" in right
    )


def _alternatives(right: str) -> list[list[_Symbol]]:
    """Parse the right-hand side of a rule, such as ``((a b) | (c)) (=(d))``."""
    alternative: list[_Symbol] = []
    alternatives = [alternative]
    at, end = 0, len(right.rstrip())
    while at < end:
        found = _TOKEN.match(right, at)
        if found is None:
            raise NotExpressibleError(f"its grammar has a rule that cannot be parsed: {right[at : at + 40]}")
        at = found.end()
        if found["ahead"]:
            break  # a lookahead only saves xgrammar time; the other rules already imply it
        if found["mark"] == "|":
            alternative = []
            alternatives.append(alternative)
        elif found["text"]:
            if text := _unescape(found["text"][1:-1]):
                alternative.append(_Text(text))
        elif found["class"]:
            alternative.append(_Class(found["class"], bool(found["star"]), _ranges(found["class"])))
        elif found["name"]:
            if right[at : at + 1] == "(":
                raise NotExpressibleError(f"its grammar has a construct that EBNF lacks: {found['name']}")
            rule = _Rule(found["name"])
            alternative.append(_Repeat(rule, int(found["least"]), int(found["most"] or -1)) if found["least"] else rule)
    return alternatives


def _unescape(source: str) -> str:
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
    """The rule with ``root`` renamed."""
    name, _, right = line.partition(" ::= ")
    parts, at = [], 0
    for found in _TOKEN.finditer(right):
        if found["name"] == "root":
            parts += [right[at : found.start("name")], _OLD_ROOT]
            at = found.end("name")
    return f"{_Rule(name).written()} ::= {''.join(parts)}{right[at:]}"


def remaining_grammar(params: Any, text: str, json_flags: dict[str, Any]) -> str:
    """The EBNF for what may follow ``text`` under the grammar of these sampling parameters. Raises NotExpressibleError.

    ``json_flags``: the xgrammar arguments with which the worker compiles JSON schemas.
    """
    import xgrammar

    if text.endswith("\N{REPLACEMENT CHARACTER}"):
        raise NotExpressibleError("the delivered text ends inside a character")
    try:
        if params.structural_tag:
            grammar = xgrammar.Grammar.from_structural_tag(_upgrade_tag(params.structural_tag))
        elif params.json_schema == "$$ANY$$":
            grammar = xgrammar.Grammar.builtin_json_grammar()
        elif params.json_schema:
            grammar = xgrammar.Grammar.from_json_schema(params.json_schema, **json_flags)
        elif params.regex:
            grammar = xgrammar.Grammar.from_regex(params.regex)
        else:
            grammar = xgrammar.Grammar.from_ebnf(params.ebnf)
        return Rules(str(grammar)).behind(text)
    except RuntimeError as error:  # raised by xgrammar
        raise NotExpressibleError(f"its grammar cannot be compiled in the router: {error}") from error


def _upgrade_tag(tag: str) -> str:
    """Convert a structural tag to xgrammar's current format. Clients may send the legacy one."""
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
