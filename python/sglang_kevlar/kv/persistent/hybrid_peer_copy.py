"""`peer_copy` for hybrid models, whose prefixes need a sliding window or a recurrent state besides their KV pages.

The local radix tree may hold KV that is useless because its window or state was evicted. So all pages of a context are
looked up, not only those after the cached prefix.
"""

from __future__ import annotations

import logging
from array import array

import numpy as np
import torch
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.persistent.auxiliary_states import Source
from sglang_kevlar.kv.persistent.namespaces import Namespace
from sglang_kevlar.kv.persistent.page_hashes import Written, hashes_behind, words_of
from sglang_kevlar.kv.persistent.peer_copy import MIN_COPY_TOKENS, CopyKvReq, PeerPools, Views
from sglang_kevlar.kv.persistent.prefetch import Context
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.replication.index import Origin
from sglang_kevlar.upstream.adapter import kv_api

logger = logging.getLogger(__name__)


class HybridPeerPools(PeerPools):
    def _lacking(self, views: Views, origin: Origin, tokens: array[int], moved: bool) -> CopyKvReq | None:
        namespace = Namespace(self._pool.content, *origin)
        page = self._pool.page
        # The last token is computed in any case, for its logits.
        usable = (len(tokens) - 1) // page
        if not moved:
            # The cached prefix may lack its window or state. That is checked only if enough KV is missing, too.
            key = RadixKey(tokens, namespace.extra_key, cache_salt=namespace.cache_salt)
            if usable * page - int(self._tree.tree_core.match_full_device_prefix(key)[0]) < MIN_COPY_TOKENS:
                return None
        if not usable:
            return None
        pages = np.frombuffer(tokens, np.int64, usable * page).reshape(usable, page)
        first = hashes_behind(namespace.hash, pages[:1])
        holders = [group for group, view in views.items() if view.has(first[0])]
        if not holders:
            return None
        hashes = words_of([*first, *hashes_behind(first[0], pages[1:])])
        found = {group: self._usable(views[group], hashes) for group in holders}
        group = max(holders, key=lambda group: found[group])
        end = found[group]
        return CopyKvReq(group, namespace, tokens[: end * page], 0, namespace.hash, hashes[:end]) if end else None

    def next_piece(self, context: Context) -> CopyKvReq | None:
        """Copies the whole context at once, because a part of it has no state."""
        if context.namespace is not None or not self._pool.content:
            return None
        context.namespace = Namespace(self._pool.content, *context.origin)
        order = self._lacking(self._views, context.origin, context.tokens, moved=True)
        context.done = 0 if order is None else len(order.hashes)
        return order

    def missing(self, context: Context) -> int:
        return (self._usable_pages(context) - context.done) * self._pool.page

    def _usable(self, view: PoolReader, hashes: np.ndarray) -> int:
        source = self._source(view, hashes)
        return 0 if source is None else self._pool.auxiliary.usable(source)

    def copy(self, order: CopyKvReq) -> None:
        tree, page, end = self._tree, self._pool.page, len(order.hashes)
        match = tree.match_prefix(MatchPrefixParams(key=self._pool.key_of(order.tokens, order.namespace)))
        matched = kv_api.matched_slots(tree, match)
        have = len(matched) // page
        if end <= have or match.host_hit_length:
            return
        # SGLang's leak check counts slots, so nothing may run between the allocation and the insertion.
        lock = tree.inc_lock_ref(match.last_device_node)
        try:
            self._copy_suffix(order, matched, have)
        finally:
            tree.dec_lock_ref(match.last_device_node, lock.to_dec_params())

    def _copy_suffix(self, order: CopyKvReq, matched: torch.Tensor, have: int) -> None:
        page, end, auxiliary = self._pool.page, len(order.hashes), self._pool.auxiliary
        missing = auxiliary.shortfall(have, end)
        if any(missing.values()):
            kv_api.evict(self._tree, **missing)
        slots = auxiliary.allocator.alloc((end - have) * page)
        if slots is None:
            return  # the group's own requests need the memory
        view = self._views[order.group]
        pages = slots.numpy()[::page] // page
        source = self._source(view, order.hashes)
        more = None
        if source is not None and len(source.pages) == end:
            more = auxiliary.fetch(source, have, slots)
            if view.copy(order.hashes[have:], self._pool.kv[: self._pool.buffers], pages) < end - have:
                auxiliary.discard(slots, more)
                more = None
        if not int(self._least(np.array([more is not None]).astype(np.int64))[0]):
            auxiliary.discard(slots, more)
            auxiliary.allocator.free(slots)
            return
        assert more is not None
        before = order.before if have == 0 else order.hashes[have - 1].tobytes()
        tokens = np.frombuffer(order.tokens, np.int64)[have * page :].reshape(end - have, page)
        self._pool.add_copies(order.namespace, Written(before, pages, tokens), order.hashes[have:])
        value = torch.cat([matched.to(slots.dtype), slots])
        key = self._pool.key_of(order.tokens, order.namespace)
        result = self._tree.insert(InsertParams(key=key, value=value, prev_prefix_len=have * page, **more))
        if result.mamba_exist:
            auxiliary.discard(slots, more)
        logger.debug("KV of %d tokens was copied from group %d", (end - have) * page, order.group)

    def _source(self, view: PoolReader, hashes: np.ndarray) -> Source | None:
        """The pages with these hashes in the peer's pool, up to the first missing one."""
        table = view.refresh()
        if table is None:
            return None
        pages = table.find(hashes, self._pool.auxiliary.better_pages(view.view))
        return Source(view.view, table, pages, hashes[: len(pages)])
