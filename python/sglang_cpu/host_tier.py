"""HiCache on a CPU: KV that is evicted from the pool is stored in a second pool in host memory."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.metadata import version
from typing import Any

import torch

_POOLS = "sglang.srt.mem_cache.pool_host"


def apply() -> None:
    if version("sglang") == "0.5.21":
        return
    import_module(f"{_POOLS}.common").ALLOC_MEMORY_FUNCS["cpu"] = _allocate
    # Reads from a storage backend would go into pinned memory, which needs an accelerator's driver.
    import_module(f"{_POOLS}.base").HostKVCache.pin_memory = property(lambda self: False, lambda self, value: None)
    for kind in ("mha", "mla"):
        module: Any = import_module(f"{_POOLS}.{kind}")
        module.transfer_kv_direct = _copy


def _allocate(dims: Sequence[int], dtype: torch.dtype, device: str, allocator: Any, **_: Any) -> torch.Tensor:
    """SGLang would register the memory with a GPU's driver."""
    return allocator.allocate(dims, dtype=dtype, device=device)


def _copy(
    src_layers: Sequence[torch.Tensor],
    dst_layers: Sequence[torch.Tensor],
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    page_size: int,
) -> None:
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[dst_indices] = source[src_indices]
