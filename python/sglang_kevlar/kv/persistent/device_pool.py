"""The persistent KV pool of a rank on a GPU.

The host learns which slots a forward pass writes only after the pass, too late to invalidate their hashes. Instead,
each allocation stamps its slots with its sequence number, on a CUDA stream that the passes wait for. A page's hash
records the number of the page's first slot, and is valid only while the slot still has that number. So whenever the
rank is killed, only intact pages have valid hashes.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.kv.persistent.allocation import buffers_of
from sglang_kevlar.kv.persistent.device_memory import DeviceTensors
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.page_hashing import still_holds_kv
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.worker.collectives import Least

logger = logging.getLogger(__name__)

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler


class _Begun(NamedTuple):
    """A forward pass that was launched."""

    #: Being copied to the host: row 0 has slots, and row 1 the allocation number of each slot's page. A prefill lists
    #: all slots of each request in turn, and a decode step one slot per request. `arrived` is the copy's event.
    slots: torch.Tensor
    arrived: Any


class DevicePool(PersistentPool):
    def __init__(
        self, scheduler: Scheduler, memory: PoolMemory, tensors: DeviceTensors, owner: str, least: Least
    ) -> None:
        """``tensors`` has allocated the pool. ``owner``, ``least``: as for `HostPool`. Raises OSError."""
        super().__init__(scheduler, memory, least)
        self._rows: torch.Tensor = scheduler.req_to_token_pool.req_to_token
        #: the allocation number of each slot
        numbers = tensors.take((self._pages * self.page,), torch.int64)
        if numbers is None:
            raise OSError(tensors.problem)
        self._numbers = numbers
        self._given_out = int(self._numbers.max())
        buffers = buffers_of(self.allocator.get_kvcache())
        self._begin(f"{owner} {[(buffer.shape[1:], buffer.dtype) for buffer in buffers]}")
        memory.prove(True)  # the weights fit beside the pool
        self._watch_allocations()

    # -- restoring

    def _take_over(self) -> None:
        # The free list was allocated on the CUDA stream that constructed the allocator. Its memory must not be reused
        # before the current stream has read it.
        free = self.allocator.free_pages
        super()._take_over()
        torch.cuda.current_stream().synchronize()
        del free

    def _agree(self) -> None:
        first = self._numbers.view(self._pages, self.page)[:, 0]
        self._hashes.compare(first.cpu().numpy().view(np.uint64))
        super()._agree()
        # The previous ranks may have been killed at different steps. From here on, all ranks count alike.
        self._given_out = -int(self._least(np.array([-self._given_out]))[0])
        first.copy_(torch.from_numpy(self._hashes.allocated.astype(np.int64)))

    def _slots_of(self, pages: np.ndarray) -> torch.Tensor:
        return super()._slots_of(pages).to(self._numbers.device)

    # -- hashing new pages

    def _give_out(self, slots: torch.Tensor) -> None:
        self._given_out += 1
        self._numbers.index_fill_(0, slots.long(), self._given_out)

    def begin_pass(self, batch: ScheduleBatch) -> _Begun | None:
        if not self.content or not batch.reqs or batch.forward_mode.is_idle():
            return None
        if batch.forward_mode.is_decode():
            slots = batch.out_cache_loc.long()
        else:
            ends = zip(batch.reqs, batch.prefix_lens, batch.extend_lens, strict=True)
            slots = torch.cat(
                [self._rows[req.kv.req_pool_idx, : prefix + extend] for req, prefix, extend in ends]
            ).long()
        both = torch.stack([slots, self._numbers[slots - slots % self.page]])
        host = torch.empty(both.shape, dtype=both.dtype, pin_memory=True)
        host.copy_(both, non_blocking=True)
        arrived = torch.cuda.Event()
        arrived.record()
        return _Begun(host, arrived)

    def _hash_pages(self, batch: ScheduleBatch, result: Any, begun: _Begun | None) -> None:
        if begun is None:
            return
        begun.arrived.synchronize()
        slots, numbers = begun.slots.numpy()
        pages, numbers, ended = slots // self.page, numbers.view(np.uint64), self._ended(self._given_out)
        reallocated = self._hashes.allocated[pages] != numbers
        self._hashes.begin(pages[reallocated], numbers[reallocated])
        if batch.forward_mode.is_decode():
            self._hasher.hash_next_pages(ended, batch.reqs, pages)
            return
        begin = 0
        for req, prefix, extend in zip(batch.reqs, batch.prefix_lens, batch.extend_lens, strict=True):
            if still_holds_kv(req):
                full = slice(begin, begin + (prefix + extend) // self.page * self.page, self.page)
                self._hasher.hash_context(ended, req, pages[full], prefix // self.page)
            begin += prefix + extend

    # -- invalidation

    def after_exception(self) -> None:
        try:
            torch.cuda.synchronize()
        except Exception as error:  # an illegal memory access may also have corrupted KV
            logger.warning("Discarding the persistent KV cache because of a GPU error: %s", error)
            self._memory.disown()
