"""A JSON text that is cut anywhere: its completions, a replay in another spelling, and the schema that pins it."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xgrammar import Grammar
from xgrammar.testing import _is_grammar_accept_string as accepts

from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix, JsonReplayFilter
from sglang_kevlar.router.relay.resume.pinned_schema import is_pinnable, pin
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError

pytestmark = pytest.mark.gate

SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=6)
OBJECTS = st.dictionaries(st.text(max_size=3), VALUES, max_size=3)
SPELLINGS = st.fixed_dictionaries({"ensure_ascii": st.booleans(), "indent": st.sampled_from([None, 1])})


@given(OBJECTS, SPELLINGS, SPELLINGS, st.integers(1, 9), st.data())
def test_a_replay_in_any_spelling_completes_the_delivered_text(value, first, second, size, data):
    delivered, replay = json.dumps(value, **first), json.dumps(value, **second)
    delivered = delivered[: data.draw(st.integers(0, len(delivered)))]
    known = JsonReplayFilter(delivered)
    whole = delivered + "".join(known.new_part(replay[at : at + size]) for at in range(0, len(replay), size))
    assert known.has_caught_up and json.loads(whole) == value
    assert first != second or whole == replay
    assert JsonPrefix.of(delivered).is_complete or JsonPrefix.of(delivered).completions("7")[0]


def test_half_of_an_escaped_surrogate_pair_is_too_short_to_compare():
    known = JsonReplayFilter('{"a": "\U00010000')
    assert "".join(map(known.new_part, json.dumps({"a": "\U00010000x"}))) == 'x"}'


@pytest.mark.parametrize(
    ("delivered", "replay"),
    [
        ('{"a": "xy', '{"a": "x"}'),
        ('{"a": "xy', '{"a": "xz"}'),
        ('{"a": 12', '{"a": 1}'),
        ('{"a": 1,', '{"a": 12, "b": 1}'),
        ('{"a": true,', '{"a": 1, "b": 1}'),
        ('{"a": "\\u00e', '{"a": "x"}'),
        ('{"a', '{"b": 1}'),
    ],
)
def test_a_replay_of_another_value_is_refused(delivered, replay):
    with pytest.raises(ReplayDivergedError):
        JsonReplayFilter(delivered).new_part(replay)


def record(**properties):
    return {"type": "object", "properties": properties, "required": list(properties)[:1]}


SCHEMA = record(
    name={"type": "string"},
    nick={"type": ["string", "null"], "maxLength": 9},
    year={"type": "integer", "minimum": 1900, "maximum": 2100},
    score={"type": "number"},
    color={"enum": ["red", "rose"]},
    pets={"type": "array", "items": {"anyOf": [{"$ref": "#/$defs/cat"}, {"type": "boolean"}]}, "maxItems": 3},
    extra={"type": "object"},
) | {"$defs": {"cat": record(lives={"type": "integer"})}}
SAMPLES = [
    {"name": 'é "a".\n', "year": 2024, "score": -3.25, "color": "rose", "pets": [{"lives": 9}, True]},
    {"name": "b", "nick": None, "year": 1999, "score": 31.5, "color": "red", "pets": [], "extra": {"k": [1]}},
    {"name": "b", "nick": "c", "score": 3.2, "pets": [False, {"lives": 10}]},
    {"name": "b", "nick": "cd", "year": 2000},
    {"name": "b"},
]
TEXTS = [json.dumps(sample, ensure_ascii=False) for sample in SAMPLES]


def with_17_digits(text):
    """How the XGrammar of SGLang 0.5 spells a constant."""
    return text.replace("3.2,", f"{3.2:.17g},")


def test_a_constant_that_is_replayed_with_17_digits_is_the_delivered_number():
    assert JsonReplayFilter("[3.2,").new_part(with_17_digits("[3.2, 1]")) == " 1]"


@pytest.mark.parametrize("text", TEXTS)
def test_a_pinned_schema_allows_exactly_the_samples_that_begin_with_the_delivered_text(text):
    for cut in range(1, len(text) + 1):
        delivered = text[:cut]
        grammar = Grammar.from_json_schema(json.dumps(pin(SCHEMA, delivered)))
        allowed = [other for other in TEXTS if accepts(grammar, other) or accepts(grammar, with_17_digits(other))]
        assert allowed == [other for other in TEXTS if other.startswith(delivered)], delivered


@pytest.mark.parametrize("delivered", ['{"other": ', '{"name": 1,', '{"name": "a", "color": "b', "[", "{]"])
def test_a_text_that_its_schema_does_not_allow_is_not_pinned(delivered):
    assert pin(SCHEMA, delivered) is None


def test_a_schema_that_refers_to_itself_forever_is_not_pinned():
    assert pin({"$ref": "#"}, "{") is None


def test_a_schema_with_a_pattern_needs_luck():
    assert is_pinnable(record(pattern={"type": "string"})) and not is_pinnable(record(a={"pattern": "x+"}))
