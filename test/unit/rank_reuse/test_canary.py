"""How two runs of the canary are compared."""

from __future__ import annotations

import math

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.rank_reuse.canary import MAX_NOISE, MIN_TOLERANCE, Canary, Reference, difference  # noqa: E402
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


def test_a_reference_is_recorded_up_to_the_noise_limit_and_not_beyond(monkeypatch, tmp_path) -> None:
    def record(name: str, noise: float) -> None:
        logprobs = iter([-1.0, -1.0 - noise])

        def run(canary):
            yield []
            return [[{1: next(logprobs)}]]

        monkeypatch.setattr(Canary, "_run", run)
        list(Canary(None, str(tmp_path / name), "weights").record())

    record("quiet", MAX_NOISE)
    assert Canary(None, str(tmp_path / "quiet"), "weights").reference.noise == MAX_NOISE
    assert Canary(None, str(tmp_path / "quiet"), "other weights").reference is None
    with pytest.raises(NoGainError, match="no reset could be trusted"):
        record("noisy", MAX_NOISE + 0.01)
    assert not (tmp_path / "noisy").exists()
