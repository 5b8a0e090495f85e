"""See `v1_0.hooks_api`. SGLang 0.5 also needs the hooks of `penalties`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from sglang_kevlar.upstream import sampling_guard
from sglang_kevlar.upstream.hooks import AFTER, AROUND, RESULTS, SAMPLER, SAMPLING_INFO, Hook, common_hooks
from sglang_kevlar.upstream.logit_processors import GuardedProcessor
from sglang_kevlar.upstream.v0_5 import penalties

_BATCHES = "sglang.srt.managers.schedule_batch"
_MIN_NEW_TOKENS = "sglang.srt.sampling.penaltylib.BatchedMinNewTokensPenalizer"


def hooks() -> list[Hook]:
    built = f"{SAMPLING_INFO}.adjusted_from_schedule_batch"
    return [
        Hook(built, penalties.after_build, AFTER),
        Hook(f"{_BATCHES}.ScheduleBatch.cumulate_penalty_output_tokens", penalties.skip_host_count, AROUND),
        Hook(built, _guard_processors, AFTER, "logit-processor-guard"),
        Hook(f"{_MIN_NEW_TOKENS}._prepare", _allow_stop_tokens, AFTER, "sampling-guard"),
        Hook(f"{SAMPLER}._preprocess_logits", _guard_logits, AFTER, "sampling-guard"),
        Hook(f"{SAMPLER}.forward", _sample, AROUND, "sampling-guard"),
        Hook(f"{RESULTS}._accept_grammar_tokens", _accept_possible, AROUND, "sampling-guard"),
        Hook(f"{RESULTS}._apply_prefill_grammar", _accept_first, AROUND, "sampling-guard"),
        *common_hooks(),
    ]


def _guard_processors(_: None, info: Any, _batch: Any, _vocab_size: int) -> None:
    for key, entry in (info.custom_logit_processor or {}).items():
        info.custom_logit_processor[key] = dataclasses.replace(entry, processor=GuardedProcessor(key, entry.processor))


def _allow_stop_tokens(_: None, penalizer: Any) -> None:
    penalizer.stop_token_penalties.clamp_(min=sampling_guard.UNLIKELY)


def _guard_logits(result: Any, sampler: Any, logits: Any, sampling_info: Any) -> None:
    """Nothing changes the logits after ``Sampler._preprocess_logits``."""
    if sampling_info.has_custom_logit_processor:
        result.clamp_(max=sampling_guard.CERTAIN)
    rows = sampling_guard.guard(result)
    if rows is not None:
        sampler.__dict__.setdefault("kevlar_impossible", rows)


def _sample(original: Callable[..., Any], sampler: Any, logits_output: Any, *args: Any, **options: Any) -> Any:
    sampler.__dict__.pop("kevlar_impossible", None)
    tokens = original(sampler, logits_output, *args, **options)
    logits_output.kevlar_impossible = sampler.__dict__.pop("kevlar_impossible", None)
    return tokens


def _accept_possible(original: Callable[..., list[int]], processor: Any, req: Any, tokens: int | list[int]) -> Any:
    if (split := sampling_guard.split_at_marker(tokens)) is None:
        return original(processor, req, tokens)
    possible, marker = split
    accepted = original(processor, req, possible)
    return accepted if len(accepted) < len(possible) or req.grammar.is_terminated() else [*accepted, marker]


def _accept_first(original: Callable[..., None], processor: Any, *, req: Any, next_token_id: int, **more: bool) -> None:
    if next_token_id < 0:
        more["already_advanced"] = True
    original(processor, req=req, next_token_id=next_token_id, **more)
