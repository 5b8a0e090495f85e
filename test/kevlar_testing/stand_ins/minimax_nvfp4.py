"""MiniMax M3.1 as on Blackwell, with KV and index keys in NVFP4. The weights stay in bf16.

SGLang's pool writes and reads the packed pages. The backend's plans are all CUDA, so its whole computation is replaced.
"""

from __future__ import annotations

import itertools

import torch
from sglang.srt.configs import model_config
from sglang.srt.layers.attention.minimax_sparse import msa_v1_backend
from sglang.srt.layers.quantization.kvfp4_tensor import E2M1_MAX, E2M1_VALUES, NVFP4KVQuantizeUtil
from sglang.test.kernels.deepseek_v4.dsv41_kv_quant_reference import quantize_to_e2m1_codes

from kevlar_testing.stand_ins import minimax
from kevlar_testing.stand_ins.patching import replace, returning, rewrite
from kevlar_testing.stand_ins.sparse_attention import FP8

_GROUP = 16
_MIN_SCALE = 2**-9
#: The real kernels select 16 blocks, which a short context would not exceed.
_BLOCKS = minimax.Blocks(size=128, topk=2, first=0, local=1)


def install() -> None:
    backend = msa_v1_backend.MiniMaxMSAV1AttnBackend
    replace(model_config, uses_minimax_m3_nvfp4_native_stack=returning(True))
    replace(NVFP4KVQuantizeUtil, quantize=staticmethod(_quantize))
    replace(
        msa_v1_backend,
        msa_v1_qmul4_decode_capability=returning((True, "")),
        msa_v1_qmul4_prefill_capability=returning((True, "")),
    )
    rewrite(backend.__init__, {"sparse_cfg.get(name) != expected": "False", "!= (64, 4, 128)": "is None"})
    replace(backend, init_forward_metadata_out_graph=returning(None), _forward=_forward)


def _quantize(tensor, global_scale):
    """Two values in each byte, and a scale in fp8 for each group."""
    groups = tensor.float().unflatten(-1, (tensor.shape[-1] // _GROUP, _GROUP))
    scales = (groups.abs().amax(-1) / E2M1_MAX).clamp(min=_MIN_SCALE).to(FP8)
    codes = quantize_to_e2m1_codes((groups / scales.float().unsqueeze(-1)).flatten(-2)).to(torch.uint8)
    return codes[..., ::2] | (codes[..., 1::2] << 4), scales, global_scale


def _dequantize(packed, scales):
    codes = torch.stack([packed & 15, packed >> 4], -1).flatten(-2)
    return torch.tensor(E2M1_VALUES)[codes.long()] * scales.float().repeat_interleave(_GROUP, -1)


def _forward(backend, q, k, v, layer, forward_batch, save_kv_cache, *, idx_q, idx_k, idx_v=None):
    pool, lengths = backend.kv_pool, forward_batch.seq_lens.tolist()
    if save_kv_cache:
        pool.set_fused_kv_index_buffer(layer, forward_batch.out_cache_loc, k, v, idx_k, None)
    if forward_batch.forward_mode.is_target_verify():
        counts = [backend.speculative_num_draft_tokens] * len(lengths)
        lengths = [length + backend.speculative_num_draft_tokens for length in lengths]
    else:
        counts = [1] * len(lengths) if forward_batch.forward_mode.is_decode() else forward_batch.extend_seq_lens_cpu
    output = v.new_zeros(q.shape)
    bounds = itertools.pairwise([0, *itertools.accumulate(counts)])
    for row, length, (start, end) in zip(forward_batch.req_pool_indices, lengths, bounds, strict=True):
        slots = backend.req_to_token[row, :length]
        keys, values, key_scales, value_scales = pool.main_pool.get_quantized_rows(layer.layer_id, slots)
        index_rows = pool.index_k_pool.get_quantized_rows(pool.index_k_layer_id_mapping[layer.layer_id], slots)
        index_scores = minimax.causal_scores(idx_q[start:end], _dequantize(*index_rows).unsqueeze(1))
        output[start:end] = minimax.attend(
            q[start:end], _dequantize(keys, key_scales), _dequantize(values, value_scales), index_scores, _BLOCKS
        )
    return None, output.flatten(1)
