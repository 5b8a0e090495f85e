"""The self-check of the sampling guard passes only if a NaN aborts its request in a prefill and in a decode step."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.worker.sampling_checks import check_sampling_guard  # noqa: E402
from sglang_kevlar.worker.self_check import InconclusiveError, WrongResultError  # noqa: E402


def run_check(guarded_steps: set[str], has_drafts: bool) -> None:
    """With a scheduler that notices a NaN only in ``guarded_steps``."""

    def result_of(request):
        params = request.sampling_params
        token, bias = next(iter((params.logit_bias or {0: 0.0}).items()))
        has_decode_nan = math.isnan(params.repetition_penalty) and params.max_new_tokens > 1
        step = "prefill" if math.isnan(bias) else "decode" if has_decode_nan else ""
        reason = SimpleNamespace(to_json=lambda: {"type": "abort" if step in guarded_steps else "length"})
        return SimpleNamespace(finished=lambda: True, finished_reason=reason, output_ids=[int(token)])

    scheduler = SimpleNamespace(
        tokenizer=None,
        page_size=1,
        model_config=SimpleNamespace(vocab_size=256),
        spec_algorithm=SimpleNamespace(is_none=lambda: not has_drafts),
    )
    steps, results = check_sampling_guard(scheduler), None
    while True:
        try:
            results = [*map(result_of, steps.send(results))]
        except StopIteration:
            return


@pytest.mark.parametrize("has_drafts", [False, True])
def test_the_check_passes_only_if_both_kinds_of_step_are_guarded(has_drafts):
    run_check({"prefill", "decode"}, has_drafts)
    with pytest.raises(WrongResultError):
        run_check({"decode"}, has_drafts)
    with pytest.raises(InconclusiveError if has_drafts else WrongResultError):
        run_check({"prefill"}, has_drafts)
