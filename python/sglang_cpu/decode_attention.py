"""Decode attention with fewer torch calls, and bit-identical results.

SGLang's ``torch_native`` backend looks up the slots of each request in every layer, and copies keys and values out of
the pool. Here, the slots are looked up once per forward pass. If a request's slots are contiguous, as they usually are
with a single stream, nothing is copied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention

from sglang_cpu.torch_attention import Batch, decode_by


def make_init_metadata(original: Callable[..., None]) -> Callable[..., None]:
    """Replaces ``TorchNativeAttnBackend.init_forward_metadata``, which SGLang calls before each forward pass."""

    def init_forward_metadata(self: Any, forward_batch: Any) -> None:
        self.sglang_cpu_slots = None
        original(self, forward_batch)

    return init_forward_metadata


def _decode(backend: Any, batch: Batch) -> bool:
    windowed = batch.sliding_window_size is not None and batch.sliding_window_size > -1
    special = windowed or batch.causal or batch.is_cross_attn or batch.encoder_lens is not None
    if special or batch.k_cache.dtype is not batch.query.dtype:
        return False
    if backend.sglang_cpu_slots is None:
        backend.sglang_cpu_slots = [_slots(slots) for slots, _, _ in batch.requests()]
    # (requests, heads, 1, width)
    queries, outputs = batch.query.unsqueeze(2), batch.output.unsqueeze(2)
    for index, slots in enumerate(backend.sglang_cpu_slots):
        outputs[index : index + 1] = scaled_dot_product_attention(
            queries[index : index + 1],
            batch.k_cache[slots].transpose(0, 1).unsqueeze(0),
            batch.v_cache[slots].transpose(0, 1).unsqueeze(0),
            enable_gqa=batch.enable_gqa,
            scale=batch.scaling,
        )
    return True


make_decode = decode_by(_decode)


def _slots(slots: torch.Tensor) -> torch.Tensor | slice:
    """The slots as a slice if they are contiguous, because indexing with a slice copies nothing."""
    if len(slots) > 0:
        first, last = int(slots[0]), int(slots[-1]) + 1
        if last - first == len(slots) and bool((slots[1:] > slots[:-1]).all()):
            return slice(first, last)
    return slots
