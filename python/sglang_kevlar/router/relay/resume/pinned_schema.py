"""Narrows a JSON schema to the values whose text begins with what a client has received.

A worker can enter a grammar only at its start, so a value that was cut must be generated again. Under the narrowed
schema the grammar itself forces the delivered part, however the worker samples.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, TypeAlias

from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix, open_string

Schema: TypeAlias = dict[str, Any]

#: One character of a string's JSON text. XGrammar, SGLang's default, matches a ``pattern`` against that text. With
#: a negated class in place of these ranges, it would allow no escapes.
_ANY_CHARACTER = r'([ !#-\[\]-\U0010ffff]|\\["\\/bfnrt])'
_REGEX_SYNTAX = re.compile(r"[\\^$.|?*+()\[\]{}]")
#: A string that is cut under one of these keeps its schema, so it repeats only by luck.
_UNPINNABLE = ("pattern", "format")
#: A number that is cut may get this many more digits before its point.
_MORE_DIGITS = 15
_TYPES = {"string": (str,), "boolean": (bool,), "null": (type(None),), "integer": (int,), "number": (int, float)}


@dataclass
class _Container:
    is_object: bool
    #: by key, or by index
    members: dict[Any, _Value] = field(default_factory=dict)
    #: what the client has of the next key; an empty string after a comma. None if no further member has to follow.
    next_member: str | None = None
    is_closed: bool = False


@dataclass
class _Scalar:
    value: Any


@dataclass
class _Cut:
    #: the beginning of a string, number or literal; empty if the value has not begun
    text: str


_Value: TypeAlias = _Container | _Scalar | _Cut


def is_pinnable(schema: Any) -> bool:
    """Whether `pin` forces every delivered part of a value. Tolerates invalid schemas."""
    parts = [schema]
    while parts:
        if isinstance(part := parts.pop(), dict):
            if any(isinstance(part.get(keyword), str) for keyword in _UNPINNABLE):
                return False
            parts += part.values()
        elif isinstance(part, list):
            parts += part
    return True


def pin(schema: Schema, delivered: str) -> Schema | None:
    """The schema of the values of ``schema`` that begin with ``delivered``; None if no such value is known."""
    prefix = JsonPrefix.of(delivered)
    try:
        pinned = _Pinning(schema).pin(schema, _read(deque(prefix.lexemes), prefix.tail))
    except (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError):
        return None  # the schema and the text come from a client and a model
    return pinned and pinned | {name: schema[name] for name in ("$defs", "definitions") if name in schema}


def _read(lexemes: deque[str], tail: str) -> _Value:
    if not lexemes:
        return _Cut(tail)
    if (first := lexemes.popleft()) not in ("{", "["):
        return _Scalar(json.loads(first, strict=False))
    container = _Container(first == "{")
    has_comma = False
    while lexemes and lexemes[0] not in ("}", "]"):
        if has_comma := lexemes[0] == ",":
            lexemes.popleft()
            continue
        key = json.loads(lexemes.popleft(), strict=False) if container.is_object else len(container.members)
        if container.is_object and lexemes:
            lexemes.popleft()  # the colon
        member = container.members[key] = _read(lexemes, tail)
        if isinstance(member, _Cut) or (isinstance(member, _Container) and not member.is_closed):
            return container
    if lexemes:
        lexemes.popleft()
        container.is_closed = True
    elif tail and not container.is_object:
        container.members[len(container.members)] = _Cut(tail)
    elif tail or has_comma:
        container.next_member = open_string(tail) if tail else ""
    return container


class _Pinning:
    def __init__(self, root: Schema) -> None:
        self._root = root

    def pin(self, given: Any, value: _Value) -> Schema | None:
        if given is False:
            return None
        schema = self._resolved(given)
        if value == _Cut(""):
            return schema
        if branches := schema.pop("anyOf", None) or schema.pop("oneOf", None):
            return _any_of([self.pin(schema | self._resolved(branch), value) for branch in branches])
        if (options := [schema["const"]] if "const" in schema else schema.get("enum")) is not None:
            return _any_of([{"const": option} for option in options if _may_become(value, option)])
        types = schema.get("type") or [*_TYPES, "object", "array"]
        types = [types] if isinstance(types, str) else types
        if isinstance(value, _Scalar):
            fits = any(type(value.value) in _TYPES.get(name, ()) for name in types)
            return {"const": value.value} if fits else None
        if isinstance(value, _Cut):
            return _pin_cut(schema, types, value.text)
        if ("object" if value.is_object else "array") not in types:
            return None
        return self._pin_object(schema, value) if value.is_object else self._pin_array(schema, value)

    def _resolved(self, given: Any) -> Schema:
        """A copy without a reference or an ``allOf`` of one schema at its top."""
        schema = {} if given is True else dict(given)
        if (reference := schema.pop("$ref", None)) is not None:
            target = self._root
            for name in reference.split("/")[1:]:
                target = target[name]
            return self._resolved(target) | schema
        if len(schema.get("allOf", ())) == 1:
            return self._resolved(schema.pop("allOf")[0]) | schema
        return schema

    def _pin_object(self, schema: Schema, value: _Container) -> Schema | None:
        declared = schema.get("properties", {})
        # As in XGrammar, an object with declared properties has no others unless its schema says so.
        additional = schema.get("additionalProperties", not declared)
        pinned = {key: self.pin(declared.get(key, additional), member) for key, member in value.members.items()}
        if None in pinned.values():
            return None
        later, required = _remaining_properties(schema, pinned)

        def followed_by(rest: list[str], next_keys: list[str]) -> Schema:
            properties = pinned | {name: declared.get(name, additional) for name in rest}
            listed = [name for name in properties if name in pinned or name in required or name in next_keys]
            return {"type": "object", "properties": properties, "required": listed, "additionalProperties": additional}

        if value.is_closed:
            return None if required else followed_by([], []) | {"additionalProperties": False}
        if value.next_member is None:
            return followed_by(later, [])
        reachable = later[: next((at + 1 for at, name in enumerate(later) if name in required), len(later))]
        ways = [followed_by(later[at:], [key]) for at, key in enumerate(reachable) if key.startswith(value.next_member)]
        if ways or additional is False:
            return _any_of([*ways])
        if value.next_member:  # no grammar pins the beginning of an undeclared key, so the key ends here
            return followed_by([value.next_member, *later], [value.next_member])
        return followed_by(later, []) | {"minProperties": len(pinned) + 1}

    def _pin_array(self, schema: Schema, value: _Container) -> Schema | None:
        first, others = schema.get("prefixItems", []), schema.get("items", "prefixItems" not in schema)
        pinned = [self.pin(first[at] if at < len(first) else others, item) for at, item in value.members.items()]
        if None in pinned:
            return None
        if value.is_closed:
            return {"type": "array", "prefixItems": pinned, "items": False, "minItems": len(pinned)}
        least = max(len(pinned) + (value.next_member is not None), schema.get("minItems", 0))
        items = {"prefixItems": [*pinned, *first[len(pinned) :]], "items": others}
        return schema | {"type": "array", **items, "minItems": max(least, len(items["prefixItems"]))}


def _remaining_properties(schema: Schema, written: Collection[str]) -> tuple[list[str], list[str]]:
    """The declared properties that may follow those that are ``written``, and the ones among them that must."""
    names = list(schema.get("properties", {}))
    # A grammar writes properties in the order of their declaration, so those that were skipped cannot follow.
    later = names[max((at + 1 for at, name in enumerate(names) if name in written), default=0) :]
    required = [name for name in schema.get("required", ()) if name in names and name not in written]
    return [name for name in names if name in later or name in required], required


def _any_of(schemas: list[Schema | None]) -> Schema | None:
    possible = [schema for schema in schemas if schema is not None]
    return {"anyOf": possible} if len(possible) > 1 else next(iter(possible), None)


def _may_become(value: _Value, option: Any) -> bool:
    if isinstance(value, _Scalar):
        return bool(value.value == option)
    if isinstance(value, _Container):
        return isinstance(option, dict if value.is_object else list)
    if value.text.startswith('"'):
        return isinstance(option, str) and option.startswith(open_string(value.text))
    return json.dumps(option).startswith(value.text)


def _pin_cut(schema: Schema, types: list[str], text: str) -> Schema | None:
    if text.startswith('"'):
        return _pin_string(schema, text) if "string" in types else None
    if text[0] in "tfn":
        value = {"t": True, "f": False, "n": None}[text[0]]
        return {"const": value} if ("null" if value is None else "boolean") in types else None
    kind = next((name for name in ("number", "integer") if name in types), None)
    return kind and _pin_number(schema | {"type": kind}, text)  # type: ignore[return-value]


def _pin_string(schema: Schema, text: str) -> Schema:
    if any(keyword in schema for keyword in _UNPINNABLE):
        return schema
    value = open_string(text)
    written = json.dumps(value, ensure_ascii=False)[1:-1]
    pattern, length = _REGEX_SYNTAX.sub(r"\\\g<0>", written), len(value)
    if half_escape := re.search(r"(?<!\\)(?:\\\\)*\\(u\w{0,3})?$", text):
        digits = half_escape[1]
        pattern += rf"\\{digits}[0-9a-fA-F]{{{5 - len(digits)}}}" if digits else r'\\["\\/bfnrt]'
        length += 1
    least, most = max(0, schema.get("minLength", 0) - length), schema.get("maxLength")
    if most is not None and most <= length:
        return {"type": "string", "pattern": f"^{pattern}$"}
    count = f"{{{least},{'' if most is None else most - length}}}"
    return {"type": "string", "pattern": f"^{pattern}{_ANY_CHARACTER}{count}$"}


def _pin_number(schema: Schema, text: str) -> Schema | None:
    """The ranges of the numbers that begin with ``text``: 12 may become 12.5, 125 or 1250."""
    found = re.fullmatch(r"(-?)(\d+)(\.\d*)?", text)
    if found is None:
        return schema | {"exclusiveMaximum": 0} if text == "-" and "maximum" not in schema else schema
    sign, digits, fraction = found.groups()
    if fraction is None:
        scales = [10**more for more in range(_MORE_DIGITS - len(digits) + 1)] if digits != "0" else []
        spans = [(Decimal(digits) * scale, Decimal(scale)) for scale in scales or [1]]
    else:
        spans = [(Decimal(digits + fraction), Decimal(10) ** (1 - len(fraction)))]
    # The largest number below a bound. XGrammar writes six digits after the point.
    step = Decimal(1) if schema["type"] == "integer" else Decimal("1e-6")
    convert = int if schema["type"] == "integer" else float
    lowest = max(_bound(schema, "minimum", "-inf"), _bound(schema, "exclusiveMinimum", "-inf") + step)
    highest = min(_bound(schema, "maximum", "inf"), _bound(schema, "exclusiveMaximum", "inf") - step)
    ranges: list[Schema | None] = []
    for start, width in spans:
        end = start + max(Decimal(0), width - (step if start < 10**9 else 1))
        low, high = (-end, -start) if sign else (start, end)
        if (low := max(low, lowest)) <= (high := min(high, highest)):
            ranges.append({"type": schema["type"], "minimum": convert(low), "maximum": convert(high)})
    return _any_of(ranges)


def _bound(schema: Schema, keyword: str, default: str) -> Decimal:
    return Decimal(str(schema.get(keyword, default)))
