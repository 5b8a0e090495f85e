"""The self-checks of the sampling guard, of its kernels, and of forced decode."""

from __future__ import annotations

import math
import os
from array import array
from collections.abc import Generator
from statistics import fmean
from typing import TYPE_CHECKING, Any

import torch

from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.upstream import sampling_guard
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.messages import as_resumed
from sglang_kevlar.worker.self_check import (
    CannotCheckError,
    InconclusiveError,
    WrongResultError,
    abort_message,
    greedy,
    prompt_for,
    run_one,
)

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler

_NAN_VARIABLES = ("SGLANG_SANITIZE_NAN_LOGITS", "SGLANG_ENABLE_NAN_LOGITS_CHECK", "SGLANG_ENABLE_ASYNC_ASSERT")
#: a logit bias that decides the token
_DECISIVE_BIAS = 10_000.0
_GUARDED_TOKENS = 3
_DELIVERED_TOKENS = 4
#: Forced decode may differ from its control by this multiple of what the control differs from a prefill.
_ROUNDING_MULTIPLE = 2.0
#: In nats. One prefill may miss a rare rounding event, such as another choice of expert.
_MIN_TOLERANCE = 0.25


def check_sampling_kernel(device: str, vocabulary: int) -> CheckSteps:
    """The kernels must give what torch's operations give, for valid rows and each kind of invalid row."""
    yield from ()
    logits = torch.linspace(-20, 20, vocabulary, device=device).repeat(6, 1)
    logits[1:3] = -math.inf
    logits[2, -1], logits[3, -1], logits[4, 0], logits[5, vocabulary // 2] = 1.0, math.nan, math.inf, 1e30
    expected_logits = logits.clone()
    markers, expected = sampling_guard.kernels().guard(logits), sampling_guard.guard_with_torch(expected_logits)
    assert expected is not None
    if not (torch.equal(markers, expected) and torch.equal(logits, expected_logits)):
        raise WrongResultError("the guarded logits differ from those of torch's operations")
    for dtype in (torch.int32, torch.int64):  # samplers return either
        tokens = torch.arange(len(markers), dtype=dtype, device=device)
        marked = sampling_guard.kernels().mark(tokens, markers)
        if not torch.equal(marked, sampling_guard.mark_with_torch(tokens, markers)):
            raise WrongResultError("the marked tokens differ from those of torch's operations")


def check_sampling_guard(scheduler: Scheduler) -> CheckSteps:
    """Of two requests in one batch, only the one with a NaN logit must fail, in a prefill and in a decode step."""
    if own_handling := [name for name in _NAN_VARIABLES if os.environ.get(name, "").lower() not in ("", "0", "false")]:
        raise CannotCheckError(f"with {own_handling[0]} SGLang handles a NaN logit first")
    prompt = prompt_for(scheduler)
    if not (yield from _fails_alone(scheduler, prompt, greedy(prompt, 1, logit_bias={str(prompt[-1]): math.nan}))):
        raise WrongResultError("a request with a NaN logit got a token")
    # A repetition penalty applies only to tokens of the output, so this NaN first appears in a decode step.
    if not (yield from _fails_alone(scheduler, prompt, greedy(prompt, _GUARDED_TOKENS, repetition_penalty=math.nan))):
        if scheduler.spec_algorithm.is_none():
            raise WrongResultError("a request with a NaN logit in a decode step got a token")
        # The guard stays on, because it protects the prefills.
        raise InconclusiveError("a NaN logit goes unnoticed when this algorithm verifies its drafts")


def _fails_alone(
    scheduler: Scheduler, prompt: array[int], broken: TokenizedGenerateReqInput
) -> Generator[list[Any], list[Req], bool]:
    """Whether ``broken`` is aborted. Raises an error unless the healthy request in its batch gets its tokens."""
    token, length = prompt[-1], broken.sampling_params.max_new_tokens
    healthy, result = yield [greedy(prompt, length, logit_bias={str(token): _DECISIVE_BIAS}), broken]
    if abort_message(healthy) is not None and not scheduler.spec_algorithm.is_none():
        raise CannotCheckError(f"this algorithm may not support a logit bias: {abort_message(healthy)}")
    if abort_message(healthy) is not None or set(healthy.output_ids) != {token}:
        raise WrongResultError(f"a healthy request got {abort_message(healthy) or list(healthy.output_ids)}")
    return abort_message(result) is not None


def check_forced_decode(scheduler: Scheduler) -> CheckSteps:
    """After forced tokens, the model must predict what it predicts after sampling the same tokens itself.

    That control runs the same kernels on the same shapes, so it rounds alike however coarse the quantization is. For
    kernels that do not repeat themselves, a prefill of the same tokens shows how much rounding matters.
    """
    prompt = prompt_for(scheduler)
    scored = sorted(set(prompt))

    def scoring(request: TokenizedGenerateReqInput, cache_salt: str | None = None) -> TokenizedGenerateReqInput:
        request.return_logprob, request.token_ids_logprob, request.cache_salt = True, scored, cache_salt
        return request

    # Like the resumed request, the control begins with the KV of the prompt, and one more token.
    first = (yield from run_one(scoring(greedy(prompt, 1), "control"))).output_ids[0]
    control = yield from run_one(scoring(greedy(prompt + array("q", [first]), _DELIVERED_TOKENS), "control"))
    delivered = array("q", [first, *control.output_ids[: _DELIVERED_TOKENS - 1]])
    prefilled = yield from run_one(scoring(greedy(prompt + delivered, 1), "prefill"))

    # Without the bias, the resumed request would sample the delivered tokens even if nothing forced them.
    other = next((token for token in prompt if token not in delivered), prompt[0])
    biased = greedy(prompt, _DELIVERED_TOKENS + 1, logit_bias={str(other): _DECISIVE_BIAS})
    yield from run_one(greedy(prompt, 1))
    forced = yield from run_one(scoring(as_resumed(biased, ResumeState(output_ids=delivered))))
    if forced.output_ids[:_DELIVERED_TOKENS] != delivered:
        raise WrongResultError("a delivered token has changed")

    unbiased = [position for position, token in enumerate(scored) if token != other]
    difference, rounding = (_distance(control, req, unbiased) for req in (forced, prefilled))
    if difference > max(_MIN_TOLERANCE, _ROUNDING_MULTIPLE * rounding):
        raise WrongResultError(
            f"logprobs after the forced tokens are off by {difference:.2f} nats, and rounding explains {rounding:.2f}"
        )


def _distance(one: Req, other: Req, positions: list[int]) -> float:
    """The mean difference of two requests' last logprobs, in nats, without the constant that a logit bias adds."""
    ones, others = (req.logprob.output_token_ids_logprobs_val[-1] for req in (one, other))
    gaps = [gap for at in positions if math.isfinite(gap := float(ones[at]) - float(others[at]))]
    if not gaps:
        raise CannotCheckError("the model gives no logprobs")
    shift = fmean(gaps)
    return fmean(abs(gap - shift) for gap in gaps)
