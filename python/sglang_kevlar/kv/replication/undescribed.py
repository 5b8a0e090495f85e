"""Finds memory of a pool that its description lacks, such as a buffer that a new release of SGLang has added."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch

from sglang_kevlar.upstream.adapter import kv_api

#: Smaller tensors are tables of addresses and the like.
LARGE_BYTES = 64 << 10
#: the attributes of pools whose contents no prefix hit needs
_WORKSPACE = frozenset(
    {
        *("full_to_swa_index_mapping", "hicache_write_back_staging", "layer_router", "layer_transfer_counter"),
        # tokens of a request that are not compressed yet
        *("_compress_tail_k", "_compress_tail_score", "qsa_key_state_buffer_pool", "qsa_rope_position_buffer"),
        *("_indexpool_ring", "swa_valid_from"),
    }
)
#: the beginnings of the names of buffers for states that speculative decoding has not accepted yet
_DRAFT_STATES = ("intermediate_", "_intermediate_", "replayssm_")


def undescribed(pool: Any, buffers: Sequence[torch.Tensor]) -> list[str]:
    """The names of the large tensors of ``pool`` that are neither workspace nor overlap with any of ``buffers``."""
    spans = [_span(buffer) for buffer in buffers]

    def is_described(tensor: torch.Tensor) -> bool:
        begin, end = _span(tensor)
        return any(begin < other_end and other_begin < end for other_begin, other_end in spans)

    tensors = _tensors(pool, type(pool).__name__, set())
    return sorted({name for name, tensor in tensors if tensor.nbytes >= LARGE_BYTES and not is_described(tensor)})


def _span(tensor: torch.Tensor) -> tuple[int, int]:
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size()


def _tensors(value: Any, name: str, seen: set[int]) -> Iterator[tuple[str, torch.Tensor]]:
    if id(value) in seen:
        return
    seen.add(id(value))
    if isinstance(value, torch.Tensor):
        yield name, value
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _tensors(item, name, seen)
    # DeepSeek V4 marks the compressor states that begin anew at a page.
    elif type(value).__module__.startswith("sglang.srt.mem_cache") and not kv_api.trait(value, "request_scoped"):
        for attribute, item in getattr(value, "__dict__", {}).items():
            if attribute not in _WORKSPACE and not attribute.startswith(_DRAFT_STATES):
                yield from _tensors(item, f"{name}.{attribute}", seen)
