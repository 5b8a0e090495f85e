"""Which of SGLang's KV pools hold nothing but one row of KV per token."""

from __future__ import annotations

from typing import Any


def plain_pool_classes() -> tuple[type[Any], ...]:
    # Imported on use: an SGLang release without these classes still serves, and recomputes KV.
    from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool

    return MHATokenToKVPool, MLATokenToKVPool


def is_plain_pool(pool: Any) -> bool:
    """False for subclasses, and for pools with sliding windows or recurrent states."""
    return type(pool) in plain_pool_classes()
