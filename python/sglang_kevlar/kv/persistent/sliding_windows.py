"""Persistence for sliding-window attention (SWA), whose layers have a separate pool where old tokens lose slots.

SGLang has a table that maps slots of the full-attention pool to SWA slots. Here that table lives in persistent memory.
A page keeps its hash when its SWA slots are freed. SGLang's order of writes keeps the table valid: an SWA slot is
unmapped before it is reused, and a page loses its hash before its mapping changes.

A restarted rank leaves the table untouched until its first forward pass or the end of its restore. Meanwhile other
groups read the table to resume the crashed rank's requests.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.mem_cache.unified_cache.components import ComponentType

from sglang_kevlar.kv.persistent.allocation import Least
from sglang_kevlar.kv.persistent.auxiliary_states import AuxiliaryStates, Insert, Source
from sglang_kevlar.kv.persistent.page_hashes import same_everywhere

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.kv.persistent.memory import PoolMemory, PoolView

_PIECE = "windows"


class SlidingWindows(AuxiliaryStates):
    plain = False

    def __init__(self, scheduler: Scheduler, memory: PoolMemory, hashes: Callable[[np.ndarray], np.ndarray]) -> None:
        super().__init__(scheduler, memory, hashes)
        both, pool = self.allocator, self.kv
        self._both = both
        self.allocator, self._allocator = both.full_attn_allocator, both.swa_attn_allocator
        self.kv, self._kv = pool.full_kv_pool, pool.swa_kv_pool
        #: how many pages at the end of a prefix need their SWA slots
        self._needed = -(-int(scheduler.tree_cache.sliding_window_size) // self.page)
        self._memory = memory
        table = both.full_to_swa_index_mapping
        self._table = torch.frombuffer(memory.take(table.nbytes, _PIECE), dtype=table.dtype)
        #: the predecessor's mapping: for each page its SWA page, or 0 if it had none
        self._restored_windows = _pages_of(self._table.numpy(), self.page)
        self._used = np.zeros(0, bool)

    def _use_table(self) -> None:
        """Make SGLang write to the persistent table from now on."""
        if self._both.full_to_swa_index_mapping is not self._table:
            self._table.copy_(self._both.full_to_swa_index_mapping)
            self._both.full_to_swa_index_mapping = self._table
            self._both.get_kvcache().register_mapping(self._table)
            self._restored_windows[:] = 0

    def more_kv(self) -> list[torch.Tensor]:
        return [*self._kv.k_buffer, *self._kv.v_buffer]

    def clear(self) -> None:
        self._restored_windows[:] = 0

    def begin_pass(self, batch: ScheduleBatch) -> None:
        # Must happen before the pass writes to slots that the table still maps to the predecessor's pages.
        self._use_table()

    def begin_takeover(self, least: Least) -> None:
        self._restored_windows[~same_everywhere(self._restored_windows, least)] = 0
        self._used = np.zeros(int(self._allocator.size) // self.page + 1, bool)
        self._used[0] = True
        every_slot = self._allocator.alloc((len(self._used) - 1) * self.page)
        assert every_slot is not None, "no request has run yet"

    def better_pages(self, view: PoolView | None = None) -> np.ndarray:
        windows = self._restored_windows if view is None else _pages_of(_table_in(view), self.page)
        better: np.ndarray = windows > 0
        return better

    def insert(self, pages: np.ndarray, had: int, insert: Insert) -> int:
        windows = self._restored_windows[pages]
        runs = _runs(windows > 0)
        ends = np.flatnonzero((runs > 0) & (np.append(runs[1:], 0) == 0)) + 1
        usable = ends[_covers_window(runs[ends - 1], ends, self._needed)].max(initial=0)
        # Shorter runs before the last usable one may be part of the window of a path that branches off there.
        for end in ends[(ends > had) & (ends <= usable)].tolist():
            begin = end - int(runs[end - 1])
            new = slice(max(begin, had), end)
            self._both.set_full_to_swa_mapping(self.slots_of(pages[new]), self.slots_of(windows[new]))
            self._used[windows[new]] = True
            insert(had, end, component_evicted_seqlens={ComponentType.SWA: begin * self.page})
            had = end
        return had

    def end_takeover(self) -> None:
        self._use_table()
        self._allocator.free(self.slots_of(np.flatnonzero(~self._used)))

    def usable(self, source: Source) -> int:
        runs = _runs(self._peer_windows(source) > 0)
        ends = np.flatnonzero(_covers_window(runs, np.arange(1, len(runs) + 1), self._needed)) + 1
        return int(ends[-1]) if len(ends) else 0

    def _peer_windows(self, source: Source) -> np.ndarray:
        result: np.ndarray = _table_in(source.view)[source.pages * self.page] // self.page
        return result

    def shortfall(self, have: int, end: int) -> dict[str, int]:
        windows = (end - max(have, end - self._needed)) * self.page
        missing = max(0, windows - int(self._allocator.available_size()))
        return super().shortfall(have, end) | {"window_tokens": missing}

    def fetch(self, source: Source, have: int, slots: torch.Tensor) -> dict[str, Any] | None:
        end = len(source.pages)
        begin = max(have, end - self._needed)
        windows = self._allocator.alloc((end - begin) * self.page)
        if windows is None:
            return None
        self._both.set_full_to_swa_mapping(slots[(begin - have) * self.page :], windows)
        last = source._replace(pages=source.pages[begin:], hashes=source.hashes[begin:])
        theirs, proof = self._peer_windows(last), source.table.proof(last.pages)
        ours = windows.numpy()[:: self.page] // self.page
        count = len(self.more_kv())
        for to, other in zip(self._memory.kv[-count:], source.view.kv[-count:], strict=True):
            to_pages, other_pages = (rows[: len(rows) // self.page * self.page] for rows in (to, other))
            width = self.page * to.shape[1]
            to_pages.reshape(-1, width)[ours] = other_pages.reshape(-1, width)[theirs]
        # The peer may have reused the slots during the copy.
        same = (theirs > 0).all() and (self._peer_windows(last) == theirs).all() and (proof[:, :2] == last.hashes).all()
        if not same or (source.table.proof(last.pages) != proof).any():
            return None
        return {"component_evicted_seqlens": {ComponentType.SWA: begin * self.page}}

    def discard(self, slots: torch.Tensor, more: dict[str, Any] | None) -> None:
        self._both.free_swa(slots[self._both.full_to_swa_index_mapping[slots] > 0])


def _table_in(view: PoolView) -> np.ndarray:
    return np.frombuffer(view.pieces[_PIECE], np.int64)


def _pages_of(table: np.ndarray, page: int) -> np.ndarray:
    """Convert the slot mapping to a page mapping. The last entry of SGLang's table is a sentinel, not a slot."""
    whole = (len(table) - 1) // page * page
    pages: np.ndarray = table[:whole:page] // page
    return pages


def _runs(live: np.ndarray) -> np.ndarray:
    """For each page, the number of consecutive pages ending there that have SWA slots."""
    at = np.arange(len(live))
    runs: np.ndarray = at - np.maximum.accumulate(np.where(live, -1, at)) if len(live) else at
    return runs


def _covers_window(run: Any, end: Any, needed: int) -> Any:
    """Whether a prefix of ``end`` pages is usable if its last ``run`` pages have SWA slots."""
    return run >= np.minimum(end, needed)
