"""Periodic work stays aligned to its interval, even if a timer fires early or late."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.ticks import until_next


@pytest.mark.parametrize(
    ("now", "next_one"), [(10.0, 10.25), (10.003, 10.25), (10.2, 10.25), (10.249, 10.5), (10.25, 10.5)]
)
def test_ticks_are_multiples_of_the_interval(now: float, next_one: float) -> None:
    assert now + until_next(now, 0.25) == pytest.approx(next_one)
