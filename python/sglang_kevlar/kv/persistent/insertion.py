"""Puts KV that is copied from somewhere else into a rank's pool and radix tree."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.common import evict_from_tree_cache
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.upstream.adapter import kv_api


def insert_copies(
    tree: Any, allocator: Any, key: RadixKey, cached: int, unit: int, copy: Callable[[int, torch.Tensor], int]
) -> int:
    """Copy the KV of ``key``, as far as the tree lacks it. Returns how many tokens it has more now.

    All ranks do the same in the same step. The first one's tree had ``cached`` tokens. What is copied behind them is a
    multiple of ``unit`` tokens. ``copy`` writes the KV behind so many tokens to these slots, and returns for how many
    of them it could.
    """
    match = tree.match_prefix(MatchPrefixParams(key=key))
    matched = kv_api.matched_slots(tree, match)
    have = len(matched)
    wanted = len(key) - have
    # Room for earlier copies of this step may have cost what was there before. What a host tier has is loaded by that.
    if wanted < unit or have < cached or match.host_hit_length >= wanted:
        return 0
    # Upstream's idle check counts slots: from here to the insertion nothing may come between.
    lock = tree.inc_lock_ref(match.last_device_node)
    try:
        evict_from_tree_cache(tree, wanted)
        slots = allocator.alloc(wanted)
        if slots is None:
            return 0  # the group's own requests need the room
        try:
            copied = copy(have, slots)
        except BaseException:
            allocator.free(slots)
            raise
        if copied < wanted:
            allocator.free(slots[copied:])
        if copied:
            value = torch.cat([matched.to(slots.dtype), slots[:copied]])
            tree.insert(InsertParams(key=key[: have + copied], value=value, prev_prefix_len=have))
        return copied
    finally:
        tree.dec_lock_ref(match.last_device_node, lock.to_dec_params())
