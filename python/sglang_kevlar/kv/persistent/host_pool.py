"""The persistent KV pool of a rank on a CPU. The rank hashes the pages that its forward passes have written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent import speculation
from sglang_kevlar.kv.persistent.allocation import Least, buffers_of
from sglang_kevlar.kv.persistent.auxiliary_states import AuxiliaryStates
from sglang_kevlar.kv.persistent.memory import Description, PoolMemory
from sglang_kevlar.kv.persistent.namespaces import Namespace
from sglang_kevlar.kv.persistent.page_hashes import Written
from sglang_kevlar.kv.persistent.page_hashing import EndedPass, still_holds_kv
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.persistent.request_table import RequestTableWriter

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler


class HostPool(PersistentPool):
    """Any process on this host can read this pool."""

    def __init__(
        self,
        scheduler: Scheduler,
        memory: PoolMemory,
        owner: str,
        least: Least,
        auxiliary: type[AuxiliaryStates] = AuxiliaryStates,
    ) -> None:
        """``owner`` identifies the model and shard of the KV. The other parameters are those of `PersistentPool`."""
        super().__init__(scheduler, memory, least, auxiliary)
        slots: np.ndarray = scheduler.req_to_token_pool.req_to_token.numpy()
        self._slots = slots
        self._requests = RequestTableWriter(memory.take, len(slots), slots.shape[1] // self.page + 1, self.page)
        buffers = [*buffers_of(self.auxiliary.kv), *speculation.buffers(scheduler, buffers_of)]
        #: how many of the first buffers in `kv` are indexed by hashed pages; the others hold auxiliary state
        self.buffers = len(buffers)
        for buffer in (*buffers, *self.auxiliary.more_kv()):
            memory.add_kv(buffer.data_ptr(), len(buffer), buffer[0].nbytes)
        self._begin(owner)
        self._watch_allocations()
        self._watch_ends(scheduler.req_to_token_pool)

    # -- hashing new pages

    @property
    def kv(self) -> list[np.ndarray]:
        """All KV buffers, each with one row of bytes per slot."""
        return self._memory.kv

    def reader(self, path: str, own: Description) -> PoolReader:
        return PoolReader(path, own, self.page, self.ahead)

    def add_copies(self, namespace: Namespace, copies: Written, hashes: np.ndarray) -> None:
        """Pages were copied from another pool, where they had these hashes."""
        if self._namespaces.add(namespace) is not None:
            self._hashes.keep_copies(copies, hashes)
        self._counts = self._counts._replace(copied=self._counts.copied + copies.tokens.size)
        self._memory.count(self._counts)

    def _give_out(self, slots: torch.Tensor) -> None:
        pages = slots.numpy()
        self._hashes.allocate(pages if self.page == 1 else pages // self.page)

    def _watch_ends(self, requests: Any) -> None:
        """Hook the call in which a finished, aborted or retracted request frees its row."""
        free = requests.free

        def free_and_end(req: Req) -> None:
            free(req)
            self._requests.end(req.rid)

        requests.free = free_and_end

    def begin_pass(self, batch: ScheduleBatch) -> tuple[int, torch.Tensor, Any]:
        return self._hashes.allocations, batch.out_cache_loc, self.auxiliary.begin_pass(batch)

    def _hash_pages(self, batch: ScheduleBatch, result: Any, begun: tuple[int, torch.Tensor, Any]) -> None:
        allocations, slots, auxiliary_begun = begun
        if batch.forward_mode.is_decode() and batch.spec_algorithm.is_none():
            reqs = self._hasher.hash_next_pages(self._ended(allocations), batch.reqs, slots.numpy() // self.page)
            self._note_next(reqs)
        elif batch.reqs:
            self._hash_new_pages(batch, result, self._ended(allocations))
        self.auxiliary.end_pass(auxiliary_begun, self._hashes.hash_of)

    def _note_next(self, reqs: Sequence[Req]) -> None:
        """Record in the request table that each of these requests has one more hashed page."""
        if reqs:
            pages, counts = np.array([(req.kevlar_hashed.page, req.kevlar_hashed.pages) for req in reqs]).T
            for number in self._requests.note_next([req.rid for req in reqs], pages, counts):
                self._note(reqs[number], moving=False)

    def _hash_new_pages(self, batch: ScheduleBatch, result: Any, ended: EndedPass) -> None:
        """Hash the pages that a prefill or accepted draft tokens have filled."""
        extended = batch.forward_mode.is_extend()
        new = None if batch.spec_algorithm.is_none() else speculation.accepted(result, extended)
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
            if hasattr(req, "kevlar_hashed"):
                self._note(req, moving=extended)

    def _pages_of(self, req: Req, first: int, tokens: int) -> np.ndarray:
        """The request's pages, from page ``first`` on, that its first ``tokens`` tokens fill completely."""
        slots = self._slots[req.kv.req_pool_idx, first * self.page : tokens // self.page * self.page : self.page]
        return slots.astype(np.int64) // self.page

    def _note(self, req: Req, moving: bool) -> None:
        if req.kevlar_hashed.pages:
            self._requests.note(req.rid, self._slots[req.kv.req_pool_idx], req.kevlar_hashed.pages, moving)

    def _forget_all(self) -> None:
        super()._forget_all()
        self._requests.clear()
