"""The persistent KV pool of a rank, on a CPU or a GPU: restores the KV that the previous rank has left."""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.request_context import is_found_by_tokens, tokens_of
from sglang_kevlar.kv.persistent.lazy_restore import CountedAsEvictable, LazyRestore
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.namespaces import NAMESPACES_BYTES, Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, rows_of
from sglang_kevlar.kv.persistent.page_hashing import EndedPass, PageHasher
from sglang_kevlar.kv.persistent.page_paths import PagePaths
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.collectives import Least

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

_ALLOCATIONS = ("alloc", "alloc_extend", "alloc_decode")


class PersistentPool:
    """The scheduler calls all methods, on its thread."""

    def __init__(self, scheduler: Scheduler, memory: PoolMemory, least: Least) -> None:
        """``least``: the element-wise minimum over all ranks."""
        #: tokens per page
        self.page = int(scheduler.page_size)
        self._tree = scheduler.tree_cache
        #: How many tokens after a page its hash covers. With EAGLE that is 1: the radix tree has token pairs as keys,
        #: because the draft model's KV of a token also depends on the next token.
        self.ahead = int(kv_api.has_bigram_keys(self._tree))
        self._memory = memory
        self.allocator = scheduler.token_to_kv_pool_allocator
        #: includes page 0, which SGLang never allocates
        self._pages = int(self.allocator.size) // self.page + 1
        self._hashes = PageHashTable(memory.take, self._pages, self.page, self.ahead)
        self._namespaces = NamespaceTable(memory.take(NAMESPACES_BYTES, "roots"))
        self._hasher = PageHasher(self._hashes, self._namespaces, self.page, self.ahead)
        self._least = least
        #: the name of the weights; empty while they change, and until the frontend has sent it
        self.content = ""
        #: The name of the weights behind all cached KV. None if nothing is cached; empty if they are mixed.
        self._cached_of: str | None = None
        self._taken_over = False
        #: the previous rank's pages; None once they are restored, or once any slot is allocated
        self._left: PagePaths | None = None
        #: the restored pages that are not in the radix tree yet
        self._rest: LazyRestore | None = None
        #: the namespaces of those pages, by hash
        self._rest_namespaces: dict[bytes, Namespace] = {}
        self._counted: CountedAsEvictable | None = None
        self._proven = False
        self._allocate = self.allocator.alloc

    def _begin(self, owner: str) -> None:
        """Call this once all memory is allocated. ``owner`` identifies the model and shard of the KV."""
        self._memory.count_restored(0)
        if not self._memory.recognise(owner):
            self._forget_all()
            self._memory.sign()
        self._left = self._find_left()  # overlaps with the frontend's connecting to this rank

    def follow(self, content: str, at_once: bool = True) -> None:
        """Set the name of the weights. The first name restores the previous rank's KV.

        ``at_once``: insert all restored pages into the radix tree now. Otherwise the scheduler must call `place_for`
        and `place_some`, which insert them on demand.
        """
        self._place_rest()
        if content and not self._memory.is_signed:
            logger.info("Discarding the persistent KV cache: the cache was flushed since it was written")
            self._forget_all()
            self._memory.sign_again()
        self.content = content
        if content:
            self._cached_of = content if self._cached_of in (None, content) else ""
        if content and not self._taken_over:
            self._taken_over = True
            self._take_over()
            if at_once:
                self._place_rest()
            elif self._rest is not None:
                self._counted = CountedAsEvictable(self._tree, self._rest, self.page, self.place_some)

    def _take_over(self) -> None:
        """Claim the pages that the previous rank has left. All ranks claim the same pages."""
        began = clock.monotonic()
        slots = (self._pages - 1) * self.page
        if self.allocator.available_size() < slots:
            logger.info("Discarding the persistent KV cache: requests arrived before the name of the weights")
            return
        found_by_all = bool(self._least(np.array([self._left is not None], np.int64))[0])
        left, self._left = self._left, None
        if left is None or not found_by_all:
            left = self._find_left()
        every_slot = self._allocate(slots)
        assert every_slot is not None
        namespaces = self._rest_namespaces = {
            namespace_hash: namespace
            for namespace_hash, namespace in self._namespaces.read().items()
            if namespace.content == self.content
        }
        self._rest = LazyRestore(left, namespaces, self._pages, self._hashes.age, self._place)
        free = ~self._rest.unplaced
        free[0] = False
        self._free_pages(free)
        restored = slots - self.allocator.available_size()
        self._memory.count_restored(restored)
        if restored:
            self._memory.prove(False)
            logger.info(
                "Restored the KV of %d tokens from the persistent cache in %.2f s", restored, clock.monotonic() - began
            )

    def _find_left(self) -> PagePaths:
        self._agree()
        return self._hashes.paths(sorted(self._namespaces.read()))

    def _free_pages(self, free: np.ndarray) -> None:
        """Free pages. ``free``: a mask over all pages."""
        pages = np.flatnonzero(free)
        self.allocator.free(self._slots_of(pages))
        self._hashes.forget(pages)

    def place_for(self, req: Req) -> None:
        """Insert the restored pages of an arriving request's context into the radix tree."""
        if self._rest is None or not is_found_by_tokens(req):
            return
        namespace = Namespace(self.content, req.extra_key, req.cache_salt).hash
        tokens = np.array(tokens_of(req, 0, len(req.origin_input_ids) + len(req.output_ids)), np.int64)
        self._rest.place_for(namespace, rows_of(tokens, self.page, self.ahead))

    def place_some(self) -> None:
        """Insert a bounded number of restored pages into the radix tree. Called in each step."""
        if self._rest is None:
            return
        try:
            self._rest.place_some()
        except Exception:
            self._memory.disown()  # otherwise every later rank would crash on the same pages
            raise
        if not len(self._rest):
            self._place_rest()

    def _place_rest(self) -> None:
        if (rest := self._rest) is None:
            return
        while len(rest):
            rest.place_some()
        self._end_takeover()
        self._free_pages(rest.unplaced)  # their prefix was evicted

    def _end_takeover(self) -> None:
        self._rest = None
        if self._counted is not None:
            self._counted.end()
            self._counted = None

    def _place(self, namespace: bytes, pages: np.ndarray, had: int) -> int:
        tokens = array("q", self._hashes.tokens_of(pages).tobytes())
        _, extra_key, cache_salt = self._rest_namespaces[namespace]
        key = RadixKey(tokens, extra_key, is_bigram=bool(self.ahead), cache_salt=cache_salt)
        if had and self._counted is not None:
            found = self._tree.match_prefix(MatchPrefixParams(key=key[: had * self.page]))
            if len(kv_api.matched_slots(self._tree, found)) < had * self.page:
                return had  # the tree has since evicted the prefix, so the rest is unreachable
        self._tree.insert(InsertParams(key=key, value=self._slots_of(pages), prev_prefix_len=had * self.page))
        return len(pages)

    def _agree(self) -> None:
        """Forget the hashes that not all ranks have."""
        self._hashes.agree(self._least)

    def _slots_of(self, pages: np.ndarray) -> torch.Tensor:
        slots = pages if self.page == 1 else (pages[:, None] * self.page + np.arange(self.page)).reshape(-1)
        return torch.from_numpy(slots)

    # -- hashing new pages

    def _watch_allocations(self) -> None:
        """Hook the allocator: every write to the pool is preceded by one of these allocations."""

        def watched(allocate: Callable[..., Any]) -> Callable[..., Any]:
            def allocate_and_record(*args: Any, **kwargs: Any) -> Any:
                slots = allocate(*args, **kwargs)
                if slots is not None:
                    self._left = None
                    self._give_out(slots)
                return slots

            return allocate_and_record

        for name in _ALLOCATIONS:
            setattr(self.allocator, name, watched(getattr(self.allocator, name)))

    def _give_out(self, slots: torch.Tensor) -> None:
        """These slots were allocated, and will be overwritten."""
        raise NotImplementedError

    def begin_pass(self, batch: ScheduleBatch) -> Any:
        """Returns what `end_pass` needs when the pass has ended."""
        raise NotImplementedError

    def end_pass(self, batch: ScheduleBatch, result: Any, begun: Any) -> None:
        """A forward pass has completed with ``result``, and its requests still own their slots."""
        if not self._proven:
            self._proven = True
            self._memory.prove(True)
        if self.content:
            self._namespaces.compact_if_full(self._hashes.begun)
            self._hash_pages(batch, result, begun)
        else:
            self._cached_of = ""

    def _hash_pages(self, batch: ScheduleBatch, result: Any, begun: Any) -> None:
        """Hash the pages that the forward pass has filled."""
        raise NotImplementedError

    def _ended(self, allocations: int) -> EndedPass:
        """``allocations``: the allocation count when the forward pass began."""
        return EndedPass(self.content, self._cached_of == self.content, allocations)

    # -- invalidation

    def after_exception(self) -> None:
        """The scheduler's loop has raised an exception, and the process will exit."""

    def clear(self) -> None:
        """The cache was flushed. A flush before the restore comes from replayed weight updates, and keeps the KV."""
        self._cached_of = self.content or None
        if self._taken_over:
            self._forget_all()

    def begin_anew(self) -> None:
        """For the self-check: become a pool whose rank has just started. The next `follow` restores its pages."""
        self.content, self._cached_of, self._taken_over = "", None, False
        self._memory.count_restored(0)
        self._memory.prove(True)

    def stop(self) -> None:
        """No other method is called after this one."""
        self._place_rest()
        for name in _ALLOCATIONS:
            delattr(self.allocator, name)

    def _forget_all(self) -> None:
        self._left = None
        self._end_takeover()
        self._hashes.clear()
        self._namespaces.clear()
