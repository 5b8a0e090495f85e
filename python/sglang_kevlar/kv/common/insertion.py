"""Inserts KV that is copied from a store or another replica into a rank's pool and radix tree."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.common import evict_from_tree_cache
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.upstream.adapter import kv_api


def insert_copies(
    tree: Any, allocator: Any, key: RadixKey, cached: int, copy: Callable[[int, torch.Tensor], None]
) -> int:
    """Copy the part of the KV for ``key`` that the radix tree lacks. Returns the number of tokens added.

    All ranks call this in the same step. ``cached`` is the prefix length that the first rank's tree had.
    ``copy(start, slots)`` writes the KV from token ``start`` on to ``slots``.
    """
    match = tree.match_prefix(MatchPrefixParams(key=key))
    matched = kv_api.matched_slots(tree, match)
    have = len(matched)
    wanted = len(key) - have
    # Earlier copies in this step may have evicted the cached prefix. What HiCache's host tier has, HiCache loads.
    if wanted < 1 or have < cached or match.host_hit_length >= wanted:
        return 0
    # SGLang's idle check counts slots, so it must not run between the allocation and the insertion.
    lock = tree.inc_lock_ref(match.last_device_node)
    try:
        evict_from_tree_cache(tree, wanted)
        slots = allocator.alloc(wanted)
        if slots is None:
            return 0  # the group's own requests need the capacity
        try:
            copy(have, slots)
        except BaseException:
            allocator.free(slots)
            raise
        value = torch.cat([matched.to(slots.dtype), slots])
        tree.insert(InsertParams(key=key, value=value, prev_prefix_len=have))
        return wanted
    finally:
        tree.dec_lock_ref(match.last_device_node, lock.to_dec_params())


def cached_slots(tree: Any, key: RadixKey) -> torch.Tensor:
    """The slots of the cached prefix of ``key``. This does not change the tree, so a single rank may call it."""
    matched, node, _ = tree.tree_core.match_full_device_prefix(key)
    if not matched:
        return torch.empty(0, dtype=torch.int64)
    return tree.tree_core.collect_full_device_indices(node, tree.root_node_handle(key.extra_key))[:matched]
