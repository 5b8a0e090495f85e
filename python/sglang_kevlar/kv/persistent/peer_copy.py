"""On a CPU: copies KV from the pools of this server's other ranks, whether they are alive or not.

That is for KV which replication does not bring (`PeerPlaces.sources`), so that a failover runs as it does on GPUs.

The first rank looks up the KV that an arriving request lacks, and broadcasts the page hashes ahead of the request. Each
rank then copies these pages from the other group's rank that holds the same shard.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from sglang.srt.managers.io_struct import FlushCacheReqInput
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.messages import CopyKvEarlyReq, ShadowPlanReq
from sglang_kevlar.kv.persistent.allocation import Least
from sglang_kevlar.kv.persistent.host_pool import HostPool
from sglang_kevlar.kv.persistent.insertion import insert_copies
from sglang_kevlar.kv.persistent.memory import Description
from sglang_kevlar.kv.persistent.namespaces import Namespace
from sglang_kevlar.kv.persistent.page_hashes import Written, hashes_behind, rows_of, words_of
from sglang_kevlar.kv.persistent.prefetch import PIECE_BYTES, Context, KvPrefetcher
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.persistent.request_context import context_of, is_moved
from sglang_kevlar.kv.replication.index import Origin

logger = logging.getLogger(__name__)

#: A new request that lacks fewer tokens computes them, which takes no longer than the lookup.
MIN_COPY_TOKENS = 64
#: Hashing about this many tokens takes as long as computing one token.
_HASHED_PER_COMPUTED_TOKEN = 256
#: readers of pools, by the numbers of `PeerPlaces`
Views = Mapping[int, PoolReader]


@dataclass(frozen=True)
class CopyKvReq:
    """Tells all ranks to copy KV from another group's pool. Broadcast ahead of the request that needs the KV."""

    #: the key of the source pool in `PeerPools`
    group: int
    namespace: Namespace
    #: the context up to the end of the last page to copy, plus the tokens after it that its hash covers
    tokens: array[int]
    #: how many pages the radix tree had at the lookup
    first: int
    #: the hash of the page before the first one to copy, or of the namespace
    before: bytes
    #: uint64 (pages, 2)
    hashes: np.ndarray
    #: the pages' likely positions in the source pool, if known
    pages: np.ndarray | None = None


@dataclass(frozen=True)
class PeerPlaces:
    """The other ranks that hold the same shard as this one, under numbers that all ranks of its group agree on."""

    #: the memory of each rank's pool, and the rank's group
    paths: Mapping[int, str]
    groups: Mapping[int, int]
    own_group: int
    #: how many of the first groups hand their requests off
    prefill_groups: int = 0

    def sources(self, moved: bool, replicated: Collection[int] | None) -> list[int]:
        """The pools in which an arriving request looks for KV. ``moved``: another group began the request.

        ``replicated``: the groups that replicate their KV to this rank; None if replication is off here.
        """
        return [
            number
            for number, group in self.groups.items()
            if replicated is None
            or group == self.own_group
            or (moved and (group < self.prefill_groups or group not in replicated))
        ]


