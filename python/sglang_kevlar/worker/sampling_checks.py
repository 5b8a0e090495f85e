"""The self-checks of the sampling guard and of forced decode."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING

from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.messages import as_resumed
from sglang_kevlar.worker.self_check import (
    CannotCheckError,
    WrongResultError,
    abort_message,
    greedy,
    prompt_for,
    run_one,
)

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

_NAN_VARIABLES = ("SGLANG_SANITIZE_NAN_LOGITS", "SGLANG_ENABLE_NAN_LOGITS_CHECK", "SGLANG_ENABLE_ASYNC_ASSERT")
#: a logit bias that decides the token
_DECISIVE_BIAS = 10_000.0
_DELIVERED_TOKENS = 4
#: In nats. Decode and prefill differ by less, even in FP8; after other tokens, logprobs differ by more.
_MAX_ROUNDING = 0.5


def check_sampling_guard(scheduler: Scheduler) -> CheckSteps:
    """Of two requests in one batch, only the one with a NaN logit must fail."""
    if own_handling := [name for name in _NAN_VARIABLES if os.environ.get(name, "").lower() not in ("", "0", "false")]:
        raise CannotCheckError(f"with {own_handling[0]} SGLang handles a NaN logit first")
    prompt = prompt_for(scheduler)
    token = prompt[-1]
    healthy, broken = yield [greedy(prompt, 1, logit_bias={str(token): bias}) for bias in (_DECISIVE_BIAS, math.nan)]
    if abort_message(healthy) is not None and not scheduler.spec_algorithm.is_none():
        raise CannotCheckError(f"this algorithm may not support a logit bias: {abort_message(healthy)}")
    if abort_message(healthy) is not None or list(healthy.output_ids) != [token]:
        raise WrongResultError(f"a healthy request got {abort_message(healthy) or list(healthy.output_ids)}")
    if abort_message(broken) is None:
        raise WrongResultError("a request with a NaN logit got a token")


def check_forced_decode(scheduler: Scheduler) -> CheckSteps:
    """After forced tokens, the model must predict what it predicts after a prefill of the same tokens."""
    prompt = prompt_for(scheduler)
    delivered = prompt[1 : 1 + _DELIVERED_TOKENS]
    resumed = as_resumed(greedy(prompt, _DELIVERED_TOKENS + 1), ResumeState(output_ids=delivered))
    prefilled = greedy(prompt + delivered, 1)
    prefilled.cache_salt = "self-check"
    for request in (resumed, prefilled):
        request.return_logprob, request.token_ids_logprob = True, sorted(set(prompt))
    reference = yield from run_one(prefilled)
    yield from run_one(greedy(prompt, 1))
    forced = yield from run_one(resumed)
    if forced.output_ids[:_DELIVERED_TOKENS] != delivered:
        raise WrongResultError("a delivered token has changed")
    scores = [req.logprob.output_token_ids_logprobs_val[-1] for req in (forced, reference)]
    gaps = [gap for one, other in zip(*scores, strict=True) if math.isfinite(gap := abs(float(one) - float(other)))]
    if not gaps:
        raise CannotCheckError("the model gives no logprobs")
    if (difference := sum(gaps) / len(gaps)) > _MAX_ROUNDING:
        raise WrongResultError(f"logprobs after the forced tokens are off by {difference:.2f} nats")
