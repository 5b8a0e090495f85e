"""The indexer of DeepSeek V4.1, whose keys are in FP4. SGLang has the rest, and the compressors, in torch."""

from __future__ import annotations

from types import SimpleNamespace

import torch
from sglang.kernels.ops.kvcache import dsv4_fp4_index_k_cache
from sglang.srt.layers.attention.dsv4.v41_indexer import scoring, selector
from sglang.srt.mem_cache.deepseek_v4_memory_pool import DeepSeekV4IndexerPool
from sglang.test.kernels.deepseek_v4.dsv41_kv_quant_reference import quantize_to_e2m1_codes

from kevlar_testing.stand_ins.patching import replace
from kevlar_testing.stand_ins.sparse_attention import INDEX_DIM, stable_topk

_GROUP, _FP4_MAX, _EXPONENT_BIAS = 32, 6, 127


def install() -> None:
    replace(dsv4_fp4_index_k_cache, store_fp4_index_k_cache=_store_keys)
    replace(scoring, fp4_index_logits_decode=_scores)
    replace(selector.TopKSelector, dense=staticmethod(stable_topk))


def _store_keys(input, cache, loc, *, page_size, **_):
    """A page has two values in each byte, and then an exponent for each group of each token."""
    groups = input.float().view(-1, INDEX_DIM // _GROUP, _GROUP)
    exponents = torch.ceil(torch.log2(groups.abs().amax(-1).clamp(min=1e-4) / _FP4_MAX))
    codes = quantize_to_e2m1_codes((groups / exponents.exp2().unsqueeze(-1)).flatten(1)).to(torch.uint8)
    page, offset, boundary = loc.long() // page_size, loc.long() % page_size, page_size * INDEX_DIM // 2
    cache[:, :boundary].unflatten(1, (page_size, -1))[page, offset] = codes[:, ::2] | (codes[:, 1::2] << 4)
    cache[:, boundary:].unflatten(1, (page_size, -1))[page, offset] = (exponents + _EXPONENT_BIAS).to(torch.uint8)


def _scores(q, head_weights, slots, lengths, pages, page_size):
    """SGLang's own accessor reads the keys."""
    pool = SimpleNamespace(use_fp4_indexer=True, index_k_with_scale_buffer=[pages], start_layer=0, page_size=page_size)
    scores = torch.full(slots.shape, -torch.inf)
    for row, length in enumerate(lengths.tolist()):
        keys = DeepSeekV4IndexerPool.get_index_k_dequant(pool, 0, slots[row, :length])
        scores[row, :length] = ((q[row] @ keys.t()).relu() * head_weights[row].unsqueeze(1)).sum(0)
    return scores
