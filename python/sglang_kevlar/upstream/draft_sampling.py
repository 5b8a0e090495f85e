"""For each node of a draft tree, sample the next token exactly as a decode step at that position would.

With a seed, SGLang generates one random number for each draft, so the output depends on where each verification step
began, and a resumed request would get different tokens. Here only the seed and the node's position matter. SGLang's
greedy verification then accepts the path that the sampled tokens follow. Nothing here synchronizes with the device.
"""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.layers import sampler
from sglang.srt.runtime_context import get_parallel


def sample_behind_nodes(
    logits: torch.Tensor, info: Any, drafts: Any, seeds: torch.Tensor | None, truncates: bool, needs_min_p: bool
) -> torch.Tensor:
    """One token for each row of ``logits`` (requests * nodes, vocabulary), the same on all ranks.

    ``info`` is the batch's ``SamplingBatchInfo`` and ``drafts`` its ``EagleVerifyInput``. ``truncates``: some request
    has ``top_k``, ``top_p`` or ``min_p``.
    """

    def by_node(values: torch.Tensor) -> torch.Tensor:
        return values.repeat_interleave(drafts.draft_token_num, dim=0)

    probs = torch.softmax(logits / by_node(info.temperatures), dim=-1)
    seeds = None if seeds is None else by_node(seeds)
    if truncates:
        limits = by_node(info.top_ks), by_node(info.top_ps), by_node(info.min_ps)
        tokens = sampler.top_k_top_p_min_p_sampling_from_probs_torch(
            probs, *limits, needs_min_p, seeds, drafts.positions
        )
    else:
        tokens = sampler.sampling_from_probs_torch(probs, seeds, drafts.positions)
    tokens = tokens.long()
    parallel = get_parallel()
    group = parallel.attn_tp_group if parallel.attn_dp_size > 1 else parallel.tp_group
    if group.world_size > 1:  # as SGLang does, since ranks may round differently
        group.broadcast(tokens, src=0)
    return tokens


def leave_only(tokens: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
    """Overwrite ``logits`` so that each row allows only its entry of ``tokens``."""
    return logits.fill_(float("-inf")).scatter_(1, tokens.unsqueeze(1), 0.0)


def on_accepted_paths(flags: torch.Tensor | None, accepted: torch.Tensor, counts: torch.Tensor) -> torch.Tensor | None:
    """Gather the flags along each request's accepted path, padded with 0: (requests, the longest path)."""
    if flags is None:
        return None
    return flags.view(-1)[accepted.clamp(min=0).long()] * first_columns(counts, accepted.shape[1])


def first_columns(counts: torch.Tensor, width: int) -> torch.Tensor:
    """A mask (rows, ``width``) that is true in the first ``counts[row]`` columns of each row."""
    return torch.arange(width, device=counts.device) < counts.unsqueeze(1)