class PeerPools:
    """The scheduler calls all methods, on its thread."""

    def __init__(self, pool: HostPool, own: Description, places: PeerPlaces, tree: Any, least: Least) -> None:
        """``own`` describes this rank's pool. ``least``: the element-wise minimum over ranks."""
        self._pool = pool
        self._places = places
        self._tree = tree
        self._least = least
        self._views = {number: pool.reader(path, own) for number, path in places.paths.items()}
        #: first rank only: copies KV before its request migrates here
        self.early = KvPrefetcher(self)
        #: whether other groups may still have KV from before a flush
        self._flushing = False

    # -- the first rank

    def until_plan(self, messages: list[Any]) -> tuple[list[Any], list[Any]]:
        """Split ``messages`` after the plan that first names the weights; the second list must wait for the next step.

        No KV can be looked up before that plan is applied, and resumed requests often follow it immediately.
        """
        if self._pool.content:
            return messages, []
        end = next((at + 1 for at, message in enumerate(messages) if isinstance(message, ShadowPlanReq)), len(messages))
        return messages[:end], messages[end:]

    def with_copies(self, messages: Sequence[Any], replicated: Collection[int] | None = None) -> list[Any]:
        """This step's messages, with a `CopyKvReq` before each request that can use another pool's KV.

        For ``replicated`` see `PeerPlaces.sources`.
        """
        result: list[Any] = []
        flushed = self._flushing
        for message in messages:
            if isinstance(message, ShadowPlanReq):
                self._flushing = message.flushing
            # A request after a flush must not get KV that other groups have not flushed yet.
            flushed = flushed or self._flushing or isinstance(message, FlushCacheReqInput)
            if isinstance(message, CopyKvEarlyReq) and not message.arrives:
                self.early.add(Context.of(message))
                continue
            if not flushed and (copy := self._find(message, replicated)) is not None:
                result.append(copy)
            result.append(message)
        if flushed:
            self.early.stop()
        elif (copy := self.early.next()) is not None:
            result.append(copy)
        return result

    def _find(self, message: Any, replicated: Collection[int] | None) -> CopyKvReq | None:
        moved = is_moved(message)
        views = {number: self._views[number] for number in self._places.sources(moved, replicated)}
        if not views or not self._pool.content or (context := context_of(message)) is None:
            return None
        return self._lacking(views, *context, moved)

    def _lacking(self, views: Views, origin: Origin, tokens: array[int], moved: bool) -> CopyKvReq | None:
        """The order to copy what the tree lacks of a context. ``moved``: another group began the request."""
        namespace = Namespace(self._pool.content, *origin)
        page, ahead = self._pool.page, self._pool.ahead
        # The last token is computed in any case, for its logits.
        usable = (len(tokens) - 1 - ahead) // page
        # This lookup must not change the tree, because only this rank makes it.
        key = RadixKey(tokens, namespace.extra_key, cache_salt=namespace.cache_salt)
        first = int(self._tree.tree_core.match_full_device_prefix(key)[0]) // page
        # Hashing a long cached prefix takes longer than computing a few tokens after it.
        least = 1 + first * page // _HASHED_PER_COMPUTED_TOKEN if moved else MIN_COPY_TOKENS
        if (usable - first) * page < least:
            return None
        pages = rows_of(np.frombuffer(tokens, np.int64, usable * page + ahead), page, ahead)
        if moved and (copy := self._of_request(views, namespace, tokens, pages, first)) is not None:
            return copy
        known = [namespace.hash, *hashes_behind(namespace.hash, pages[: first + 1])]
        holders = [group for group, view in views.items() if view.has(known[-1])]
        if not holders:
            return None
        hashes = words_of([known[-1], *hashes_behind(known[-1], pages[first + 1 :])])
        found = {group: views[group].count(hashes) for group in holders}
        group = max(holders, key=lambda group: found[group])
        if not found[group]:
            return None
        end = (first + found[group]) * page + ahead
        return CopyKvReq(group, namespace, tokens[:end], first, known[-2], hashes[: found[group]])

    def _of_request(
        self, views: Views, namespace: Namespace, tokens: array[int], pages: np.ndarray, first: int
    ) -> CopyKvReq | None:
        """Fast path: the pages in the request table of the group that ran the request, if they are nearly complete."""
        page, ahead = self._pool.page, self._pool.ahead
        for group, view in views.items():
            there, hashes = view.of_request(namespace.hash, pages)
            end = len(there) * page
            if len(there) > first and len(pages) * page - end <= 1 + end // _HASHED_PER_COMPUTED_TOKEN:
                end += ahead
                before = hashes[first - 1].tobytes() if first else namespace.hash
                return CopyKvReq(group, namespace, tokens[:end], first, before, hashes[first:], there[first:])
        return None

    def next_piece(self, context: Context) -> CopyKvReq | None:
        """The next bounded copy for this context, or None if there is nothing more to copy."""
        page, ahead, tokens = self._pool.page, self._pool.ahead, context.tokens
        usable = np.frombuffer(tokens, np.int64, self._usable_pages(context) * page + ahead)
        pages = rows_of(usable, page, ahead)
        if context.namespace is None:
            context.namespace = Namespace(self._pool.content, *context.origin)
            context.done = self._pages_here(context)
            context.last_hash = [
                context.namespace.hash,
                *hashes_behind(context.namespace.hash, pages[: context.done]),
            ][-1]
        if not self._pool.content or context.namespace.content != self._pool.content:
            return None  # the weights have changed since
        first = context.done
        size = sum(rows.shape[1] for rows in self._pool.kv) * page
        hashes = hashes_behind(context.last_hash, pages[first : first + max(1, PIECE_BYTES // size)])
        words = words_of(hashes)
        found = {group: view.count(words) for group, view in self._views.items() if hashes and view.has(hashes[0])}
        group = max(found, key=lambda group: found[group], default=None)
        if group is None or not found[group]:
            return None
        before, count = context.last_hash, found[group]
        context.done, context.last_hash = first + count, hashes[count - 1]
        return CopyKvReq(group, context.namespace, tokens[: context.done * page + ahead], first, before, words[:count])

    def missing(self, context: Context) -> int:
        """How many tokens of this context have no KV here, not counting a partial last page."""
        return (self._usable_pages(context) - self._pages_here(context)) * self._pool.page

    def _usable_pages(self, context: Context) -> int:
        # The last token is computed in any case, for its logits.
        return (len(context.tokens) - 1 - self._pool.ahead) // self._pool.page

    def _pages_here(self, context: Context) -> int:
        extra_key, cache_salt = context.origin
        key = RadixKey(context.tokens, extra_key, cache_salt=cache_salt)
        matched = int(self._tree.tree_core.match_full_device_prefix(key)[0]) // self._pool.page
        return min(matched, self._usable_pages(context))

    # -- all ranks

    def copy(self, order: CopyKvReq) -> None:
        page, ahead, view = self._pool.page, self._pool.ahead, self._views[order.group]

        def write(have: int, slots: torch.Tensor) -> int:
            skip = have // page - order.first
            hashes = order.hashes[skip:]
            there = None if order.pages is None else order.pages[skip:]
            pages = slots.cpu().numpy()[::page] // page
            whole = view.copy(hashes, self._pool.kv, pages, there)
            whole = int(self._least(np.array([whole]))[0])
            if whole:
                before = order.before if skip == 0 else order.hashes[skip - 1].tobytes()
                tokens = np.frombuffer(order.tokens, np.int64)[have : have + whole * page + ahead]
                copies = Written(before, pages[:whole], rows_of(tokens, page, ahead))
                self._pool.add_copies(order.namespace, copies, hashes[:whole])
            return whole * page

        tree, allocator = self._tree, self._pool.allocator
        key = self._pool.key_of(order.tokens, order.namespace)
        copied = insert_copies(tree, allocator, key, order.first * page, page, write)
        logger.debug("KV of %d tokens was copied from group %d", copied, order.group)
