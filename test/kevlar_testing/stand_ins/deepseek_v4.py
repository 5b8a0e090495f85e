"""The attention of DeepSeek V4 and V4.1 and of ERNIE 5.5: a sliding window, and compressed KV, in packed pages."""

from __future__ import annotations

import functools

import torch
from sglang.kernels.ops.attention.dsv4 import attn, compress, metadata_kernel, norm_rope
from sglang.srt.layers.attention import deepseek_v4_backend
from sglang.srt.layers.attention.dsv4 import indexer

from kevlar_testing.stand_ins import compressor, sparse_attention
from kevlar_testing.stand_ins.patching import pin, replace, returning, rewrite
from kevlar_testing.stand_ins.sparse_attention import FP8, INDEX_DIM, Selection, hadamard, quantize

#: A token has so many values in fp8, in groups with a common exponent, and a rotary part in bf16.
_FP8_DIM, _GROUP, _ROTARY_DIM = 448, 64, 64
_GROUPS, _TOKEN_BYTES = _FP8_DIM // _GROUP, _FP8_DIM + 2 * _ROTARY_DIM
_EXPONENT_BYTES, _EXPONENT_BIAS = 8, 127


def install() -> None:
    replace(
        norm_rope,
        fused_rope_inplace=_rotate_in_place,
        fused_q_norm_rope=_prepare_query,
        fused_k_norm_rope_flashmla=_store_window,
        fused_q_indexer_rope_hadamard_quant=_prepare_index_query,
    )
    replace(attn, fused_store_cache=_store_plain)
    replace(compress.CompressorDecodePlan, generate=compressor.Plan)
    replace(compress.CompressorPrefillPlan, generate=compressor.Plan)
    replace(compress, compress_forward=compressor.compress, compress_norm_rope_store=_store_compressed)
    replace(metadata_kernel, _init_compressed_attn_metadata_triton=compressor.metadata)

    backend = deepseek_v4_backend.DeepseekV4AttnBackend
    backend._prefer_sparse_prefill = property(returning(False), returning(None))  # that prefill has no stand-in
    pin(backend.__init__)  # sets the next two only with CUDA
    backend._flash_mla_with_kvcache, backend._swa_interleaved = staticmethod(_attend), False
    replace(
        deepseek_v4_backend,
        _create_flashmla_metadata=returning(None),
        _maybe_precompute_flashmla_sched_meta=returning(None),
    )
    # With any top-k, a short context exceeds it.
    rewrite(deepseek_v4_backend.DSV4AttnMetadata.init_flashmla_related, {"in (512, 1024)": "> 0"})

    replace(indexer, fp8_paged_mqa_logits_torch=sparse_attention.paged_index_scores)  # SGLang's is slow in a prefill
    indexer.stable_topk = sparse_attention.stable_topk
    rewrite(indexer.topk_transform_pytorch_vectorized, {"torch.topk": "stable_topk"})


def _normalized(x, eps, weight=1):
    x = x.double()
    return x if eps is None else x * torch.rsqrt(x.square().mean(-1, keepdim=True) + eps) * weight


def _rotated(x, freqs_cis, positions, inverse=False):
    plain, rotary = x.double().split([x.shape[-1] - _ROTARY_DIM, _ROTARY_DIM], -1)
    angles = freqs_cis[positions.long()].view(len(x), *[1] * (x.dim() - 2), _ROTARY_DIM // 2)
    pairs = torch.complex(rotary[..., ::2], rotary[..., 1::2]) * (angles.conj() if inverse else angles)
    return torch.cat([plain, torch.view_as_real(pairs).flatten(-2)], -1)


def _page_views(pages, page_size):
    """A page has the values of its tokens, and then their exponents."""
    pages, boundary = pages.view(torch.uint8).flatten(1), page_size * _TOKEN_BYTES
    values, exponents = pages[:, :boundary], pages[:, boundary : boundary + page_size * _EXPONENT_BYTES]
    return values.unflatten(1, (page_size, _TOKEN_BYTES)), exponents.unflatten(1, (page_size, _EXPONENT_BYTES))


def _store(pages, page_size, slots, kv):
    kv, slots = kv[slots >= 0].bfloat16(), slots[slots >= 0].long()
    quantized, scales = quantize(kv[:, :_FP8_DIM], _GROUP, power_of_two=True)
    values, exponents = _page_views(pages, page_size)
    page, offset = slots // page_size, slots % page_size
    values[page, offset] = torch.cat([quantized.view(torch.uint8), kv[:, _FP8_DIM:].contiguous().view(torch.uint8)], -1)
    exponents[page, offset, :_GROUPS] = (scales.log2() + _EXPONENT_BIAS).to(torch.uint8)


def _load(pages, slots):
    page_size = pages.shape[1]
    values, exponents = (view[slots // page_size, slots % page_size] for view in _page_views(pages, page_size))
    scales = torch.exp2(exponents[:, :_GROUPS].float() - _EXPONENT_BIAS).repeat_interleave(_GROUP, -1)
    rotary = values[:, _FP8_DIM:].contiguous().view(torch.bfloat16)
    return torch.cat([values[:, :_FP8_DIM].view(FP8).float() * scales, rotary.float()], -1)


def _rotate_in_place(q, k, freqs_cis, positions, inverse=False):
    for x in (q, k):
        if x is not None:
            x.copy_(_rotated(x, freqs_cis, positions, inverse))


def _prepare_query(q_input, q_output, eps, freqs_cis, positions):
    q_output.copy_(_rotated(_normalized(q_input, eps), freqs_cis, positions))


def _prepare_index_query(q_input, weight, weight_scale, freqs_cis, positions, bf16_output=False):
    assert not bf16_output
    q, scales = quantize(hadamard(_rotated(q_input, freqs_cis, positions)), INDEX_DIM)
    return q, weight.float().unsqueeze(-1) * weight_scale * scales


def _store_window(
    kv, kv_weight, eps, freqs_cis, positions, out_loc, kvcache, page_size, layout=None, q=None, bf16_store=False
):
    assert not bf16_store
    _store(kvcache, page_size, out_loc, _rotated(_normalized(kv, eps, kv_weight), freqs_cis, positions))


def _store_plain(input, cache, indices, *, page_size, type, **_):
    assert type == "flashmla"
    _store(cache, page_size, indices, input)


def _store_compressed(kv, plan, *, norm_weight, norm_eps, freq_cis, out_loc, kvcache, page_size, **_):
    if not len(kv):
        return
    kv = _rotated(_normalized(kv, norm_eps, norm_weight), freq_cis, plan.group_starts)
    slots = out_loc[plan.last_rows]
    if kv.shape[-1] == INDEX_DIM:
        sparse_attention.store_index_keys(kvcache, slots, *quantize(hadamard(kv), INDEX_DIM), page_size)
    else:
        _store(kvcache, page_size, slots, kv)


def _attend(*, q, k_cache, softmax_scale, indices, topk_length, attn_sink, extra_k_cache, **options):
    selections = [Selection(functools.partial(_load, k_cache), indices, topk_length)]
    if extra_k_cache is not None:
        slots, lengths = options["extra_indices_in_kvcache"], options["extra_topk_length"]
        selections.append(Selection(functools.partial(_load, extra_k_cache), slots, lengths))
    output = sparse_attention.attend(q[:, 0], selections, softmax_scale, attn_sink, _FP8_DIM + _ROTARY_DIM)
    return (output.unsqueeze(1),)
