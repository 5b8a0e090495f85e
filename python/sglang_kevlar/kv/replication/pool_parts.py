"""The parts of each class of SGLang's KV pools. A new kind is one function in `_KINDS`, and a name in `support`.

Several pools also keep a ring for each request, with the tokens of a group that is not compressed yet. A page holds
whole groups, so a prefix hit finds that ring empty, and the ring is no part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import torch

from sglang_kevlar.kv.replication.description import Part, Slots
from sglang_kevlar.upstream.adapter import kv_api

KV, INDEX_KEYS, WINDOW, STATE = "KV", "index keys", "sliding window", "recurrent state"
#: the attributes with the pools within a pool
_INNER_POOLS = ("full_kv_pool", "main_pool", "index_kv_pool", "index_k_pool")


def classes_of(pool: Any) -> tuple[str, ...]:
    """The class of ``pool``, and those of the pools within it that `parts_of` is called for."""
    names = (*_INNER_POOLS, "swa_kv_pool") if type(pool).__name__ == "SWAKVPool" else _INNER_POOLS
    inner = [each for name in names if (each := vars(pool).get(name)) is not None]
    return type(pool).__name__, *(name for each in inner for name in classes_of(each))


def parts_of(pool: Any) -> list[Part]:
    """Raises ValueError with the reason if ``pool`` has a format that is not known."""
    kind = _KINDS.get(type(pool).__name__)
    if kind is None:
        raise ValueError(f"KV in a {type(pool).__name__} is not supported")
    parts: dict[tuple[Any, ...], Part] = {}
    for part in kind(pool):
        # A layer that reads the KV or the index of another layer has an empty buffer.
        if buffers := [buffer for buffer in part.buffers if buffer.numel()]:
            key = part.name, part.slots, part.row_slots, part.is_shared, part.dtype
            parts.setdefault(key, replace(part, buffers=[])).buffers.extend(buffers)
    return list(parts.values())


def _mha(pool: Any) -> Iterator[Part]:
    if pool.kv_cache_layout != "nhd":
        raise ValueError(f"the KV layout {pool.kv_cache_layout!r} is not supported")
    if pool.is_quantized_kv_cache:
        raise ValueError(f"KV that is quantised ({pool.quant_method.name}) is not supported")
    yield Part(KV, Slots.FULL, [*pool.k_buffer, *pool.v_buffer], dtype=pool.dtype)


def _mla(pool: Any) -> Iterator[Part]:
    if kv_api.has_packed_pages(pool):
        raise ValueError("the KV layout of SGLANG_AITER_MLA_DECODE_BACKEND=asm is not supported")
    # With DSA, a row in fp8 also has scales and a rotary part in bf16.
    dtype = None if pool.dsa_kv_cache_store_fp8 else pool.dtype
    yield Part(KV, Slots.FULL, list(pool.kv_buffer), is_shared=True, dtype=dtype)


def _dsa(pool: Any) -> Iterator[Part]:
    yield from _mla(pool)
    yield from _index_keys(pool)


def _index_keys(pool: Any) -> Iterator[Part]:
    """An indexer's keys are not sharded: each rank needs all of them to choose the same tokens."""
    for info in pool.get_device_pool_infos():
        if type(keys := info.buffer_info).__name__ == "IndexKeyBufferInfo":
            yield Part(INDEX_KEYS, Slots.FULL, list(keys.page_views()), keys.page_size, is_shared=True)


def _with_states(pool: Any) -> Iterator[Part]:
    yield from parts_of(pool.full_kv_pool)
    (info,) = pool.mamba_pool.get_device_pool_infos()
    states = info.buffer_info
    layers = [layer for state in (*states.conv, states.temporal) for layer in state]
    yield Part(STATE, Slots.STATE, [*layers, *states.extra_checkpoint_buffers])


def _qsa(pool: Any) -> Iterator[Part]:
    yield from _with_states(pool)
    yield from _index_keys(pool)


def _with_window(pool: Any) -> Iterator[Part]:
    yield from parts_of(pool.full_kv_pool)
    # The window of a draft model that has layers of its own may have a row for each slot of the context.
    slots = Slots.FULL if kv_api.trait(pool, "swa_uses_full_indices") else Slots.WINDOW
    yield from (replace(part, name=WINDOW, slots=slots) for part in parts_of(pool.swa_kv_pool))


def _minimax(pool: Any) -> Iterator[Part]:
    yield from parts_of(pool.main_pool)
    for index in filter(None, (pool.index_kv_pool, pool.index_k_pool)):
        yield from (replace(part, name=INDEX_KEYS, is_shared=True) for part in parts_of(index))


def _packed_pages(pool: Any) -> Iterator[Part]:
    (info,) = pool.get_device_pool_infos()
    yield Part(KV, Slots.FULL, list(info.buffer_info.rows), info.buffer_info.page_size)


#: how many tokens DeepSeek V4 compresses into one slot, by the beginning of the name of a region
_RATIOS = {f"DEEPSEEK_V4_C{ratio}": ratio for ratio in (1, 2, 4, 128)} | {"SWA": 1}


def _deepseek_v4(pool: Any) -> Iterator[Part]:
    """Each layer has a single KV head, so all ranks have the same KV."""
    if pool.swa_kv_pool is None or pool.swa_req_ring_size is not None:
        raise ValueError("a sliding window that belongs to its request, and not to the radix tree, is not supported")
    # SGLang cannot describe a pool without windows, which is ERNIE's with only latent layers.
    for info in pool.get_device_pool_infos() if pool.swa_layer_ids() else ():
        region, name = info.buffer_info, info.pool_name.name
        if type(region).__name__ == "DSV4CheckpointBufferInfo":
            # The compressor's groups overlap, so the next group needs the last tokens of a page of the window.
            buffers = [state.pages for state in region.states]
        else:
            row_slots = region.page_slots * _RATIOS[name.partition("_INDEXER")[0]]
            buffers = _joined(region.buffers, pool.page_size // row_slots)
        if info.indices_from_pool.name == "SWA":
            yield Part(WINDOW, Slots.WINDOW, buffers, pool.page_size, is_shared=True)
        else:
            yield _compressed(pool, name, buffers)
    for extra in pool.extra_host_regions():
        yield _compressed(pool, extra.pool_name.name, extra.device_buffers)


def _compressed(pool: Any, region: str, buffers: list[torch.Tensor]) -> Part:
    return Part(INDEX_KEYS if "_INDEXER" in region else KV, Slots.FULL, buffers, pool.page_size, is_shared=True)


def _joined(buffers: Iterable[torch.Tensor], rows: int) -> list[torch.Tensor]:
    """Views as bytes, with one row for every ``rows`` rows."""
    return [buffer[: len(buffer) // rows * rows].view(torch.uint8).view(len(buffer) // rows, -1) for buffer in buffers]


_KINDS: dict[str, Callable[[Any], Iterator[Part]]] = {
    "MHATokenToKVPool": _mha,
    "MLATokenToKVPool": _mla,
    "HybridLinearKVPool": _with_states,
    "SWAKVPool": _with_window,
    "DSATokenToKVPool": _dsa,
    "QSATokenToKVPool": _qsa,
    "DeepSeekV4TokenToKVPool": _deepseek_v4,
    "Ernie5_5TokenToKVPool": _deepseek_v4,
    "MiniMaxSparseKVPool": _minimax,
    "MiniMaxM3Nvfp4KVPool": _minimax,
    "MHATokenToKOnlyPool": _index_keys,
    "MiniMaxM3Nvfp4MainKVPool": _packed_pages,
    "MiniMaxM3Nvfp4IndexKPool": _packed_pages,
}
