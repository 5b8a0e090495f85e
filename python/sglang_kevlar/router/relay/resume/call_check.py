"""Checks what ``/parse_function_call`` has read against the text that the model wrote.

That route and the parser of a stream are different code, and the route may change a string or drop a call without an
error. Two checks find both: each value must be written in the text (`checked_calls`), and each word of the text must
occur in the result (`lost_words`). Neither depends on how a model formats JSON.
"""

from __future__ import annotations

import ast
import json
import re
import unicodedata
import warnings
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from sglang_kevlar.router.relay.resume.tool_parsers import Others, Strings, ToolParser
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.shared.text import common_start

#: Stand-ins for the key and the value of two string arguments, from whose rendering `argument_pattern` learns.
SAMPLE_ARGUMENTS = {"k1846203957": "7351902846", "k2937465018": "8462013957"}

_LITERAL = re.compile(r""""(?>(?:[^"\\]+|\\.)*)"|'(?>(?:[^'\\]+|\\.)*)'""", re.DOTALL)
_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})|\\[\\bfnrt]")
_CONTROL_TOKEN = re.compile(r"<\|\w+\|>")
#: Numbers are left out, because a parser writes ``1.10`` as ``1.1``, and templates number the calls.
_WORD = re.compile(r"(?<![^\W_])[^\W\d_][^\W_]*")
#: Parsers and templates write these in place of each other.
_NULL_WORDS = frozenset({"null", "none", "nil"})
_QUOTES = ('"', "'", '\\"')
_NOT_JSON = object()


class InvalidCallError(CannotResumeError):
    """The model has finished a tool call in a way that the client cannot get. Another sample may do better."""


class ParsedCall(NamedTuple):
    name: str
    #: JSON
    arguments: str


def argument_pattern(rendering: str) -> re.Pattern[str] | None:
    """Matches an argument between tags, with the groups ``key`` and ``text``. None if strings are quoted literals.

    ``rendering``: of a call with `SAMPLE_ARGUMENTS`. Raises ValueError if it does not have them.
    """
    (key, value), (other_key, other_value) = SAMPLE_ARGUMENTS.items()
    before, rest = rendering.split(key, 1)
    to_value, rest = rest.split(value, 1)
    between, after = rest.split(other_value, 1)
    if to_value.endswith(('"', "'")):
        return None
    between = between.partition(other_key)[0]
    opening = common_start([before[::-1], between[::-1]])[::-1]
    closing = common_start([between, after.replace(other_key, key)])
    opening, closing = opening[max(opening.find("<"), 0) :], closing[: closing.rfind(">") + 1 or None]
    # Whitespace beside the value is exact, because any more of it belongs to the value.
    opening, to_value, closing = (_spaced(text).replace(key, "(?P=key)") for text in (opening, to_value, closing))
    return re.compile(rf'{opening}(?P<key>[^<>"/\n]+?){to_value}(?P<text>.*?)(?={closing})', re.DOTALL)


def _spaced(text: str) -> str:
    """A pattern for ``text`` with any whitespace between two tags."""
    return r">\s*<".join(map(re.escape, re.split(r">\s*<", text)))


def checked_calls(
    text: str,
    calls: Sequence[ParsedCall],
    schemas: Mapping[str, Any],
    pattern: re.Pattern[str] | None,
    parser: ToolParser,
) -> list[ParsedCall]:
    """``calls`` as the stream of ``parser`` has them. Raises InvalidCallError.

    ``schemas``: of the parameters, by the name of a tool. ``pattern``: see `argument_pattern`.
    """
    arguments = [_decoded(call.arguments) for call in calls]
    if not all(isinstance(each, dict) for each in arguments):
        raise InvalidCallError("the model wrote a tool call whose arguments are not a JSON object")
    if parser.strings is Strings.AS_PARSED:
        return list(calls)
    if pattern is None:
        if not set(_strings_in(arguments)) <= set(map(_value_of_literal, _LITERAL.findall(text))):
            raise _changed("a string")
        return list(calls)
    first_name = max(text.find(calls[0].name), 0)
    written = deque((found["key"].strip(), found["text"]) for found in pattern.finditer(text, first_name))
    checked = []
    for call, values in zip(calls, arguments, strict=True):
        schema = _object(schemas, call.name)
        members = []
        for key, parsed in values.items():
            if written and written[0][0] == key:
                declared = _object(_object(schema, "properties"), key)
                types = () if declared.keys() & parser.ignored_keywords else _types(declared, _object(schema, "$defs"))
                value = _checked_value(key, written.popleft()[1], parsed, types, parser)
            elif isinstance(parsed, str):
                raise _changed(f"the argument '{key}'")
            else:  # some formats have other tags for other types than strings
                value = _json(parsed)
            members.append(f"{_json(key)}: {value}")
        checked.append(ParsedCall(call.name, f"{{{', '.join(members)}}}"))
    if written:
        raise _changed(f"the argument '{written[0][0]}'")
    return checked


