"""Auxiliary states: what a prefix needs beside the KV of its pages.

Most models need nothing. Others need windows (`sliding_windows`) or a recurrent state (`recurrent_states`).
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

#: Inserts the pages from one number to another one of a path into the radix tree, with more ``InsertParams``. Returns
#: upstream's ``InsertResult``.
Insert = Callable[..., Any]


class Source(NamedTuple):
    """The pool of another group, and its pages that are copied, from the first one of the context on."""

    view: PoolView
    table: PageHashTable
    pages: np.ndarray
    #: those that the pages have to have, uint64 (pages, 2)
    hashes: np.ndarray


class AuxiliaryStates:
    """Of a model that needs none. Subclasses have those of the others."""

    #: whether another group's KV needs `hybrid_neighbours`
    plain = True

    def __init__(self, scheduler: Scheduler, memory: PoolMemory, hashes: Callable[[np.ndarray], np.ndarray]) -> None:
        """``hashes``: those of these pages, uint64 (pages, 2)."""
        self.page = int(scheduler.page_size)
        #: what gives out the pages that have hashes
        self.allocator = scheduler.token_to_kv_pool_allocator
        #: the pool that has a row for each slot of these pages
        self.kv = self.allocator.get_kvcache()

    def more_kv(self) -> list[torch.Tensor]:
        """Buffers with rows for other slots."""
        return []

    def slots_of(self, pages: np.ndarray) -> torch.Tensor:
        slots = pages if self.page == 1 else (pages[:, None] * self.page + np.arange(self.page)).reshape(-1)
        return torch.from_numpy(slots)

    def clear(self) -> None:
        """Forget all states. The pages have lost their hashes."""

    # -- while the rank serves

    def begin_pass(self, batch: ScheduleBatch) -> Any:
        """Returns what `end_pass` needs."""

    def end_pass(self, begun: Any, hash_of: Callable[[int], bytes | None]) -> None:
        """The pages of the pass have their hashes."""

    # -- when it takes over what an earlier one has left

    def begin_takeover(self, least: Least) -> None:
        """All ranks of the group do this at the same time."""

    def better_pages(self, view: PoolView | None = None) -> np.ndarray | None:
        """For each page that was left, or is in the pool of another group: whether it has what a prefix needs at its
        end. Two pages may hold the same KV, and only one of them that. None if it is not by page."""
        return None

    def insert(self, pages: np.ndarray, had: int, insert: Insert) -> int:
        """Put a path into the tree, which has the first ``had`` pages. Returns how many of them it has then."""
        insert(had, len(pages))
        return len(pages)

    def end_takeover(self) -> None:
        """Everything that was not put into the tree is free."""

    # -- when it copies from another group

    def usable(self, source: Source) -> int:
        """How many of the pages are a prefix that a request can go on from."""
        return len(source.pages)

    def shortfall(self, have: int, end: int) -> dict[str, int]:
        """What has to be evicted before pages ``have`` to ``end`` can be copied, for `kv_api.evict`."""
        return {"tokens": max(0, (end - have) * self.page - int(self.allocator.available_size()))}

    def fetch(self, source: Source, have: int, slots: torch.Tensor) -> dict[str, Any] | None:
        """Copy what the pages need. The tree has the first ``have`` of them, and ``slots`` are for the others.

        Returns more ``InsertParams``, or None if it was not possible.
        """
        return {}

    def discard(self, slots: torch.Tensor, more: dict[str, Any] | None) -> None:
        """Give back what `fetch` has allocated for these slots. ``more``: what it has returned."""
