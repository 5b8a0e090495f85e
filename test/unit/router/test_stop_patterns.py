"""A client's ``stop_regex`` cannot block the router after a failover."""

import pytest

from sglang_kevlar.router.relay.resume.sampling import Stops
from sglang_kevlar.router.shared import stop_patterns
from sglang_kevlar.router.shared.errors import CannotResumeError


def test_stop_regex_that_backtracks_exponentially_fails_the_resume():
    with pytest.raises(CannotResumeError, match="stop_regex"):
        Stops({"stop_regex": r"(\w+\s*)+:"}).match("a sentence without a colon " * 5, checked=0)


def test_total_time_of_many_fast_searches_is_bounded(monkeypatch):
    monkeypatch.setattr(stop_patterns, "MAX_TOTAL_S", 0.05)
    patterns = stop_patterns.StopPatterns([r".*END"])
    assert patterns.first_match("the END") == r".*END"
    with pytest.raises(CannotResumeError):
        for _ in range(1_000_000):
            patterns.first_match("x" * 500)
