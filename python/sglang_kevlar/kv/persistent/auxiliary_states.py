"""Auxiliary states: what a cached prefix needs besides the KV of its pages.

Most models need nothing. Hybrid models need sliding-window KV (`sliding_windows`) or a recurrent state
(`recurrent_states`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.kv.persistent.allocation import Least

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.kv.persistent.memory import PoolMemory, PoolView
    from sglang_kevlar.kv.persistent.page_hashes import PageHashTable

#: Inserts a range of a path's pages (begin, end) into the radix tree; keywords are extra ``InsertParams``. Returns
#: SGLang's ``InsertResult``.
Insert = Callable[..., Any]


class Source(NamedTuple):
    """A peer group's pool, and the pages to copy from it, starting with the first page of the context."""

    view: PoolView
    table: PageHashTable
    pages: np.ndarray
    #: the expected hashes of ``pages``, uint64 (pages, 2)
    hashes: np.ndarray


class AuxiliaryStates:
    """The hooks for auxiliary states. This base class serves models that have none."""

    #: False if copying from a peer's pool needs `hybrid_peer_copy`
    plain = True

    def __init__(self, scheduler: Scheduler, memory: PoolMemory, hashes: Callable[[np.ndarray], np.ndarray]) -> None:
        """``hashes`` maps pages to their hashes, uint64 (pages, 2)."""
        self.page = int(scheduler.page_size)
        #: the allocator of the hashed pages
        self.allocator = scheduler.token_to_kv_pool_allocator
        #: the pool that has a row for each slot of these pages
        self.kv = self.allocator.get_kvcache()

    def more_kv(self) -> list[torch.Tensor]:
        """Additional KV buffers, whose slots come from another allocator."""
        return []

    def slots_of(self, pages: np.ndarray) -> torch.Tensor:
        slots = pages if self.page == 1 else (pages[:, None] * self.page + np.arange(self.page)).reshape(-1)
        return torch.from_numpy(slots)

    def clear(self) -> None:
        """Forget all states, because the page hashes were cleared."""

    # -- while the rank serves

    def begin_pass(self, batch: ScheduleBatch) -> Any:
        """Called before a forward pass. The result is passed to `end_pass`."""

    def end_pass(self, begun: Any, hash_of: Callable[[int], bytes | None]) -> None:
        """Called after a forward pass, once its pages are hashed."""

    # -- when the rank restores its predecessor's pool

    def begin_takeover(self, least: Least) -> None:
        """Start the restore. This is a collective call of all ranks of the group."""

    def better_pages(self, view: PoolView | None = None) -> np.ndarray | None:
        """For each page of the restored pool, or of the peer's ``view``: whether a prefix can end at that page.

        Of two pages with the same KV, only one may have the auxiliary state. None if states are not stored by page.
        """
        return None

    def insert(self, pages: np.ndarray, had: int, insert: Insert) -> int:
        """Insert a path whose first ``had`` pages are in the radix tree. Returns how many are in the tree
        afterwards."""
        insert(had, len(pages))
        return len(pages)

    def end_takeover(self) -> None:
        """Free all states that were not inserted into the radix tree."""

    # -- when the rank copies from a peer's pool

    def usable(self, source: Source) -> int:
        """Length in pages of the longest prefix of ``source`` that a request can resume from."""
        return len(source.pages)

    def shortfall(self, have: int, end: int) -> dict[str, int]:
        """What has to be evicted before pages ``have`` to ``end`` can be copied, for `kv_api.evict`."""
        return {"tokens": max(0, (end - have) * self.page - int(self.allocator.available_size()))}

    def fetch(self, source: Source, have: int, slots: torch.Tensor) -> dict[str, Any] | None:
        """Copy the auxiliary states. The radix tree has the first ``have`` pages, and ``slots`` are for the rest.

        Returns extra ``InsertParams``, or None if the copy failed.
        """
        return {}

    def discard(self, slots: torch.Tensor, more: dict[str, Any] | None) -> None:
        """Free what `fetch` allocated for these slots. ``more`` is the result of `fetch`."""
