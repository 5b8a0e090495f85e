"""A span costs nothing without a profiler, and is still part of a profile."""

from __future__ import annotations

import functools

import pytest

torch = pytest.importorskip("torch")

from sglang_kevlar.upstream.profiler_spans import record_only_while_profiling  # noqa: E402


@pytest.fixture
def result_class() -> type:
    class Result:
        @torch.profiler.record_function("copy")
        def copy(self, value, *, plus=0):
            return value + plus

    return Result


def test_no_span_is_entered_without_a_profiler(result_class, monkeypatch) -> None:
    record_only_while_profiling(result_class)
    monkeypatch.setattr(torch.profiler.record_function, "__enter__", lambda _: pytest.fail("entered a span"))
    assert result_class().copy(1, plus=2) == 3


def test_a_profile_has_the_span_once_even_after_a_second_scheduler_was_made(result_class) -> None:
    for _ in range(2):
        record_only_while_profiling(result_class)
    with torch.autograd.profiler.profile() as profile:
        assert result_class().copy(1, plus=2) == 3
    assert [event.name for event in profile.function_events] == ["copy"]


def test_a_plugins_wrapper_is_left_alone(result_class) -> None:
    wrapper = result_class.copy = functools.wraps(result_class.copy)(lambda *_: "wrapped")
    record_only_while_profiling(result_class)
    assert result_class.copy is wrapper
