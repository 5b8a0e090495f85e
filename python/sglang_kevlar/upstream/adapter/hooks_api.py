"""The hooks that `upstream.plugin` registers in processes that run the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sglang_kevlar.upstream import contract, sampling_guard, slow_requests
from sglang_kevlar.upstream.adapter import is_1_0_1
from sglang_kevlar.upstream.hooks import AFTER, AROUND, RESULTS, SAMPLER, Hook, common_hooks
from sglang_kevlar.upstream.logit_processors import GuardedProcessor

_REQ = "sglang.srt.managers.req.Req"
_PROCESSOR = "sglang.srt.sampling.custom_logit_processor.CustomLogitProcessor"
_GRAMMAR = "sglang.srt.constrained.xgrammar_backend.XGrammarGrammar"
_PENALTIES = "sglang.srt.sampling.penalties.PenaltyRows"
_VERIFY_STEP = "sglang.srt.sampling.sampling_pipeline.VerifyStep"


def hooks() -> list[Hook]:
    """All hooks, in the order in which they wrap their targets."""
    masks = Hook(f"{_GRAMMAR}.fill_vocab_mask_batched", slow_requests.measure_grammars, AROUND, "slow-grammar-guard")
    return [
        Hook(f"{_PROCESSOR}.from_str", _guard_processor, AFTER, "logit-processor-guard"),
        Hook(f"{_PENALTIES}._build_logit_penalties", _allow_stop_tokens, AFTER, "sampling-guard"),
        Hook(f"{SAMPLER}.forward", _guard_and_sample, AROUND, "sampling-guard", stays=True),
        Hook(f"{_VERIFY_STEP}.adjust", _guard_block, AROUND, "sampling-guard"),
        Hook(f"{_VERIFY_STEP}.commit", _keep_accepted_markers, AROUND, "sampling-guard"),
        Hook(f"{RESULTS}._accept_grammar_tokens", _accept_possible, AROUND, "sampling-guard"),
        Hook(f"{RESULTS}._apply_prefill_grammar", _accept_first, AROUND, "sampling-guard"),
        Hook(f"{_REQ}.bind_multimodal_cache_namespace", _key_media_by_tokens, AROUND, "kv-reuse"),
        *common_hooks(),
        *([] if is_1_0_1() else [masks]),
    ]


def _guard_processor(processor: Any, _class: type, json_str: str) -> GuardedProcessor:
    return GuardedProcessor(hash(json_str), processor)


def _allow_stop_tokens(penalties: tuple[Any, Any], _rows: Any) -> None:
    """``min_new_tokens`` forbids the stop tokens, but a grammar whose text is complete allows nothing else. So the stop
    tokens become unlikely instead of impossible, and the text ends."""
    additive, _ = penalties
    if additive is not None:
        additive.clamp_(min=sampling_guard.UNLIKELY)


def _guard_and_sample(
    original: Callable[..., Any], sampler: Any, logits_output: Any, info: Any, *args: Any, **options: Any
) -> Any:
    """The logits have passed every stage of the sampling pipeline by now."""
    if contract.holds("sampling-guard"):
        logits = logits_output.next_token_logits
        if info.facts.custom_logit_processor:
            logits.clamp_(max=sampling_guard.CERTAIN)
        logits_output.kevlar_impossible = sampling_guard.guard(logits)
    return original(sampler, logits_output, info, *args, **options)


def _guard_block(original: Callable[..., Any], step: Any, logits_output: Any, **options: Any) -> Any:
    """DFLASH, DSPARK and DFLY verify a block of drafts without the sampler. Trees are guarded in `verification`."""
    logits, info = original(step, logits_output, **options)
    if step.rows.is_block and logits is not None and not step.batch.forward_mode.is_idle():
        layout = logits_output.next_token_logits_layout
        if layout is not None and layout.kind == "vocab":
            logits_output.kevlar_block_markers = sampling_guard.guard_shard(logits, layout.process_group())
        else:
            if info.facts.custom_logit_processor:
                logits.clamp_(max=sampling_guard.CERTAIN)
            logits_output.kevlar_block_markers = sampling_guard.guard(logits)
    return logits, info


def _keep_accepted_markers(original: Callable[..., Any], step: Any, accept: Any, *, logits_output: Any) -> Any:
    accept = original(step, accept, logits_output=logits_output)
    sampling_guard.keep_accepted_markers(logits_output, accept.accept_lens)
    return accept


def _accept_possible(original: Callable[..., Any], processor: Any, req: Any, tokens: int | list[int]) -> Any:
    if (split := sampling_guard.split_at_marker(tokens)) is None:
        return original(processor, req, tokens)
    possible, marker = split
    accepted, rejected = original(processor, req, possible)
    ends_before = len(accepted) < len(possible) or req.grammar.is_terminated()
    return (accepted if ends_before else [*accepted, marker]), rejected


def _accept_first(
    original: Callable[..., None], processor: Any, *, req: Any, next_token_id: int, advance: bool
) -> None:
    original(processor, req=req, next_token_id=next_token_id, advance=advance and next_token_id >= 0)


def _key_media_by_tokens(original: Callable[..., None], req: Any, *, cache_page_size: int = 0) -> None:
    """Give a request with images, video or audio a radix key that KV persistence and replication can rebuild.

    SGLang has three ways to tell apart the KV of different images, and two of them add to the radix key what our page
    hashes and the shadow do not carry. Nearly always, though, the placeholder tokens of each item spell out its
    digest. Tokens then identify the KV, and prompts share the same prefixes, so the request gets the plain key.
    """
    from sglang.srt.managers.req_types import media_kv_namespace_identities

    media = req.multimodal_inputs
    if media and media_kv_namespace_identities(input_ids=req.origin_input_ids, mm_items=media.mm_items) is None:
        req.media_prefix_enabled, cache_page_size = False, 0
    original(req, cache_page_size=cache_page_size)
