"""Multi-head latent attention (MLA, as in DeepSeek V2 and later) in plain torch.

The KV pool has one vector for each token, its *latent*, which all heads share. Attention is computed on the latents
themselves: SGLang multiplies the queries into their space, and the values are the first part of the keys. Prefill and
decode use the same code, with and without a cached prefix. So results are the same, up to rounding, whatever was
cached.
"""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.mem_cache.memory_pool import DSATokenToKVPool, MLATokenToKVPool
from sglang.srt.models.deepseek_common.attention_forward_methods.forward_methods import AttnForwardMethod

from sglang_cpu.torch_attention import Batch, decode_by, extend_by

#: How many positions are computed at once. The matrix of scores has a row for each head of each of these positions, and
#: a column for each token of the context.
QUERIES = 64


_NO_SPARSE = "sparse attention (DSA) is not served on CPU"


class NoSparsePool(DSATokenToKVPool):  # type: ignore[misc]  # mypy does not follow sglang
    """A placeholder: SGLang asks for this class even if the model has no sparse attention. Instantiating it fails."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        raise NotImplementedError(_NO_SPARSE)


def build_pool(*args: Any, index_head_dim: int | None = None, **kwargs: Any) -> MLATokenToKVPool:
    """Make SGLang's KV pool for latents. ``index_head_dim`` is given if the model has sparse attention.

    Raises:
        NotImplementedError: the model has sparse attention.
    """
    if index_head_dim is not None:
        raise NotImplementedError(_NO_SPARSE)
    return MLATokenToKVPool(*args, **kwargs)


def absorb_always(attention: Any, forward_batch: Any) -> Any:
    """Tell SGLang to compute every batch on latents. This is our entry in its ``AttentionBackendRegistry``.

    SGLang has no entry for torch_native, and would use the one for Triton. A prefill without a prefix would then pass
    the keys and values of each head to the backend. But torch_native reads the pool, which has only latents.
    """
    return AttnForwardMethod.MLA


def attend(query: torch.Tensor, latent: torch.Tensor, rank: int, first: int, scaling: float) -> torch.Tensor:
    """Causal attention for some positions of one request. Returns a tensor (queries, heads, rank).

    ``query`` (queries, heads, width) has the positions from ``first`` on. ``latent`` (tokens, width) has all positions
    up to the last of these, and perhaps more. Its first ``rank`` columns are the values. The type of the result is that
    of ``latent``.
    """
    count, heads, width = query.shape
    scores = query.reshape(count * heads, width).to(latent.dtype) @ latent.t() * scaling
    unseen = torch.arange(len(latent)) > torch.arange(first, first + count).unsqueeze(1)
    scores.view(count, heads, -1).masked_fill_(unseen.unsqueeze(1), float("-inf"))
    return (torch.softmax(scores, dim=-1) @ latent[:, :rank]).view(count, heads, rank)


def _holds_latents(k_cache: torch.Tensor, v_cache: torch.Tensor) -> bool:
    """Whether this is a pool of latents: then keys and values are in the same memory."""
    return k_cache.data_ptr() == v_cache.data_ptr()


def _compute(backend: Any, batch: Batch) -> bool:
    """The latents of the new tokens must already be in the pool. Branching drafts use the generic path."""
    if not _holds_latents(batch.k_cache, batch.v_cache) or getattr(backend, "sglang_cpu_tree", None) is not None:
        return False
    rank = batch.v_cache.shape[-1]
    assert batch.scaling is not None
    for slots, prefix, part in batch.requests():
        end, start = len(slots), part.start - prefix
        # This is computed in float32 even for models of lower precision, as fused kernels do. Blocks begin at multiples
        # of QUERIES. So the sums for a position always have the same length, however a prompt was chunked.
        # Batch invariance needs that.
        latent = torch.zeros(-(-end // QUERIES) * QUERIES, batch.query.shape[2])
        latent[:end] = batch.k_cache[slots, 0]
        position = prefix
        while position < end:
            block_end = (position // QUERIES + 1) * QUERIES
            last = min(block_end, end)
            rows = slice(start + position, start + last)
            batch.output[rows] = attend(batch.query[rows], latent[:block_end], rank, position, batch.scaling)
            position = last
    return True


make_extend = extend_by(_compute)
make_decode = decode_by(_compute)
