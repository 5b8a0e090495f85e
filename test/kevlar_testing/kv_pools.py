"""SGLang's real KV pools on a CPU, without a model, and what SGLang's own accessors read from them.

Nothing here uses a `Description`, so a test can judge a copy that was made from one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)

# isort: split
from sglang.srt.configs import mamba_utils
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.deepseek_v4_memory_pool import DeepSeekV4TokenToKVPool
from sglang.srt.mem_cache.ernie55_memory_pool import Ernie5_5TokenToKVPool
from sglang.srt.mem_cache.minimax_m3_nvfp4_pool import MiniMaxM3Nvfp4KVPool
from sglang.srt.mem_cache.qsa_kv_pool import QSATokenToKVPool
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.runtime_context import get_exec

#: the pages of a pool and of its window, and its recurrent states, each without the padding
PAGES, WINDOW_PAGES, STATES = 5, 3, 4
BF16, FP8 = torch.bfloat16, torch.float8_e4m3fn
_ON_CPU = {"device": "cpu", "enable_memory_saver": False}
_LATENT = {"kv_lora_rank": 512, "qk_rope_head_dim": 64}
_HEADS = {"head_num": 2, "head_dim": 16}


def mha(page: int = 16, dtype: torch.dtype = BF16, pages: int = PAGES, **more: Any) -> Any:
    return memory_pool.MHATokenToKVPool(pages * page, page, dtype, layer_num=2, **_HEADS, **_ON_CPU, **more)


def mla(page: int = 16, dtype: torch.dtype = BF16) -> Any:
    return memory_pool.MLATokenToKVPool(PAGES * page, page, dtype, layer_num=2, **_LATENT, **_ON_CPU)


def _indexer(dtype: torch.dtype) -> dict[str, Any]:
    return {"index_head_dim": 128, "kv_cache_dim": 656 if dtype == FP8 else 576, **_LATENT}


def dsa(dtype: torch.dtype = BF16, **more: Any) -> Any:
    return memory_pool.DSATokenToKVPool(PAGES * 64, 64, dtype=dtype, layer_num=3, **_indexer(dtype), **_ON_CPU, **more)


def states(is_kda: bool = False, **more: Any) -> Any:
    """The pool of recurrent states, as the request table builds it."""
    if is_kda:
        shape = mamba_utils.KimiLinearStateShape.create(tp_world_size=1, num_heads=2, head_dim=16)
        parameters = mamba_utils.KimiLinearCacheParams(shape=shape, layers=[0, 2])
    else:
        sizes = {"intermediate_size": 32, "n_groups": 1, "num_heads": 2, "head_dim": 16, "state_size": 8}
        shape = mamba_utils.Mamba2StateShape.create(tp_world_size=1, conv_kernel=4, **sizes)
        parameters = mamba_utils.Mamba2CacheParams(shape=shape, layers=[0, 2])
    sizes = {"size": 2, "mamba_size": STATES, "mamba_spec_state_size": 2, "row_width": 8}
    return memory_pool.HybridReqToTokenPool(
        cache_params=parameters, mamba_layer_ids=[0, 2], enable_mamba_extra_buffer=True, **sizes, **_ON_CPU, **more
    ).mamba_pool


def hybrid(mamba_pool: Any, page: int = 16, dtype: torch.dtype = BF16, kind: Any = None, **more: Any) -> Any:
    sizes = {"size": PAGES * page, "page_size": page, "full_attention_layer_ids": [1, 3], **_HEADS}
    return (kind or memory_pool.HybridLinearKVPool)(dtype=dtype, mamba_pool=mamba_pool, **sizes, **_ON_CPU, **more)


def hybrid_dsa(mamba_pool: Any, page: int = 64, dtype: torch.dtype = BF16, **more: Any) -> Any:
    return hybrid(mamba_pool, page, dtype, use_mla=True, use_dsa=True, **_indexer(dtype), **more)


def qsa(mamba_pool: Any, dtype: torch.dtype = BF16) -> Any:
    index = {"qsa_index_kv_heads": 1, "qsa_index_head_dim": 128, "qsa_compress_ratio": 4, "qsa_token_topk": 64}
    return hybrid(mamba_pool, 64, dtype, QSATokenToKVPool, num_request_slots=3, qsa_indexer_dtype=dtype, **index)


def windowed(window_pages: int = WINDOW_PAGES, full_layers: tuple[int, ...] = (1,), **more: Any) -> Any:
    layers = {"swa_attention_layer_ids": [0, 2], "full_attention_layer_ids": list(full_layers)}
    return SWAKVPool(PAGES * 16, window_pages * 16, 16, BF16, **_HEADS, **layers, **_ON_CPU, **more)


def minimax(kind: Any = memory_pool.MiniMaxSparseKVPool, dense: int = 1, with_values: int = 1) -> Any:
    layers = {"dense_layer_ids": [*range(dense)], "sparse_layer_ids": [*range(dense, 4)]}
    layers["disable_value_sparse_layer_ids"] = [*range(dense + with_values, 4)]
    heads = {"head_num": 1, "head_dim": 128, "idx_head_dim": 128}
    return kind(size=PAGES * 128, page_size=128, dtype=BF16, start_layer=0, end_layer=4, **heads, **layers, **_ON_CPU)


def deepseek_v4(ratios: list[int], kind: Any = DeepSeekV4TokenToKVPool, backend: str = "flashmla", **more: Any) -> Any:
    size = PAGES * 256
    sizes = {"full_size": size, "swa_size": WINDOW_PAGES * 256, "c4_size": size // 4, "c128_size": size // 128}
    sizes |= {"c4_state_pool_size": WINDOW_PAGES * 8, "c128_state_pool_size": 0, "max_num_reqs": 1}
    heads = {"qk_nope_head_dim": 448, "qk_rope_head_dim": 64, "indexer_head_dim": 128}
    types = {"dtype": FP8, "c4_state_dtype": torch.float32, "c128_state_dtype": torch.float32}
    layers = {"layer_num": len(ratios), "compression_ratios": ratios, "start_layer": 0, "end_layer": len(ratios)}
    with get_exec().kernel.override(dsv4_attn_backend=backend):
        return kind(page_size=256, swa_page_size=256, **sizes, **heads, **types, **layers, **_ON_CPU, **more)


def ernie(ratios: list[int]) -> Any:
    latent = {"mla_kv_lora_rank": 512, "mla_qk_rope_head_dim": 64, "index_head_dim": 128, "use_fp4_indexer": True}
    layers = [layer for layer, ratio in enumerate(ratios) if not ratio]
    return deepseek_v4(ratios, Ernie5_5TokenToKVPool, mla_layer_ids=layers, **latent)


_DRAFTS = {"speculative_num_draft_tokens": 4, "speculative_eagle_topk": 1}
_SIBLINGS = {"short_conv_layer_ids": [1], "short_conv_state_shape": (33, 3), "ngram_context_len": 3}
_POOLED_KEYS = {"index_kpool": 4, "index_kpool_compress": True, "max_running_requests": 2}
_V4_1 = {"ratios": [0, 2, 2, 1, 1], "kv_source_layers": [1, 3]}
#: by a model that has such a pool
POOLS: dict[str, Callable[[], Any]] = {
    "Granite": mha,
    "DeepSeek V3, fp8": lambda: mla(dtype=FP8),
    "gpt-oss": windowed,
    "Nemotron, fp8, with drafts": lambda: hybrid(states(**_DRAFTS), dtype=FP8),
    "Kimi K3": lambda: hybrid(states(True, enable_linear_replayssm_spec=True, **_DRAFTS), use_mla=True, **_LATENT),
    "Kimi K3.1": lambda: hybrid_dsa(states(True), dtype=FP8, skip_topk_layers=[False, True]),
    "GLM-5.3": lambda: dsa(skip_topk_layers=[False, True, False], skip_kv_layers=[False, False, True]),
    "GLM-5.3, fp8 and fp4": lambda: dsa(FP8, use_fp4_indexer=True),
    "GLM-5.3 Flash": lambda: hybrid_dsa(states(True), 256, **_POOLED_KEYS),
    "Qwen3.8 Flash Next": lambda: qsa(states(**_SIBLINGS, **_DRAFTS)),
    "Qwen3.8 Flash Next, fp8": lambda: qsa(states(**_SIBLINGS), FP8),
    "MiniMax M3": minimax,
    "MiniMax M3.1, NVFP4": lambda: minimax(MiniMaxM3Nvfp4KVPool, dense=0, with_values=0),
    "DeepSeek V4": lambda: deepseek_v4([0, 128, 4, 128, 4]),
    "DeepSeek V4, TensorRT-LLM": lambda: deepseek_v4([128, 4], backend="trtllm"),
    "DeepSeek V4.1 on an H200": lambda: deepseek_v4(**_V4_1),
    "DeepSeek V4.1 on a B200": lambda: deepseek_v4(**_V4_1, kv_layout="v41"),
    "ERNIE 5.5": lambda: ernie([128, 0, 128, 0]),
}


class Context(NamedTuple):
    """The slots of a context."""

    full: torch.Tensor
    window: torch.Tensor
    state: torch.Tensor

    @classmethod
    def at(cls, page: int, pages: list[int], window_pages: list[int], state: int) -> Context:
        full, window = ((torch.tensor(each)[:, None] * page + torch.arange(page)) for each in (pages, window_pages))
        return cls(full.view(-1), window.view(-1), torch.tensor([state]))


def tensors_of(value: Any, seen: set[int] | None = None) -> Iterator[torch.Tensor]:
    seen = set() if seen is None else seen
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from tensors_of(item, seen)
    elif type(value).__module__.startswith("sglang.") and id(value) not in seen:
        seen.add(id(value))
        yield from tensors_of(getattr(value, "__dict__", {}), seen)


def randomize(pool: Any) -> Any:
    """Fill all memory of the pool with random bytes."""
    for storage in {each.untyped_storage().data_ptr(): each.untyped_storage() for each in tensors_of(pool)}.values():
        torch.empty(0, dtype=torch.uint8).set_(storage).random_()
    return pool


def contents(pool: Any, context: Context) -> list[bytes]:
    """What a forward pass could read of a context after a prefix hit."""
    return [each.contiguous().view(torch.uint8).numpy().tobytes() for each in tensors_of([*_read(pool, context)])]


def _read(pool: Any, context: Context) -> Iterator[Any]:
    full, window, state = context
    if isinstance(pool, DeepSeekV4TokenToKVPool):
        yield from _read_compressed(pool, full, window)
    elif isinstance(pool, SWAKVPool):
        for layer, (_, is_window) in pool.layers_mapping.items():
            yield [buffer[window if is_window else full] for buffer in pool.get_kv_buffer(layer)]
    elif type(pool) is memory_pool.MiniMaxSparseKVPool:
        yield [buffer[full] for layer in range(pool.layer_num) for buffer in pool.get_kv_buffer(layer)]
        yield [pool.get_index_k_buffer(layer)[full] for layer in pool.sparse_layer_id_mapping]
        yield [pool.get_index_kv_buffer(layer)[1][full] for layer in pool.index_kv_layer_id_mapping]
    else:
        yield pool.get_cpu_copy(full, mamba_indices=state)
    if isinstance(pool, QSATokenToKVPool):
        for layer in pool.full_attention_layer_id_mapping:
            yield pool.get_qsa_compressed_k_buffer(layer).view(torch.uint8)[full // pool.qsa_compress_ratio]


def _read_compressed(pool: Any, full: torch.Tensor, window: torch.Tensor) -> Iterator[Any]:
    def pages(buffer: torch.Tensor, slots: torch.Tensor, page: int) -> torch.Tensor:
        return buffer.view(torch.uint8)[(slots // page).unique_consecutive()]

    for layer in pool.swa_layer_ids():
        yield pages(pool.get_swa_raw_buffer(layer), window, pool.get_swa_key_page_size())
        if ratio := pool.compression_ratios[layer]:
            yield pages(pool.get_extra_key_buffer(layer), full // ratio, pool.get_extra_key_page_size(layer))
        if ratio in (1, 2):
            yield pool.get_low_ratio_index_k_fp4(layer, full // ratio)
        if ratio == 4:
            yield pages(pool.get_index_k_with_scale_buffer(layer), full // 4, pool.get_index_k_page_size())
            for ring in pool.get_attention_compress_states(layer), pool.get_indexer_compress_states(layer):
                yield ring.get_state_by_state_loc(ring.translate_from_swa_loc_to_state_loc(window[::5]))
    if isinstance(pool, Ernie5_5TokenToKVPool):
        yield pool.mla_kv_pool.get_cpu_copy(full)
