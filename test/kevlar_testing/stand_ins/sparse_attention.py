"""What DSA, DeepSeek V4 and MiniMax share: fp8 with scales, an indexer's scores, and attention over selected slots."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch.nn.functional import pad

FP8 = torch.float8_e4m3fn
_FP8_MAX = 448
INDEX_DIM = 128
_INDEX_PAGE_TOKENS = 64
#: how many queries are computed at once
_QUERY_BLOCK = 64


def quantize(x, group_size, power_of_two=False):
    """Values in fp8, and a float32 scale for each group of the last dimension."""
    groups = x.float().unflatten(-1, (x.shape[-1] // group_size, group_size))
    scales = groups.abs().amax(-1).clamp(min=1e-4) / _FP8_MAX
    if power_of_two:
        scales = torch.exp2(torch.ceil(torch.log2(scales)))
    return (groups / scales.unsqueeze(-1)).clamp(-_FP8_MAX, _FP8_MAX).flatten(-2).to(FP8), scales


def hadamard(x):
    return (x.double() @ _hadamard_matrix(x.shape[-1])).to(x.dtype)


@functools.cache
def _hadamard_matrix(size):
    matrix = torch.ones(1, 1, dtype=torch.float64)
    while len(matrix) < size:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix / size**0.5


def stable_topk(scores, k, dim=-1, **_):
    """Of equal scores the earlier one wins, whatever else is in the batch."""
    ranked = scores.sort(dim=dim, descending=True, stable=True)
    return ranked.values[..., :k], ranked.indices[..., :k]


def index_page_views(pages, page_size):
    """A page has the keys of its tokens in fp8, and then a float32 scale for each token."""
    keys, scales = pages.view(torch.uint8).flatten(1).split([page_size * INDEX_DIM, page_size * 4], 1)
    return keys.unflatten(1, (page_size, INDEX_DIM)), scales.view(torch.float32)


def store_index_keys(buf, loc, index_k, index_k_scale, page_size):
    keys, scales = index_page_views(buf, page_size)
    page, offset = loc.long() // page_size, loc.long() % page_size
    keys[page, offset] = index_k.view(torch.uint8).view(len(loc), INDEX_DIM)
    scales[page, offset] = index_k_scale.flatten()


def index_scores(q, keys_and_scales, head_weights, *_, **__):
    """DeepGEMM's ``fp8_mqa_logits``: (queries, keys). The caller masks the keys that a query must not see."""
    keys, scales = keys_and_scales
    keys = keys.view(FP8).double().t()
    total = torch.zeros(len(q), keys.shape[1], dtype=torch.float64)
    for head in range(q.shape[1]):
        total += (q[:, head].double() @ keys).relu_().mul_(head_weights[:, head, None])
    return (total * scales).float()


def paged_index_scores(q, pages, head_weights, lengths, page_tables, _schedule, max_length, *_, **__):
    """DeepGEMM's ``fp8_paged_mqa_logits``. Queries with the same page table are computed together."""
    scores = torch.zeros(len(head_weights), max_length)
    if not len(scores):
        return scores
    q = q.reshape(len(scores), -1, INDEX_DIM)
    used_pages = max(1, -(-int(lengths.max()) // _INDEX_PAGE_TOKENS))
    tables, table_of_query = page_tables[:, :used_pages].unique(dim=0, return_inverse=True)
    for number, table in enumerate(tables):
        rows = (table_of_query == number).nonzero().flatten()
        keys, scales = index_page_views(pages[table.long().clamp(min=0)], _INDEX_PAGE_TOKENS)
        found = index_scores(q[rows], (keys.flatten(0, 1), scales.flatten()), head_weights[rows])[:, :max_length]
        scores[rows, : found.shape[1]] = found
    return scores


class Selection(NamedTuple):
    """The slots of one pool that each query attends to."""

    #: gives the latents of some slots, which are the keys, and begin with the values
    read: Callable[[torch.Tensor], torch.Tensor]
    #: (queries, ...), padded with -1
    slots: torch.Tensor
    #: how many of its slots count for each query; None if all do
    lengths: torch.Tensor | None

    def gather(self, queries: slice):
        """The latents that any of these queries has selected, and a mask of who has selected which."""
        slots = self.slots[queries].flatten(1).long()
        if self.lengths is not None:
            slots = slots.masked_fill(torch.arange(slots.shape[1]) >= self.lengths[queries].view(-1, 1), -1)
        distinct, columns = slots.unique(return_inverse=True)
        is_selected = torch.zeros(len(slots), len(distinct), dtype=torch.bool).scatter_(1, columns, True)
        return self.read(distinct[distinct >= 0]).double(), is_selected[:, distinct >= 0]


def attend(q, selections: Sequence[Selection], scale, sinks, value_dim):
    """``q``: (queries, heads, width). A sink is the score of one more token for each head, whose value is zero."""
    heads = q.shape[1]
    # A finite score keeps a padded query, which selects nothing, from becoming NaN.
    sinks = torch.full((heads,), -1e30) if sinks is None else pad(sinks, (0, heads - len(sinks)))
    output = q.new_empty(len(q), heads, value_dim)
    for first in range(0, len(q), _QUERY_BLOCK):
        block = slice(first, first + _QUERY_BLOCK)
        latents, masks = zip(*(selection.gather(block) for selection in selections), strict=True)
        latents, is_selected = torch.cat(latents), torch.cat(masks, 1)
        scores = (q[block].double() @ latents.t()).mul_(scale).masked_fill_(~is_selected.unsqueeze(1), -torch.inf)
        with_sinks = torch.cat([scores, sinks.double().view(1, heads, 1).expand(len(scores), heads, 1)], -1)
        output[block] = with_sinks.softmax(-1)[..., :-1] @ latents[:, :value_dim]
    return output
