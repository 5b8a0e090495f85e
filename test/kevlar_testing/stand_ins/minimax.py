"""MiniMax M3's block-sparse attention, in bf16. Triton's interpreter runs SGLang's kernels too, but far too slowly."""

from __future__ import annotations

import inspect
from types import SimpleNamespace
from typing import NamedTuple

import torch
from sglang.srt.layers.attention.minimax_sparse_ops import minimax_sparse
from torch.nn.functional import pad

from kevlar_testing.stand_ins.patching import replace
from kevlar_testing.stand_ins.sparse_attention import stable_topk


class Blocks(NamedTuple):
    """A query selects ``topk`` blocks of ``size`` tokens, among them the ``first`` and its own ``local`` ones."""

    size: int
    topk: int
    first: int
    local: int


def install() -> None:
    names = ("minimax_sparse_prefill", "minimax_sparse_decode")
    replace(minimax_sparse, **{name: _stand_in_for(getattr(minimax_sparse, name)) for name in names})


def _stand_in_for(kernel):
    """The two kernels name their arguments alike, in different orders."""
    signature = inspect.signature(kernel)
    return lambda *args, **options: _attend_batch(SimpleNamespace(**signature.bind(*args, **options).arguments))


def _attend_batch(call):
    """Returns the output of the indexer's own attention, if it has values, and that of the main attention."""
    blocks = Blocks(call.block_size_k, call.topk, call.init_blocks, call.local_blocks)
    output = torch.empty_like(call.q)
    index_output = None if call.idx_v_cache is None else torch.empty_like(call.idx_q)
    starts = call.cu_seqlens.tolist() if hasattr(call, "cu_seqlens") else range(len(call.q) + 1)
    for row, length, start, end in zip(call.slot_ids, call.seq_lens.tolist(), starts, starts[1:], strict=False):
        slots = call.req_to_token[row, :length].long()
        index_scores = causal_scores(call.idx_q[start:end], call.idx_k_cache[slots])
        output[start:end] = attend(call.q[start:end], call.k_cache[slots], call.v_cache[slots], index_scores, blocks)
        if index_output is not None:
            index_output[start:end] = _weighted(index_scores, call.idx_v_cache[slots])
    return index_output, output


def causal_scores(q, keys):
    """(heads, queries, keys), for the last tokens of a request."""
    heads, width = q.shape[1:]
    scores = _by_head(q, heads) @ _by_head(keys, heads).transpose(1, 2) * width**-0.5
    return scores.masked_fill_(torch.arange(len(keys)) > _positions(scores), -torch.inf)


def attend(q, keys, values, index_scores, blocks: Blocks):
    """The last tokens of a request attend to the blocks with the best index scores."""
    length = len(keys)
    best = pad(index_scores, (0, -length % blocks.size), value=-torch.inf).unflatten(-1, (-1, blocks.size)).amax(-1)
    numbers, own = torch.arange(best.shape[-1]), _positions(index_scores) // blocks.size
    is_forced = (numbers < blocks.first) | ((numbers > own - blocks.local) & (numbers <= own))
    _, chosen = stable_topk(best.masked_fill_(is_forced, torch.inf), blocks.topk)
    is_chosen = torch.zeros_like(best, dtype=torch.bool).scatter_(-1, chosen, True)
    is_selected = is_chosen.repeat_interleave(blocks.size, -1)[..., :length]
    is_selected = is_selected.repeat_interleave(q.shape[1] // len(index_scores), 0)
    return _weighted(causal_scores(q, keys).masked_fill_(~is_selected, -torch.inf), values)


def _positions(scores):
    queries, keys = scores.shape[1:]
    return torch.arange(keys - queries, keys).unsqueeze(1)


def _by_head(x, heads):
    return x.double().repeat_interleave(heads // x.shape[1], 1).transpose(0, 1)


def _weighted(scores, values):
    return (scores.softmax(-1) @ _by_head(values, len(scores))).transpose(0, 1)
