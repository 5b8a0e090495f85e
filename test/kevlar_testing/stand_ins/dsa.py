"""DeepSeek sparse attention, with KV in bf16 or fp8. The indexer takes SGLang's path for Intel GPUs."""

from __future__ import annotations

import functools
import sys
from types import ModuleType

import torch
from sglang.kernels.ops.attention.dsa import dequant_k_cache, transform_index
from sglang.kernels.ops.kvcache import dsa_index_k_cache, mla_buffer
from sglang.kernels.ops.quantization import act_quant_triton, dsa_quant_k_cache
from sglang.srt.layers.attention import dsa_backend
from sglang.srt.layers.attention.dsa import dsa_indexer, dsa_topk_backend

from kevlar_testing.stand_ins import sparse_attention
from kevlar_testing.stand_ins.patching import assign, pin, replace, returning, rewrite
from kevlar_testing.stand_ins.sparse_attention import FP8, Selection, attend, quantize

#: The bytes of a token in fp8: 512 values, their 4 scales in float32, and the rotary part of 64 values in bf16.
_FP8_ROW = (512, 16, 128)


def install() -> None:
    _install_indexer()
    backend = dsa_backend.DeepseekSparseAttnBackend
    replace(backend, _call_flash_mla_sparse_fwd=_attend_bf16, _flashmla_sparse_head_padding=returning(1))
    replace(dsa_backend, _flashmla_kv_padded_heads=lambda heads: heads)
    # SGLang's module does not import without FlashMLA.
    pin(backend._call_flash_mla_with_kvcache, backend._call_get_mla_metadata)
    flash_mla = ModuleType("sglang.kernels.ops.attention.flash_mla_interface")
    vars(flash_mla).update(flash_mla_with_kvcache=_attend_fp8, get_mla_metadata=returning((None, None)))
    sys.modules[flash_mla.__name__] = flash_mla

    # Triton's interpreter can run these, but takes a millisecond or more for each token.
    replace(act_quant_triton, act_quant=_quantize_activation)
    replace(dsa_index_k_cache, _set_k_and_s_triton=sparse_attention.store_index_keys)
    replace(mla_buffer, _set_mla_kv_buffer_impl=_store_latents)
    replace(dsa_quant_k_cache, _quantize_k_cache_fast_separate=_pack_latents)
    replace(dequant_k_cache, dequantize_k_cache_paged_dsa=_unpack_latents)
    replace(
        transform_index,
        transform_index_page_table_prefill=_slots_in_prefill,
        transform_index_page_table_decode=_slots_in_decode,
    )


def _install_indexer() -> None:
    indexer = dsa_indexer.Indexer
    assign(dsa_indexer, _is_xpu=True)
    assign(indexer, forward_native=indexer.forward_cuda)
    pin(indexer._get_topk_paged)
    dsa_indexer.sgl_fp8_paged_mqa_logits = sparse_attention.paged_index_scores
    dsa_indexer.sgl_fp8_mqa_logits = sparse_attention.index_scores
    replace(dsa_indexer, rotate_activation=sparse_attention.hadamard)
    replace(indexer, _get_mqa_logits_budget_bytes=returning(1 << 40))
    rewrite(indexer._get_topk_ragged, {"device.index": "0"})
    rewrite(indexer._project_head_gates, {"if _is_cuda:": "if True:"})
    topk = dsa_topk_backend._topk_unfused

    @functools.wraps(topk)
    def select_stably(*args, topk_op=None, **options):
        return topk(*args, topk_op=sparse_attention.stable_topk, **options)

    replace(dsa_topk_backend, _topk_unfused=select_stably)


def _attend_bf16(_backend, *, q, kv, indices, sm_scale, d_v, attn_sink, topk_length):
    selection = Selection(lambda slots: kv[slots, 0], indices, topk_length)
    return attend(q, [selection], sm_scale, attn_sink, d_v), None, None


def _attend_fp8(*, q, k_cache, head_dim_v, softmax_scale, indices, attn_sink=None, topk_length=None, **_):
    selection = Selection(lambda slots: _unpack_latents(k_cache, slots)[:, 0], indices, topk_length)
    return attend(q[:, 0], [selection], softmax_scale, attn_sink, head_dim_v).unsqueeze(1), None


def _quantize_activation(x, block_size=128, scale_fmt=None):
    return quantize(x, block_size, power_of_two=scale_fmt is not None)


def _store_latents(kv_buffer, loc, cache_k_nope, cache_k_rope=None, **_):
    if len(loc):
        parts = [part for part in (cache_k_nope, cache_k_rope) if part is not None and part.numel()]
        kv_buffer[loc.long(), 0] = torch.cat([part.reshape(len(loc), -1) for part in parts], -1)


def _pack_latents(k_nope, k_rope, group_size=128, scale_ue8m0=False):
    packed = torch.cat([each.view(torch.uint8) for each in quantize(k_nope, group_size, scale_ue8m0)], -1)
    return packed.unsqueeze(1), k_rope.contiguous().view(torch.uint8).unsqueeze(1)


def _unpack_latents(quant_k_cache, page_table_1_flattened, group_size=128, allow_negative_slots=False):
    if allow_negative_slots:
        page_table_1_flattened = page_table_1_flattened.clamp(min=0)
    rows = quant_k_cache.view(torch.uint8).view(-1, sum(_FP8_ROW))[page_table_1_flattened.long()]
    values, scales, rotary = (part.contiguous() for part in rows.split(_FP8_ROW, -1))
    latents = values.view(FP8).float() * scales.view(torch.float32).repeat_interleave(group_size, -1)
    return torch.cat([latents.bfloat16(), rotary.view(torch.bfloat16)], -1).unsqueeze(1)


def _slots_in_prefill(page_table, topk_indices, extend_lens_cpu, output_num_tokens=None, **options):
    if options.get("page_table_is_expanded"):
        requests = torch.arange(len(page_table))
    else:
        requests = torch.repeat_interleave(torch.tensor(extend_lens_cpu, dtype=torch.int64))
    positions = topk_indices[: len(requests)].long()
    slots = topk_indices.new_full((output_num_tokens or len(topk_indices), topk_indices.shape[1]), -1)
    slots[: len(requests)] = page_table[requests.unsqueeze(1), positions.clamp(min=0)].masked_fill(positions < 0, -1)
    return slots


def _slots_in_decode(page_table, topk_indices, **_):
    slots = page_table.gather(1, topk_indices.long().clamp(min=0))
    return slots.masked_fill(topk_indices < 0, -1).int()
