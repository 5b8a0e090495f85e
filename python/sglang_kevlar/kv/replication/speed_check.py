"""Times a prefill and a promotion at startup. The times decide which contexts are replicated, and the interval between
their checkpoints."""

from __future__ import annotations

import math
from contextlib import suppress

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.loopback_trial import LoopbackTrial, Steps
from sglang_kevlar.kv.replication.payoff import Speeds
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.self_check import NoGainError

#: The speed is measured with up to so many tokens, several times, of which the first compiles kernels and pins memory.
TIMED_TOKENS, TIMED_RUNS = 2048, 3
#: With less KV per token, or with a prefill on a CPU, a copy is always faster.
MIN_TIMED_TOKEN_BYTES = 8192


def is_worth_timing(device: str, token_bytes: int) -> bool:
    return device != "cpu" and token_bytes >= MIN_TIMED_TOKEN_BYTES


def check_speed(trial: LoopbackTrial, speeds_file: str) -> CheckSteps:
    """Promotion must be faster than a prefill, at least for the longest context that it could get."""
    scheduler, promoter = trial.scheduler, trial.promoter
    longest = yield from trial.longest_context()
    is_worth = all(gather_from_ranks(is_worth_timing(scheduler.device, promoter.rows.token_bytes)))
    times_promotion = is_worth and longest >= 2 * TIMED_TOKENS
    if not times_promotion and (promoter.checkpoints is None or scheduler.device == "cpu"):
        return
    promotion_s = (yield from _promotion_s(trial)) if times_promotion else 0.0
    prefill_s = yield from _prefill_s(trial, min(TIMED_TOKENS, trial.max_tokens))
    # All ranks must choose the same positions for checkpoints.
    promoter.payoff.checked = speeds = Speeds(*map(max, zip(*gather_from_ranks((promotion_s, prefill_s)), strict=True)))
    promoter.follow_speeds()
    with suppress(OSError):
        write_atomically(speeds_file, msgspec.json.encode(speeds))
    if promoter.payoff.min_context(clock.monotonic()) > longest:
        promotion_s = speeds.promotion_s * TIMED_TOKENS
        prefill_s = promoter.payoff.speeds(clock.monotonic()).prefill_s * promoter.payoff.prefill_cost(TIMED_TOKENS)
        raise NoGainError(f"it takes {promotion_s:.3f} s for {TIMED_TOKENS} tokens, and a prefill {prefill_s:.3f} s")
    if trial.shadow is not None:
        trial.shadow.follow_payoff()


def _promotion_s(trial: LoopbackTrial) -> Steps[float]:
    """For each token. A checkpoint counts as the tokens whose rows have its size."""
    trial.scheduler.flush_cache(empty_cache=False)
    context = yield from trial.replicate(TIMED_TOKENS)
    seconds = math.inf
    for _ in range(TIMED_RUNS):
        seconds = min(seconds, (yield from trial.promote(context)))
    checkpoints = trial.promoter.checkpoints
    return seconds / (context.length + (0 if checkpoints is None else checkpoints.blocks * trial.block))


def _prefill_s(trial: LoopbackTrial, tokens: int) -> Steps[float]:
    """For each token at the start of a context."""
    seconds = math.inf
    for _ in range(TIMED_RUNS):
        yield []
        trial.scheduler.empty_radix_tree()
        request, _ = trial.new_request(tokens, 1)
        began = clock.monotonic()
        yield [request]
        seconds = min(seconds, clock.monotonic() - began)
    return seconds / trial.promoter.payoff.prefill_cost(tokens)
