"""The hooks whose functions are in this package. `adapter.hooks_api` adds its own.

Hooks that only some requests need are in `request_hooks`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from sglang.srt.plugins.hook_registry import HookType

from sglang_kevlar.upstream import media_features, sampling_guard, slow_requests

AFTER, AROUND = HookType.AFTER, HookType.AROUND
RESULTS = "sglang.srt.managers.scheduler_components.batch_result_processor.SchedulerBatchResultProcessor"
SAMPLER = "sglang.srt.layers.sampler.Sampler"


class Hook(NamedTuple):
    """A function that runs after, or around, the SGLang function that ``target`` names."""

    target: str
    function: Callable[..., Any]
    kind: HookType
    #: the optional feature that the hook belongs to (`contract.OPTIONAL`); None if no server starts without the hook
    feature: str | None = None
    #: Whether the hook is still called when its feature is switched off. Passes in flight may need it, or it runs in
    #: every step, where its own test costs less than a wrapper.
    stays: bool = False


def common_hooks() -> list[Hook]:
    scheduler = "sglang.srt.managers.scheduler.Scheduler"
    grammar = "sglang.srt.constrained.xgrammar_backend.XGrammarGrammar"
    return [
        Hook("sglang.srt.managers.mm_utils.ShmPointerMMData.__setstate__", media_features.open_features, AROUND),
        Hook(f"{scheduler}._relay_forward_payload", sampling_guard.relay, AROUND, "sampling-guard", stays=True),
        Hook(f"{RESULTS}._accept_grammar_tokens", slow_requests.end_slow_grammar, AFTER, "slow-grammar-guard"),
        Hook(f"{grammar}.accept_token", slow_requests.measure_grammar, AROUND, "slow-grammar-guard"),
        Hook(f"{grammar}.fill_vocab_mask", slow_requests.measure_grammar, AROUND, "slow-grammar-guard"),
    ]
