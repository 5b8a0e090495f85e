"""The persistent KV pool of a rank on a CPU. The rank hashes the pages that its forward passes have written."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.page_hashing import EndedPass, still_holds_kv
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.worker.collectives import Least

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler


class HostPool(PersistentPool):
    def __init__(self, scheduler: Scheduler, memory: PoolMemory, owner: str, least: Least) -> None:
        """``owner`` identifies the model and shard of the KV. ``least``: the element-wise minimum over all ranks."""
        super().__init__(scheduler, memory, least)
        self._slots: np.ndarray = scheduler.req_to_token_pool.req_to_token.numpy()
        self._begin(owner)
        self._watch_allocations()

    def _give_out(self, slots: torch.Tensor) -> None:
        pages = slots.numpy()
        self._hashes.allocate(pages if self.page == 1 else pages // self.page)

    def begin_pass(self, batch: ScheduleBatch) -> tuple[int, torch.Tensor]:
        return self._hashes.allocations, batch.out_cache_loc

    def _hash_pages(self, batch: ScheduleBatch, result: Any, begun: tuple[int, torch.Tensor]) -> None:
        allocations, slots = begun
        if batch.forward_mode.is_decode() and batch.spec_algorithm.is_none():
            self._hasher.hash_next_pages(self._ended(allocations), batch.reqs, slots.numpy() // self.page)
        elif batch.reqs:
            self._hash_new_pages(batch, result, self._ended(allocations))

    def _hash_new_pages(self, batch: ScheduleBatch, result: Any, ended: EndedPass) -> None:
        """Hash the pages that a prefill or accepted draft tokens have filled."""
        extended = batch.forward_mode.is_extend()
        new = None if batch.spec_algorithm.is_none() else accepted_tokens(result, extended)
        for number, req in enumerate(batch.reqs):
            if not still_holds_kv(req):
                continue
            accepted = new[number] if new else ()
            if extended:
                cached = batch.prefix_lens[number]
                pages = self._pages_of(req, 0, cached + batch.extend_lens[number])
                self._hasher.hash_context(ended, req, pages, cached // self.page, accepted)
            elif hasattr(req, "kevlar_hashed") and req.kevlar_hashed.content == ended.content:
                # The last accepted token has no KV yet.
                end = len(req.origin_input_ids) + len(req.output_ids) - 1 + max(1, len(accepted))
                pages = self._pages_of(req, req.kevlar_hashed.pages, end)
                self._hasher.hash_behind(ended, req, pages, accepted)

    def _pages_of(self, req: Req, first: int, tokens: int) -> np.ndarray:
        """The request's pages, from page ``first`` on, that its first ``tokens`` tokens fill completely."""
        slots = self._slots[req.kv.req_pool_idx, first * self.page : tokens // self.page * self.page : self.page]
        return slots.astype(np.int64) // self.page


def accepted_tokens(result: Any, extended: bool) -> list[list[int]]:
    """Each request's new tokens in a speculative pass: the accepted draft tokens, and the target's bonus token.

    The pass has written KV for all draft tokens, and only that of the accepted ones is kept. The draft model's KV uses
    the same slots, so it persists with them.
    """
    tokens: list[int] = result.next_token_ids.tolist()
    if extended:
        return [[token] for token in tokens]
    width = result.speculative_num_draft_tokens
    return [tokens[row * width : row * width + count] for row, count in enumerate(result.accept_lens.tolist())]
