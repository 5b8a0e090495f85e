"""Sampling parameters for a worker that gets the delivered tokens in its prompt."""

from __future__ import annotations

import pytest

from sglang_kevlar.router.relay.resume import sampling, usage
from sglang_kevlar.router.shared.carry_over import History, carry_over
from sglang_kevlar.router.workers.server_info import facts_of

NEW = facts_of({"model_path": "m", "version": "1.0.1"})
OLD = facts_of({"model_path": "m", "version": "0.5.23"})
DETERMINISTIC = facts_of({"model_path": "m", "version": "0.5.23", "enable_deterministic_inference": True})


@pytest.mark.parametrize(
    ("params", "facts", "is_repeatable", "accepts_seed"),
    [
        ({"temperature": 0}, OLD, True, False),
        ({"top_k": 1}, NEW, True, False),
        ({"seed": 0}, NEW, True, False),
        ({"seed": 0}, OLD, False, False),
        ({"temperature": "hot"}, NEW, False, True),
        ({}, DETERMINISTIC, True, False),
    ],
)
def test_a_seed_is_added_only_where_it_makes_a_request_repeatable(params, facts, is_repeatable, accepts_seed):
    assert sampling.is_repeatable(params, facts) == is_repeatable
    assert sampling.accepts_seed(params, facts) == accepts_seed


@pytest.mark.parametrize(("facts", "bias"), [(NEW, {"5": -0.5, "6": -1.0}), (OLD, {"5": 0.0, "6": -1.0, "9": -0.5})])
def test_frequency_penalty_becomes_a_logit_bias_with_the_token_counts_of_the_release(facts, bias):
    given = {"frequency_penalty": 0.5, "logit_bias": {"5": 0.5}}
    rest = carry_over(given, History([8, 9], [6, 5, 6, 5]), facts)
    assert rest.refresh_after is None
    assert rest.params["logit_bias"] == bias
    assert given["logit_bias"] == {"5": 0.5}


def test_token_limits_are_reduced_but_never_below_zero():
    params = {"max_tokens": 10, "min_tokens": 3, "max_completion_tokens": None}
    rest = carry_over(params, History([], [1, 2, 3, 4]), NEW)
    assert rest.params == {"max_tokens": 6, "min_tokens": 0, "max_completion_tokens": None}


@pytest.mark.parametrize(("text", "length"), [("", 0), ("xa", 1), ("aaa", 2), ("aab", 0), ("x<en", 3)])
def test_partial_stop_string_at_the_end_of_the_text_is_found(text, length):
    assert sampling.Stops({"stop": ["aab", "<end>", ""]}).partial_length(text) == length


def test_stop_match_counts_only_if_it_ends_in_new_text():
    stops = sampling.Stops({"stop": "ab", "stop_regex": r"\d{3}"})
    assert [stops.match("xaby", checked) for checked in (0, 2, 3)] == ["ab", "ab", None]
    assert [stops.match("x123y", checked) for checked in (3, 4)] == [r"\d{3}", None]
    assert stops.trim("xaby", "ab") == "x"
    assert stops.trim("x123y", r"\d{3}") == "x123y"
    assert sampling.Stops({"stop": "ab", "no_stop_trim": True}).trim("xaby", "ab") == "xab"


@pytest.mark.parametrize(("version", "trimmed"), [("1.0.1", "1 x2y"), ("1.0.2+cu130", "1 x"), ("1.0.10", "1 x")])
def test_a_pattern_is_trimmed_at_its_newest_match_from_1_0_2_on(version: str, trimmed: str) -> None:
    stops = sampling.Stops({"stop_regex": r"\d"}, facts_of({"model_path": "m", "version": version}))
    assert stops.trim("1 x2y", r"\d", checked=3) == trimmed


@pytest.mark.parametrize(
    ("version", "by_default", "include_usage", "has_usage"),
    [
        ("1.0.1", True, None, True),
        ("1.0.1", True, False, False),
        ("0.5.23", True, False, True),
        ("0.5.23", False, None, False),
        ("0.5.23", False, True, True),
    ],
)
def test_resumed_stream_includes_usage_as_its_release_does(version, by_default, include_usage, has_usage):
    facts = facts_of({"model_path": "m", "version": version, "stream_response_default_include_usage": by_default})
    assert usage.wants_usage({"stream_options": {"include_usage": include_usage}}, facts) == has_usage
