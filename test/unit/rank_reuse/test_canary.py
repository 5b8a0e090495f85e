"""How two runs of the canary are compared."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.rank_reuse.canary import (  # noqa: E402
    FLOAT32_ROUNDING,
    MAX_NOISE,
    MIN_TOLERANCE,
    ROUNDING,
    Canary,
    Reference,
    difference,
    shortfall,
)
from sglang_kevlar.worker.self_check import NoGainError  # noqa: E402

FIRST = [{5: -1.0, 6: -1.05}, {7: -0.5, 8: -2.0}]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (FIRST, 0.0),
        ([FIRST[0], {7: -0.8, 8: -9.0}], 0.3),
        ([{6: -1.0, 5: -1.02}, {1: -0.1}], 0.05),  # a near tie has flipped, so the next context differs
        ([{9: -1.0, 6: -1.05}, FIRST[1]], math.inf),  # another token with the same logprob
        ([FIRST[0], {7: math.nan, 8: math.nan}], math.inf),
    ],
)
def test_runs_differ_by_the_logprobs_of_their_chosen_tokens(other, expected: float) -> None:
    assert difference([FIRST], [other]) == difference([other], [FIRST]) == pytest.approx(expected)


def test_a_refused_canary_differs_and_the_tolerance_follows_the_noise() -> None:
    assert difference([FIRST], []) == math.inf
    assert Reference("", [FIRST], 0.0).tolerance == MIN_TOLERANCE and Reference("", [FIRST], 0.1).tolerance > 0.2


@pytest.mark.parametrize(
    ("tokens", "expected"), [([5, 7], 0.0), ([6, 1], 0.05), ([5, 8], 1.5), ([5, 9], math.inf), ([9, 7], math.inf)]
)
def test_tokens_without_logprobs_fall_short_by_their_first_difference(tokens, expected: float) -> None:
    assert shortfall(FIRST, tokens) == pytest.approx(expected)


def canary_of(file, key: str = "weights", dtype: torch.dtype = torch.bfloat16) -> Canary:
    return Canary(SimpleNamespace(model_config=SimpleNamespace(dtype=dtype)), str(file), key)


def record(monkeypatch, file, noise: float) -> Canary:
    logprobs = iter([-1.0, -1.0 - noise])

    def run(canary, adapter):
        yield []
        return [[{1: next(logprobs)}]]

    monkeypatch.setattr(Canary, "_run", run)
    canary = canary_of(file)
    list(canary.record())
    return canary


def test_a_reference_is_recorded_up_to_the_noise_limit_and_not_beyond(monkeypatch, tmp_path) -> None:
    record(monkeypatch, tmp_path / "quiet", MAX_NOISE)
    assert canary_of(tmp_path / "quiet").references[None].noise == MAX_NOISE
    assert not canary_of(tmp_path / "quiet", "other weights").references
    with pytest.raises(NoGainError, match="no reset could be trusted"):
        record(monkeypatch, tmp_path / "noisy", MAX_NOISE + 0.01)
    assert not (tmp_path / "noisy").exists()


def test_the_reference_of_another_process_allows_for_rounding(monkeypatch, tmp_path) -> None:
    assert record(monkeypatch, tmp_path / "file", 0.0).references[None].tolerance == MIN_TOLERANCE
    assert canary_of(tmp_path / "file").references[None].tolerance == ROUNDING
    assert canary_of(tmp_path / "file", dtype=torch.float32).references[None].tolerance == FLOAT32_ROUNDING


def test_no_reset_passes_without_a_reference(tmp_path) -> None:
    with pytest.raises(StopIteration, match="no reference"):
        next(canary_of(tmp_path / "none").compare())
