"""The indexer of GLM-5.3 Flash, whose keys are pooled over several tokens.

Decode steps and verifications run in Triton's interpreter. The kernels of a prefill would take minutes there.
"""

from __future__ import annotations

from types import SimpleNamespace

import torch
from sglang.srt.layers.attention.dsa import (
    dsa_backend_kpool,
    dsa_indexer_kpool,
    dsa_topk_backend,
    kpool_fp8_index,
    kpool_plan,
)

from kevlar_testing.stand_ins import sparse_attention
from kevlar_testing.stand_ins.patching import assign, replace, returning, rewrite
from kevlar_testing.stand_ins.sparse_attention import INDEX_DIM, hadamard, quantize


def install() -> None:
    indexer = dsa_indexer_kpool.IndexerKPool
    assign(dsa_indexer_kpool, is_cuda=returning(True), rotate_activation=hadamard)
    # On another device, SGLang silently leaves the plan of a verification's writes empty, and the tokens are wrong.
    assign(kpool_plan, is_cuda=returning(True))
    replace(kpool_plan, _get_deep_gemm=returning(None))
    dsa_indexer_kpool.deep_gemm = SimpleNamespace(
        get_num_sms=returning(1),
        get_paged_mqa_logits_metadata=returning(None),
        fp8_mqa_logits=sparse_attention.index_scores,
        fp8_paged_mqa_logits=sparse_attention.paged_index_scores,
    )
    replace(dsa_indexer_kpool, _mqa_logits_row_chunks=lambda num_rows, **_: [slice(0, num_rows)])
    assign(indexer, forward_native=indexer.forward_cuda)
    replace(indexer, _should_use_tilelang_paged_mqa_logits=returning(False))
    rewrite(indexer._get_q_k_bf16, {"self.k_norm(key)": "self.k_norm(key).bfloat16()"})

    # These conditions refuse a CPU and a small top-k, or choose a fused kernel.
    conditions = (
        "group_topk not in (128, 160, 192, 224, 256, 512, 2048)",
        "not logits.is_cuda",
        "group_topk in (128, 160, 192, 224, 256, 512)",
    )
    rewrite(kpool_fp8_index.topk_from_pooled_history_logits, dict.fromkeys(conditions, "False"))
    kpool_fp8_index.fast_topk_v2 = dsa_topk_backend._topk_unfused
    rewrite(kpool_fp8_index._kpool_topk_unfused, {"from sgl_kernel import fast_topk_v2": "pass"})
    replace(
        dsa_backend_kpool.DeepseekSparseAttnBackendKPoolMixin,
        _resolve_kpool_tail_backend=lambda _backend, _indices, kernel: kernel,
        _check_kpool_tail_backend=returning(None),
    )
    replace(
        kpool_fp8_index,
        kpool_assemble_softmax_rotate_write_cache=_store_pooled_keys,
        gather_index_k_scale_prefix_into=_gather_keys,
        append_kpool_tail_to_topk=_append_tail,
    )


def _store_pooled_keys(
    pool,
    buf,
    chunk_k,
    chunk_score,
    tail_k,
    tail_score,
    req_pool_idx,
    n_from_tail,
    chunk_src_start,
    tail_logical_base,
    ape,
    loc,
    write_mask=None,
    round_scale=False,
):
    """The first ``n_from_tail`` tokens of a group wait in their request's ring, and the others are in the batch."""
    assert write_mask is None
    members, waiting = torch.arange(pool.index_kpool), n_from_tail.unsqueeze(1)
    in_ring = req_pool_idx.long().unsqueeze(1), (tail_logical_base.unsqueeze(1) + members) % tail_k.shape[1]
    in_batch = (chunk_src_start.unsqueeze(1) + members - waiting).clamp(min=0)
    keys, scores = (
        torch.where((members < waiting).unsqueeze(-1), ring[in_ring].double(), batch[in_batch].double())
        for ring, batch in ((tail_k, chunk_k), (tail_score, chunk_score))
    )
    pooled = (keys * (scores + ape).softmax(1)).sum(1).bfloat16()
    quantized, scales = quantize(hadamard(pooled), INDEX_DIM, round_scale)
    sparse_attention.store_index_keys(buf, loc, quantized, scales, pool.index_page_size)


def _gather_keys(pool, buf, page_indices, seq_len, k_out, scale_out):
    pages = page_indices.flatten()[: -(-seq_len // pool.index_page_size)].long()
    keys, scales = sparse_attention.index_page_views(buf[pages], pool.index_page_size)
    k_out[:seq_len] = keys.flatten(0, 1)[:seq_len]
    scale_out.view(-1)[:seq_len] = scales.flatten()[:seq_len]


def _append_tail(topk_result, seq_lens, pool_lens, kpool, page_table=None, topk_offsets=None):
    """Each query also selects the tokens after its last complete group."""
    assert page_table is None and topk_offsets is None  # only the fused top-k has these
    selected = torch.nn.functional.pad(topk_result, (0, kpool - 1))
    tail_start = pool_lens.unsqueeze(1) * kpool
    in_tail = torch.arange(selected.shape[1]) - tail_start.clamp(max=topk_result.shape[1])
    tail = torch.where(in_tail < seq_lens.unsqueeze(1) % kpool, tail_start + in_tail, -1)
    return torch.where(in_tail < 0, selected, tail).int()
