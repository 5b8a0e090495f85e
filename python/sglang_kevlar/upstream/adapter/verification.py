"""Makes the verification of drafts yield the tokens that decoding one by one would yield (`upstream.draft_sampling`).

SGLang has applied the penalties, the grammar and the logit processors of each node by the time it verifies.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from sglang.srt.runtime_context import get_spec

from sglang_kevlar.upstream import contract, sampling_guard
from sglang_kevlar.upstream.adapter import is_1_0_1
from sglang_kevlar.upstream.draft_sampling import leave_only, on_accepted_paths, sample_behind_nodes

#: copies a ``SamplingBatchInfo`` with other values
_replace: Callable[..., Any] = dataclasses.replace if is_1_0_1() else msgspec.structs.replace


def install() -> None:
    """Wrap the functions that EAGLE, standalone and n-gram drafts are verified with. A second call does nothing."""
    from sglang.srt.speculative import eagle_worker_common
    from sglang.srt.speculative.eagle_post_verify_graphs import EaglePostVerifyGraphs

    if not hasattr(eagle_worker_common.eagle_sample, "__wrapped__"):
        eagle_worker_common.eagle_sample = make_sample(eagle_worker_common.eagle_sample)
        EaglePostVerifyGraphs.run = guard_graphs(EaglePostVerifyGraphs.run)


def make_sample(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps ``eagle_sample``."""

    @functools.wraps(original)
    def sample(drafts: Any, batch: Any, logits_output: Any, logits: torch.Tensor, info: Any, **options: Any) -> Any:
        samples_here = not batch.forward_mode.is_idle() and _samples_here(info, options["watermark"])
        is_sharded = _is_sharded(logits_output)
        if batch.forward_mode.is_idle() or (is_sharded and not samples_here):
            # SGLang shards only logits that no request has restricted, so every row has a possible token.
            return original(drafts, batch, logits_output, logits, info, **options)
        if is_sharded:
            logits = logits_output.gather_vocab_shard()
        no_token = None
        if contract.holds("sampling-guard"):
            if info.facts.custom_logit_processor:
                logits.clamp_(max=sampling_guard.CERTAIN)
            no_token = sampling_guard.guard(logits)
        if samples_here:
            facts = info.facts
            tokens = sample_behind_nodes(logits, info, drafts, info.sampling_seeds, facts.truncates, facts.need_min_p)
            logits = leave_only(tokens, torch.empty_like(logits))  # log-probabilities are read from the original
            info = _replace(info, facts=msgspec.structs.replace(facts, all_greedy=True))
        result = original(drafts, batch, logits_output, logits, info, **options)
        _, counts, accepted = result
        logits_output.kevlar_impossible = on_accepted_paths(no_token, accepted, counts)
        return result

    return sample


def guard_graphs(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps ``EaglePostVerifyGraphs.run``, which replays ``eagle_sample`` in a CUDA graph, or returns None.

    The graph reads the logits in place, so they are guarded before it. It takes no batch with seeds or edited logits.
    """

    @functools.wraps(original)
    def run(graphs: Any, *, batch: Any, logits_output: Any, **options: Any) -> Any:
        may_replay = not batch.forward_mode.is_idle() and not batch.sampling_info.facts.edits_logits
        needs_guard = may_replay and contract.holds("sampling-guard") and not _is_sharded(logits_output)
        no_token = sampling_guard.guard(logits_output.next_token_logits) if needs_guard else None
        result = original(graphs, batch=batch, logits_output=logits_output, **options)
        if no_token is None:
            return result
        if result is None:
            # ``eagle_sample`` runs instead, and its guard has to find these rows again.
            logits_output.next_token_logits[:, :1].masked_fill_(no_token < 0, torch.nan)
        else:
            _, counts, accepted, *_ = result
            logits_output.kevlar_impossible = on_accepted_paths(no_token, accepted, counts)
        return result

    return run


def _is_sharded(logits_output: Any) -> bool:
    layout = logits_output.next_token_logits_layout
    return layout is not None and layout.kind == "vocab"


def _samples_here(info: Any, watermark: bool) -> bool:
    # Without a seed, SGLang's own sampling is as good, but it has no kernels for a CPU.
    needed = info.sampling_seeds is not None or info.temperatures.device.type == "cpu"
    return needed and not (info.facts.all_greedy or watermark or get_spec().speculative_use_rejection_sampling)
