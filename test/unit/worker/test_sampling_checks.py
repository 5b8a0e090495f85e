"""The self-check of forced decode, on a scripted model. test/e2e/test_forced_decode_check.py uses a real one."""

from __future__ import annotations

import contextlib
import random
from array import array
from types import SimpleNamespace
from typing import Any

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang_kevlar.worker.sampling_checks import check_forced_decode  # noqa: E402
from sglang_kevlar.worker.self_check import WrongResultError  # noqa: E402

VOCABULARY = 256
SCHEDULER: Any = SimpleNamespace(tokenizer=None, page_size=1, model_config=SimpleNamespace(vocab_size=VOCABULARY))


def generate(request: Any, noise: float, rounding: random.Random, sees_forced_tokens: bool) -> Any:
    """The logits follow from the context, and every pass adds other noise."""
    delivered = resume.output_ids if (resume := getattr(request, "resume", None)) else []
    context, output = list(request.input_ids), array("q")
    while len(output) < request.sampling_params.max_new_tokens:
        model = random.Random(str(context))
        logits = [model.gauss(0, 3) + rounding.gauss(0, noise) for _ in range(VOCABULARY)]
        for token, bias in (request.sampling_params.logit_bias or {}).items():
            logits[int(token)] += bias
        sampled = logits.index(best := max(logits))
        output.append(delivered[len(output)] if len(output) < len(delivered) else sampled)
        context.append(output[-1] if sees_forced_tokens else sampled)
    scores = [logits[token] - best for token in request.token_ids_logprob or ()]
    return SimpleNamespace(
        output_ids=output,
        logprob=SimpleNamespace(output_token_ids_logprobs_val=[scores]),
        finished=lambda: True,
        finished_reason=SimpleNamespace(to_json=lambda: {"type": "length"}),
    )


def run_check(noise: float, seed: int, sees_forced_tokens: bool) -> None:
    steps, rounding, reqs = check_forced_decode(SCHEDULER), random.Random(seed), None
    with contextlib.suppress(StopIteration):
        while True:
            reqs = [generate(request, noise, rounding, sees_forced_tokens) for request in steps.send(reqs)]


@pytest.mark.parametrize("noise", [0.0, 0.1, 0.7], ids=["repeatable", "as in FP8", "as in FP4"])
def test_rounding_passes_and_a_model_that_misses_the_forced_tokens_fails(noise: float) -> None:
    for seed in range(5):
        run_check(noise, seed, sees_forced_tokens=True)
        with pytest.raises(WrongResultError, match="logprobs after the forced tokens are off"):
            run_check(noise, seed, sees_forced_tokens=False)
