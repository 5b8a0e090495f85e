"""The self-checks of replication and promotion. A rank replicates a request into its own store, and promotes it."""

from __future__ import annotations

from array import array
from collections.abc import Generator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.persistent.insertion import cached_slots
from sglang_kevlar.kv.persistent.self_check import CHECK_CONTENT
from sglang_kevlar.kv.replication.keys import block_tokens, keys_behind, root_key
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.rank import RankShadow
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.self_check import CannotCheckError, WrongResultError, greedy, prompt_for, run_one

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler


class ReplicationCheck:
    def __init__(self, scheduler: Scheduler, shadow: RankShadow | None, promoter: Promoter) -> None:
        self._scheduler, self._shadow, self._promoter = scheduler, shadow, promoter
        self._block = block = block_tokens(scheduler.page_size)
        prompt = prompt_for(scheduler)
        self._tokens = prompt[: len(prompt) // block * block]
        self._keys = keys_behind(root_key(CHECK_CONTENT, None, None), self._tokens.tobytes(), block * prompt.itemsize)

    def replication(self) -> CheckSteps:
        """The store must get the bytes that the pool has."""
        expected = yield from self._replicate()
        if self._shadow is not None:
            store = self._shadow.store
            slots = store.pin(self._keys)
            store.unpin(self._keys[: len(slots)])
            if not np.array_equal(store.memory[slots], expected):
                raise WrongResultError("the replicated KV differs from the pool's")

    def promotion(self) -> CheckSteps:
        """The pool must get its bytes back after they were erased."""
        expected = yield from self._replicate()
        yield []  # all ranks have got here, so all promote
        slots = self._slots()
        for buffer in self._promoter.rows.buffers:
            buffer.index_fill_(0, slots, 0)
        self._scheduler.empty_radix_tree()
        order = PromoteReq(self._tokens, None, None, 0, self._keys)
        with nullcontext() if self._shadow is None else self._shadow.uncounted():
            request = greedy(self._tokens + array("q", [1]), 1)
            found = order if self._shadow is None else self._shadow.lookups.find(request, CHECK_CONTENT, audits=False)
            self._promoter.apply(order)
        is_right = found == order and np.array_equal(self._pool_bytes(), expected)
        yield []  # a host cache may be writing the promoted pages
        if not is_right:
            raise WrongResultError("the promoted KV differs from what was replicated")

    def _replicate(self) -> Generator[list[Any], list[Any], np.ndarray]:
        if self._shadow is not None and len(self._shadow.store.memory) < len(self._keys):
            raise CannotCheckError("--shadow-memory is too small")
        with nullcontext() if self._shadow is None else self._shadow.replicating_to_itself(CHECK_CONTENT):
            yield from run_one(greedy(self._tokens, 2))
        if len(self._slots()) < len(self._tokens):
            raise CannotCheckError("SGLang has not cached its request")
        return self._pool_bytes()

    def _slots(self) -> torch.Tensor:
        return cached_slots(self._scheduler.tree_cache, RadixKey(self._tokens)).long()

    def _pool_bytes(self) -> np.ndarray:
        """The cached KV as blocks, read in the plainest way."""
        if self._scheduler.device == "cuda":
            torch.cuda.synchronize()
        if len(slots := self._slots()) < len(self._tokens):
            return np.empty(0)
        rows = [buffer.index_select(0, slots).cpu().view(torch.uint8) for buffer in self._promoter.rows.buffers]
        return torch.cat([each.reshape(len(self._keys), -1) for each in rows], dim=1).numpy()