def _checked_value(key: str, text: str, parsed: Any, types: Collection[str] | None, parser: ToolParser) -> str:
    """The JSON of an argument that the model wrote as ``text``, and that the route read as ``parsed``."""
    is_known = parser.strings is Strings.AS_WRITTEN
    if is_known and (value := _streamed_value(text, parsed, types, parser)) is not None:
        return value
    if isinstance(parsed, str):
        # A stream that is known to differ from its route may read another type from this text.
        if parsed == text and not (is_known and _decoded(text) is not _NOT_JSON):
            return _json(text)
    elif _decoded(text) == parsed:
        return text
    elif isinstance(parsed, dict | list):
        if not is_known and (_value_of_literal(text) == parsed or "<" in text):  # or nested tags
            return _json(parsed)
    elif _value_of_literal(text) == parsed:  # such as True
        return _json(parsed)
    raise _changed(f"the argument '{key}'")


def _streamed_value(text: str, parsed: Any, types: Collection[str] | None, parser: ToolParser) -> str | None:
    """The JSON in the stream of a parser with `Strings.AS_WRITTEN`. None if its row does not say."""
    if parsed is None and parser.has_routes_nulls and (types or text == "null"):
        return _json(None)
    is_unquoted = parser.unquotes and text.startswith(_QUOTES)
    if types and {*types} - {"null"} == {"string"}:
        return _json(parsed if is_unquoted and "null" in types else text)
    if parser.others is Others.AS_PARSED:
        return _json(text if isinstance(parsed, str) else parsed)
    if types is None or "string" in types:
        return None
    decoded = _decoded(text)
    if types:
        return text if parser.others is Others.JSON and isinstance(decoded, dict | list) else None
    if parser.others is Others.JSON and decoded is not _NOT_JSON:
        return text
    return None if is_unquoted else _json(text)


def _types(schema: Any, definitions: Mapping[str, Any]) -> Collection[str] | None:
    """The JSON types that an argument may have. Empty if it has no schema, and None if that takes more to find out."""
    if not isinstance(schema, dict) or schema.keys() <= {"description", "title", "default"}:
        return ()
    if (name := str(schema.get("$ref")).removeprefix("#/$defs/")) in definitions:
        return _types(definitions[name], {})  # one step, so that a recursive schema ends
    if declared := schema.get("type"):
        return [str(each) for each in declared] if isinstance(declared, list) else [str(declared)]
    if isinstance(choices := schema.get("enum"), list) and all(isinstance(each, str) for each in choices):
        return ["string"]
    branches = schema.get("anyOf") or schema.get("oneOf")
    found = [_types(branch, definitions) for branch in branches] if isinstance(branches, list) else [None]
    return [name for types in found for name in types or ()] if all(found) else None


def lost_words(text: str, result: str, pattern: re.Pattern[str] | None, markup: Collection[str]) -> int:
    """How many words of ``text`` are missing in ``result``, such as the name and the keys of a dropped call.

    ``result``: the parsed texts, and the template's rendering of the parsed calls. ``pattern``: see `argument_pattern`.
    ``markup``: the words of the template's own markers, which may occur any number of times.
    """
    if pattern is not None:  # `checked_calls` judges the values, which a parser may convert
        text = pattern.sub(r" \g<key> ", text)
    return (Counter(word for word in words_of(text) if word not in markup) - Counter(words_of(result))).total()


def words_of(text: str) -> Iterator[str]:
    """The same however a string is escaped."""
    text = _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)) if escape[1] else " ", _CONTROL_TOKEN.sub(" ", text))
    words = _WORD.findall(unicodedata.normalize("NFKC", text).lower())
    return ("null" if word in _NULL_WORDS else word for word in words)


def _changed(what: str) -> InvalidCallError:
    return InvalidCallError(f"the worker's parser did not read {what} of a tool call as the model wrote it")


def _strings_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _strings_in(each)


def _value_of_literal(literal: str) -> object:
    """``literal``: of JSON or of Python."""
    try:
        return json.loads(literal, strict=False)
    except (ValueError, RecursionError):
        pass
    try:
        with warnings.catch_warnings(action="ignore"):  # about unknown escapes
            return ast.literal_eval(literal)
    except (SyntaxError, ValueError, TypeError, MemoryError, RecursionError):
        return _NOT_JSON


def _decoded(text: str) -> Any:
    try:
        return json.loads(text, parse_constant=int)  # which refuses NaN and Infinity
    except (ValueError, RecursionError):
        return _NOT_JSON


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _object(holder: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    return value if isinstance(value := holder.get(name), dict) else {}
