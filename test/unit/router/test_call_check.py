"""What the route of a tool call parser has read, checked against the text that the model wrote."""

from __future__ import annotations

import json
from functools import partial

import pytest

from sglang_kevlar.router.relay.resume import call_check, held_text
from sglang_kevlar.router.relay.resume.call_check import SAMPLE_ARGUMENTS, InvalidCallError, ParsedCall
from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix
from sglang_kevlar.router.relay.resume.tool_parsers import ToolParser, tool_parser

UNKNOWN, STRING = ToolParser(), {"type": "string"}
NULLABLE = {"anyOf": [STRING, {"type": "null"}]}


def tagged(arguments, name="f"):
    members = "".join(f"<key>{key}</key>\n<value>\n{text}\n</value>\n" for key, text in arguments.items())
    return f"<call>{name}\n{members}</call>"


PATTERN = call_check.argument_pattern(tagged(SAMPLE_ARGUMENTS))


def checked(text, parsed, parser=UNKNOWN, schema=STRING, pattern=PATTERN):
    calls = [ParsedCall("f", json.dumps(parsed))]
    schemas = {"f": {"properties": {"a": schema}, "$defs": {"object": {"type": "object"}}}}
    (call,) = call_check.checked_calls(text, calls, schemas, pattern, parser)
    return json.loads(call.arguments)


@pytest.mark.parametrize(
    ("written", "parsed"), [('{\n "v": 1.10}', '{"v": 1.1}'), ('"word"', "word"), ("null", "None"), ("a\n\n", "a")]
)
def test_a_changed_string_is_an_error_unless_the_parsers_stream_is_known(written, parsed):
    text = tagged({"a": written})
    with pytest.raises(InvalidCallError, match="the argument 'a'"):
        checked(text, {"a": parsed})
    assert checked(text, {"a": written}) == {"a": written}
    assert checked(text, {"a": parsed}, tool_parser("glm")) == {"a": written}
    assert checked(text, {"a": parsed}, tool_parser("muse")) == {"a": parsed}


@pytest.mark.parametrize(
    ("parser", "schema", "written", "parsed", "expected"),
    [
        ("glm", NULLABLE, "null", None, None),
        ("qwen4", STRING, "null", None, "null"),
        ("glm", {}, "5", 5, "5"),
        ("qwen4", {}, "5", "5", 5),
        ("glm", {}, "None", None, "None"),
        ("glm", {}, "null", None, None),
        ("minimax-m3", {}, "5", "5", "5"),
        ("glm", {"enum": ["1.10", "2"]}, "1.10", "1.1", "1.10"),
        ("qwen4", {"type": "boolean"}, "True", True, True),
        ("glm47", NULLABLE, '"word"', "word", "word"),
        ("glm", NULLABLE, '"word"', "word", '"word"'),
        ("minimax-m3", NULLABLE, "null", None, None),
        ("minimax-m3", {"type": ["string", "null"]}, "null", None, "null"),
        ("qwen4", {"$ref": "#/$defs/object"}, '{"b": 1}', '{"b": 1}', {"b": 1}),
        ("glm", {"$ref": "#/$defs/object"}, '{"b": 1}', {"b": 1}, '{"b": 1}'),
    ],
)
def test_the_type_of_an_argument_follows_the_parsers_stream(parser, schema, written, parsed, expected):
    assert checked(tagged({"a": written}), {"a": parsed}, tool_parser(parser), schema) == {"a": expected}


@pytest.mark.parametrize("schema", [{"type": ["string", "integer"]}, {"$ref": "#/$defs/a"}])
def test_json_in_an_argument_that_may_be_a_string_or_not_is_an_error(schema):
    with pytest.raises(InvalidCallError):
        checked(tagged({"a": "5"}), {"a": "5"}, tool_parser("qwen4"), schema)


@pytest.mark.parametrize(
    ("written", "parsed"),
    [({"a": "x", "b": "y"}, {"a": "x"}), ({"a": "x"}, {"a": "x", "b": "y"}), ({"a": "5"}, {"a": 6})],
)
def test_a_dropped_invented_or_changed_argument_is_an_error(written, parsed):
    with pytest.raises(InvalidCallError):
        checked(tagged(written), parsed, tool_parser("glm"), {"type": "integer"})


@pytest.mark.parametrize(("kind", "written", "parsed"), [("boolean", "yes", False), ("integer", "007", 7)])
def test_a_value_that_only_the_substitute_parser_converts_is_an_error(kind, written, parsed):
    with pytest.raises(InvalidCallError):
        checked(tagged({"a": written}), {"a": parsed}, tool_parser("qwen4"), {"type": kind})


@pytest.mark.parametrize("text", ['f{"a":["\\u00e9 \\/\\n"]}', 'f{ "a" : [ "é /\n" ] }', "f(a=['é /\\n'])"])
def test_quoted_strings_may_have_any_escapes_but_no_other_value(text):
    assert call_check.argument_pattern(f"f{json.dumps(SAMPLE_ARGUMENTS)}") is None
    assert checked(text, {"a": ["é /\n"]}, pattern=None) == {"a": ["é /\n"]}
    with pytest.raises(InvalidCallError):
        checked(text, {"a": ["é /"]}, pattern=None)


@pytest.mark.parametrize(
    ("text", "lost"),
    [
        (tagged({"b": "None", "a": "other words"}), 0),
        (tagged({"a": "x", "b": "y"}) * 2, 3),
        (tagged({"a": "x", "b": "y"}) + "All done.", 2),
    ],
)
def test_words_of_a_dropped_call_or_text_are_counted_as_lost(text, lost):
    assert call_check.lost_words(text, tagged({"a": "x", "b": "null"}), PATTERN, {"call", "key", "value"}) == lost


def test_the_format_of_json_loses_no_word():
    assert (
        call_check.lost_words('f{"b":1e5,"a":"\\u00e9t\\u00e9\\nx"}', 'f{"a": "été\\nx", "b": 100000.0}', None, ()) == 0
    )


def test_a_text_that_takes_too_long_to_check_is_an_error(monkeypatch):
    monkeypatch.setattr(held_text, "MAX_CHECK_S", 0.05)
    never_closed = "<key>a</key><value>\n" * 100_000
    with pytest.raises(InvalidCallError, match="too long"):
        held_text._in_time(partial(call_check.lost_words, never_closed, "", PATTERN, ()))


@pytest.mark.parametrize(
    ("delivered", "finished"),
    [
        ('{"a": "x", "b": "unfinished', {"a": "x"}),
        ('{"a": null', {"a": None}),
        ('{"a": [1, {"c": 2}], "b": {"d": "x"', {"a": [1, {"c": 2}]}),
        ('{"a": 1', {}),
        ("", {}),
    ],
)
def test_only_members_with_a_whole_value_are_finished(delivered, finished):
    assert JsonPrefix.of(delivered).finished_members() == finished
