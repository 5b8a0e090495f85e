"""The circuit breaker under any sequence of attempts, each made as soon as the breaker allows it or later."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from sglang_kevlar.core.circuit_breaker import CircuitBreaker

FIRST, LONGEST = 300.0, 86400.0
#: For each attempt: its delay in seconds after the breaker allows it, and whether it succeeds.
_TRIES = st.lists(st.tuples(st.floats(0.0, 1e6), st.booleans()), max_size=60)


def test_breaker_backs_off_exponentially_and_resets_after_a_success() -> None:
    breaker = CircuitBreaker(2, FIRST, LONGEST)
    now, lengths = 0.0, []
    for _ in range(12):
        breaker.failed(now)
        lengths.append(max(0.0, breaker.open_until - now))
        now = max(now, breaker.open_until)
        assert not breaker.is_open(now)
    assert lengths[:5] == [0.0, 300.0, 600.0, 1200.0, 2400.0] and lengths[-1] == LONGEST
    breaker.succeeded()
    breaker.failed(now)
    assert not breaker.is_open(now)
    breaker.failed(now)
    assert breaker.open_until == now + FIRST


@given(_TRIES, st.integers(1, 3))
def test_breaker_opens_after_consecutive_failures_for_a_bounded_time(
    tries: list[tuple[float, bool]], failures: int
) -> None:
    breaker = CircuitBreaker(failures, FIRST, LONGEST)
    now, in_a_row, since = 0.0, 0, 0.0
    for pause, works in tries:
        now = max(now, breaker.open_until) + pause
        assert not breaker.is_open(now)
        if works:
            breaker.succeeded()
            in_a_row = 0
        else:
            since = since if in_a_row else now
            in_a_row += 1
            breaker.failed(now)
        assert breaker.is_open(now) == (in_a_row >= failures)
        length = breaker.open_until - now
        # A method that has recovered is retried within the duration of its failure plus the first interval.
        assert length <= min(LONGEST, now - since + FIRST) + 1e-3


@given(st.lists(st.floats(0.0, 3600.0), min_size=1, max_size=200))
def test_permanent_failure_is_retried_once_per_longest_interval(pauses: list[float]) -> None:
    """At each crash, the method is either tried or skipped."""
    breaker = CircuitBreaker(2, FIRST, LONGEST)
    now, tries = 0.0, 0
    for pause in pauses * 5:
        now += pause
        if not breaker.is_open(now):
            tries += 1
            breaker.failed(now)
    assert tries <= 2 + math.ceil(math.log2(LONGEST / FIRST)) + now / LONGEST
