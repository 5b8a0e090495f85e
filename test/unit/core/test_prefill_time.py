"""The model of prefill time learns a GPU's speed and a model's cost of attention, here from a simulated GPU."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from sglang_cpu.pacing import Pace
from sglang_kevlar.core.prefill_time import DEFAULT_PARITY_TOKENS, PARITY_RANGE, SAMPLES, Prefill, PrefillTime
from sglang_kevlar.worker.pass_times import PassTimes


def report(tokens: int, seconds: float) -> SimpleNamespace:
    return SimpleNamespace(total_prefill_uncached_tokens=tokens, total_prefill_busy_us=int(seconds * 1e6))


def predicted(model: PrefillTime, prefill: Prefill) -> float:
    return model.token_s * prefill.cost(model.parity_tokens)


@pytest.mark.parametrize("parameters", [1.5e9, 8e9, 32e9])
def test_the_passes_of_a_rank_predict_a_longer_context_although_some_were_delayed(parameters: float) -> None:
    pace, times = Pace(parameters=parameters, weight_bytes=2 * parameters), PassTimes()
    for chunk in range(12):
        times.on_launch("prefill", 2048, 24_576, 100.0 * chunk, Prefill.of([chunk * 2048], [2048]))
        times.on_result(100.0 * chunk + pace.pass_s([(chunk * 2048, 2048)]) * (1 if chunk % 3 else 5))
    predicted_s = predicted(times.prefill_time, Prefill.of([0], [100_000]))
    assert predicted_s == pytest.approx(pace.pass_s([(0, 100_000)]), rel=0.05)


@pytest.mark.parametrize(("long_s", "factor"), [(0.01, PARITY_RANGE), (1000.0, 1 / PARITY_RANGE)])
def test_an_implausible_cost_of_attention_is_bounded(long_s: float, factor: float) -> None:
    model = PrefillTime()
    model.on_prefill(Prefill.of([0], [2048]), 0.1)
    model.on_prefill(Prefill.of([50_000], [2048]), long_s)
    assert model.parity_tokens == DEFAULT_PARITY_TOKENS * factor and 0 < model.token_s < math.inf


def test_a_gpu_that_has_become_slower_is_followed_and_small_prefills_do_not_count() -> None:
    model = PrefillTime()
    for seconds in (0.1, *[0.4] * SAMPLES):
        model.on_prefill(Prefill(1000), seconds)
    model.on_prefill(Prefill(10), 1e-6)
    assert predicted(model, Prefill(1000)) == pytest.approx(0.4)


def test_load_reports_count_after_the_first_large_prefill_and_not_across_a_restart() -> None:
    model = PrefillTime()
    for tokens, seconds in ((0, 0.0), (2000, 60.0), (10, 0.1)):
        model.on_load_reports([report(tokens, seconds)])
    model.on_load_reports([])
    assert not model.token_s
    model.on_load_reports([report(4010, 2.1)])
    assert predicted(model, Prefill(1000)) == pytest.approx(0.5)


def test_a_large_prefill_before_the_first_load_report_has_compiled_the_kernels() -> None:
    model = PrefillTime()
    for tokens, seconds in ((2000, 60.0), (6000, 62.0)):
        model.on_load_reports([report(tokens, seconds)])
    assert model.usual_token_s == pytest.approx(2.0 / 4000)


def test_a_chunk_that_overlaps_the_previous_one_is_timed_from_its_result() -> None:
    pace, times, now = Pace(parameters=8e9, weight_bytes=16e9), PassTimes(), 0.0
    for chunk in range(13):
        times.on_launch("prefill", 2048, 24_576, now, Prefill.of([chunk * 2048], [2048]))
        if chunk:
            now += pace.pass_s([((chunk - 1) * 2048, 2048)])
            times.on_result(now)
    predicted_s = predicted(times.prefill_time, Prefill.of([0], [100_000]))
    assert predicted_s == pytest.approx(pace.pass_s([(0, 100_000)]), rel=0.05)


def test_a_prefill_that_seems_to_take_no_time_does_not_change_the_usual_time() -> None:
    time = PrefillTime()
    for seconds in (1.0, 0.01, 1.0):
        time.on_prefill(Prefill(1000), seconds)
    assert (time.token_s, time.usual_token_s) == pytest.approx((1e-5, 1e-3))
