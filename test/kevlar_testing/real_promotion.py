"""A restarted rank promotes KV of a real model's geometry, up to the copy to the device, which is left out.

The store's process, the lookups, the rounds and SGLang's radix tree are real, and so are the bytes. A full pool would
not fit this machine, so the store holds a part of the pool, and that part is promoted again and again.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
import tempfile
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Lock
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.real_geometry import Model

# isort: split
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.kv.preparation import STORE
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.lookup import Lookups, PromoteReq, PromoteRoundReq
from sglang_kevlar.kv.replication.promoter import STAGING_THREADS, Promoter
from sglang_kevlar.kv.replication.promotion_queue import ROUND_BYTES, PromotionQueue
from sglang_kevlar.kv.replication.protocol import Layout, ParcelMessage, Run, ShadowCounters
from sglang_kevlar.kv.replication.store_client import StoreClient
from sglang_kevlar.kv.replication.store_service import StoreSpec
from sglang_kevlar.kv.transport import checksums

CONTENT = "weights"
#: An idle scheduler sleeps this long between two steps while a round is being staged.
IDLE_STEP_S = 0.001


class Times(NamedTuple):
    wall_s: float
    #: of all threads, and of the store's process
    cpu_s: float
    scheduler_cpu_s: float


def radix_tree(tokens: int, page: int) -> UnifiedRadixCache:
    """Over a pool of full attention that has no buffers."""
    from sglang.srt.mem_cache.kv.plan import TREE_TOKEN, TreeSlot

    parts = {"tree_slots": (TreeSlot(component="FULL", family=TREE_TOKEN),)}
    kind, size = (PagedTokenToKVPoolAllocator, [tokens, page]) if page > 1 else (TokenToKVPoolAllocator, [tokens])
    pools = {
        "req_to_token_pool": None,
        "token_to_kv_pool_allocator": kind(*size, torch.float32, "cpu", SimpleNamespace(), False),
    }
    return UnifiedRadixCache(CacheInitParams(disable=False, page_size=page, **pools, **parts))


class _Rows:
    """Stands in for `PoolRows`. The memory for blocks is reused, as torch reuses pinned memory."""

    def __init__(self, layout: Layout) -> None:
        self._layout, self._next, self._lock = layout, 0, Lock()
        self.pinned = torch.ones(3 * ROUND_BYTES // layout.block_bytes, layout.block_bytes, dtype=torch.uint8)

    def bytes_of(self, tokens: int) -> int:
        return tokens * self._layout.token_bytes

    def host_blocks(self, count: int, _: int = 0) -> torch.Tensor:
        with self._lock:
            first = self._next if self._next + count <= len(self.pinned) else 0
            self._next = first + count
        return self.pinned[first : first + count]

    def write(self, *_) -> None:
        pass


@contextlib.contextmanager
def _store_process(layout: Layout, blocks: int) -> Iterator[tuple[StoreClient, int]]:
    with tempfile.TemporaryDirectory() as folder:
        spec = StoreSpec(KevlarArgs(), None, layout, layout, blocks, 1, f"ipc://{folder}/near", None)
        store = StoreClient(spec, Paths(folder).store("store"), ShadowCounters(), f"{folder}/counters")
        process = subprocess.Popen([sys.executable, "-m", STORE, "store", "--run-dir", folder])
        store.start()
        try:
            store.wait_until_started()
            yield store, process.pid
        finally:
            store.stop()
            process.kill()
            process.wait()


class RestartedRank(contextlib.ExitStack):
    """The first rank of a replica. Its store has the contexts of some requests, and its pool is empty."""

    def __init__(self, model: Model, context_tokens: int, store_bytes: int) -> None:
        super().__init__()
        layout = self._layout = model.layout
        block, count = layout.block_tokens, max(1, store_bytes // (context_tokens * layout.token_bytes))
        self._requests = [tokenized(str(each), [each + 1] * (context_tokens + 1)) for each in range(count)]
        #: what one call of `promote` or `copy` moves
        self.tokens = count * context_tokens
        self._store, self._store_pid = self.enter_context(_store_process(layout, self.tokens // block))
        self._rows, self._counters = _Rows(layout), ShadowCounters()
        self._tree = tree = radix_tree(model.pool_tokens // block * block, layout.page_size)
        self._lookups = Lookups(self._store, block, layout.block_bytes, tree, lambda: False, self._counters)
        blocks = CommonBlocks(self._store, layout.block_bytes, model.shares_rows, 0, 1, lambda numbers: numbers)
        allocator = tree.token_to_kv_pool_allocator
        self._promoter = Promoter(blocks, self._rows, block, None, tree, allocator, False, self._counters)
        self._threads = self.enter_context(ThreadPoolExecutor(STAGING_THREADS))
        for request in self._requests:
            self._put(array("q", request.input_ids[:-1]))
        self._mapped = self._map()
        self.copy(is_mapped=True)  # takes the page faults

    def _map(self) -> np.ndarray:
        return np.asarray(np.memmap(self._store._stored_in.path, np.uint8, "r")).reshape(-1, self._layout.block_bytes)

    def _put(self, tokens: array) -> None:
        keys, block = self._lookups.names_of(CONTENT, (None, None), tokens), self._layout.block_tokens
        for first in range(0, len(keys), 8):
            own = keys[first : first + 8]
            data = self._rows.pinned[: len(own)].numpy()
            fields = {"keys": own, "checksums": checksums(data), "tokens": tokens[: len(own) * block].tobytes()}
            run = Run(len(own), keys[first - 1] if first else None, (None, None))
            if self._store.put(ParcelMessage(session="", sequence=0, offset=0, runs=[run], **fields), data):
                raise MemoryError("the store has refused KV: this host has too little free memory")

    def promote(self) -> Times:
        """From the arrival of all requests until the last one has left for the scheduler's queue."""
        self._tree.reset()
        self._tree.token_to_kv_pool_allocator.clear()
        self._counters.promoted_tokens = 0
        times = self._timed(self._run_steps)
        assert self._counters.promoted_tokens == self.tokens
        return times

    def _run_steps(self) -> None:
        queue = PromotionQueue(self._lookups, self._layout.block_bytes, self._promoter.is_round_staged)
        orders = self._lookups.find_all(self._requests, CONTENT)
        messages = [each for req, order in zip(self._requests, orders, strict=True) for each in queue.add(req, order)]
        while messages or queue:
            for message in pickle.loads(pickle.dumps(messages)):  # the broadcast to all ranks
                if isinstance(message, PromoteRoundReq):
                    self._promoter.next_round(message.orders)
                elif isinstance(message, PromoteReq):
                    self._promoter.apply(message)
            time.sleep(IDLE_STEP_S)
            messages = queue.end_step()

    def copy(self, is_mapped: bool) -> Times:
        """A plain copy of the same bytes into the same memory, by as many threads.

        Unless the store ``is_mapped`` already, the copy takes the page faults that any new process takes.
        """

        def copy_piece(slots: np.ndarray) -> None:
            source = self._mapped if is_mapped else self._map()
            # Block by block, which can be twice as fast as one large `memcpy`.
            source.take(slots, 0, self._rows.host_blocks(len(slots)).numpy(), "clip")

        count = -(-self._mapped.nbytes * STAGING_THREADS // ROUND_BYTES)
        return self._timed(lambda: [*self._threads.map(copy_piece, np.array_split(range(len(self._mapped)), count))])

    def _timed(self, work: Callable[[], object]) -> Times:
        def clocks() -> np.ndarray:
            tasks = Path(f"/proc/{self._store_pid}/task")
            store_ns = sum(int((tasks / each / "schedstat").read_text().split()[0]) for each in os.listdir(tasks))
            return np.array([time.monotonic(), time.process_time() + store_ns / 1e9, time.thread_time()])

        began = clocks()
        work()
        return Times(*(clocks() - began))
