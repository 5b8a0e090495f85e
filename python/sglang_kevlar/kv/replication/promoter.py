"""Promotion: copies replicated KV from the store into the device pool, as a cached prefix."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from sglang.srt.mem_cache.base_prefix_cache import MatchPrefixParams
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_cpu import cgroups
from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.insertion import insert_copies
from sglang_kevlar.kv.common.keys import checkpoint_keys
from sglang_kevlar.kv.common.request_context import tokens_of
from sglang_kevlar.kv.replication.ahead_prefixes import AheadPrefixes
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks, Reserved
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.payoff import Payoff
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.promotion_audit import Auditor
from sglang_kevlar.kv.replication.promotion_queue import ROUND_BYTES
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.worker.collectives import min_over_ranks

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

    from sglang_kevlar.kv.replication.checkpoints import Checkpoints
    from sglang_kevlar.kv.replication.description import Description

#: Bytes that one thread stages, and that are written to the pool at once. Equal pieces can reuse pinned memory.
WRITE_BYTES = 32 << 20
#: One thread copies and verifies about 3 GB/s. A quarter of the cores is left to the scheduler and the frontend.
STAGING_THREADS = min(12, max(4, cgroups.cores() * 3 // 4))
#: share of an active group's pool that stays free for its own requests when KV is promoted ahead
RESERVED_SHARE = 0.5


class _Piece(NamedTuple):
    """Blocks in pinned memory."""

    blocks: torch.Tensor
    #: how many of the first ones are intact
    intact: int
    done_at: float


class _Copy(NamedTuple):
    """Consecutive blocks that the threads are copying out of the store."""

    source: CommonBlocks
    reserved: Reserved
    pieces: list[Future[_Piece]]

    def finish(self) -> int:
        """A collective call. Waits for the threads, and returns how many leading blocks every rank has intact."""
        intact = 0
        for piece in [future.result() for future in self.pieces]:
            intact += piece.intact
            if piece.intact < len(piece.blocks):
                break
        return self.source.release(self.reserved, intact)


class _Staging(NamedTuple):
    #: with one checkpoint at most
    order: PromoteReq
    rows: _Copy
    checkpoint: _Copy | None = None
    #: the memory that the checkpoint is copied to
    checkpoint_blocks: torch.Tensor | None = None

    @property
    def pieces(self) -> list[Future[_Piece]]:
        return self.rows.pieces + (self.checkpoint.pieces if self.checkpoint else [])


class Promoter:
    """Applies a `PromoteReq`. All ranks do the same in the same step."""

    def __init__(
        self,
        blocks: CommonBlocks,
        rows: PoolRows,
        block: int,
        req_to_token: torch.Tensor,
        tree: Any,
        allocator: Any,
        standby: bool,
        counters: ShadowCounters,
        checkpoints: Checkpoints | None = None,
        checkpoint_blocks: CommonBlocks | None = None,
    ) -> None:
        """``blocks``: the stored blocks. ``block``: tokens per block.

        ``standby``: the group serves only after another has failed, so promoting ahead may evict its cached KV.
        ``checkpoints``: None for a model that needs none. ``checkpoint_blocks``: where those are stored, if the ranks
        share their rows and not their checkpoints.
        """
        self.auditor = Auditor(rows, block, req_to_token, counters)
        self._blocks, self._checkpoint_blocks = blocks, checkpoint_blocks or blocks
        self.rows, self.checkpoints = rows, checkpoints
        self._block = block
        self._tree = tree
        self._allocator = allocator if checkpoints is None else checkpoints.full_allocator
        self._standby = standby
        #: None on a standby, whose cache has nothing else
        self._ahead = None if standby else AheadPrefixes(tree)
        self._counters = counters
        self.payoff = Payoff(0 if checkpoints is None else checkpoints.blocks * block)
        #: returns the resumed requests that wait in the scheduler's queue, in its order
        self.waiting: Callable[[], Iterable[Req]] = tuple
        self._piece_blocks = max(1, WRITE_BYTES // rows.bytes_of(block))
        self._threads = ThreadPoolExecutor(STAGING_THREADS, "kevlar-promote")
        #: the round that the threads are staging, and when it began
        self._round: list[_Staging] = []
        self._round_began_at = 0.0

    @property
    def description(self) -> Description:
        """All parts of a context."""
        return self.rows.description if self.checkpoints is None else self.checkpoints.description

    def pin_memory(self) -> None:
        """Fill torch's cache of pinned memory for two rounds. In a failover, pinning would take longer than copying."""
        round_bytes = min(ROUND_BYTES, self.rows.bytes_of(self.rows.capacity_tokens))
        pieces = 2 * round_bytes // self.rows.bytes_of(self._piece_blocks * self._block)
        _ = [self.rows.host_blocks(self._piece_blocks, self._block) for _ in range(pieces)]

    def follow_speeds(self) -> None:
        """A collective call, after `Payoff.checked` has changed. All ranks need the same checkpoint interval."""
        if self.checkpoints is not None:
            (prefill_ns,) = min_over_ranks(np.array([self.payoff.checked.prefill_s * 1e9], np.int64))
            self.checkpoints.follow_prefill(prefill_ns / 1e9)

    def free_tokens(self) -> int:
        """How many tokens may be promoted for a request, which evicts cached KV."""
        return int(self._allocator.available_size() + self._tree.evictable_size())

    def spare_tokens(self) -> int:
        """How many tokens may be promoted ahead."""
        if self._standby:
            return self.free_tokens()
        return max(0, int(self._allocator.available_size()) - int(self.rows.capacity_tokens * RESERVED_SHARE))

    def apply(self, promote: PromoteReq) -> None:
        if promote.checkpoints and promote.audited is None:
            if (staging := self._stage(promote)) is not None:
                self._finish_in_order([staging])
            return
        with self._blocks.held(promote.keys) as held, ExitStack() as locks:
            if held and promote.audited is not None:
                self.auditor.expect(promote, held, self._blocks)
            elif held:
                self._lock_earlier_requests([promote], locks)
                starts = range(0, len(held), self._piece_blocks)
                pieces = (self._blocks.read(held[start : start + self._piece_blocks]) for start in starts)
                self._insert(promote, len(held), pieces)

    def is_round_staged(self, timeout_s: float | None = 0.0) -> bool:
        pending = [piece for staging in self._round for piece in staging.pieces if not piece.done()]
        return not pending or (timeout_s != 0 and not wait(pending, timeout_s).not_done)

    def next_round(self, orders: Sequence[PromoteReq]) -> None:
        """Begin to stage ``orders``, and meanwhile insert the last round."""
        last, began_at, self._round_began_at = self._round, self._round_began_at, clock.monotonic()
        self._round = [*filter(None, map(self._stage, orders))]
        blocks = self._finish_in_order(last) if last else 0
        if blocks >= self._piece_blocks * STAGING_THREADS:  # a smaller round is mostly overhead
            now, staged_at = clock.monotonic(), max(piece.result().done_at for each in last for piece in each.pieces)
            self.payoff.on_promotion(blocks * self._block, max(staged_at - began_at, now - self._round_began_at), now)

    def _stage(self, order: PromoteReq) -> _Staging | None:
        """None if the order has no checkpoint that is needed and that all ranks have."""
        if self.checkpoints is None or not order.checkpoints:
            return _Staging(order, self._copy(self._blocks, order.keys))
        resumable, start = self.checkpoints.resumable_tokens(order.key), order.first * self._block
        keys = [
            checkpoint_keys(order.keys, position - start, self._block, self.checkpoints.blocks)
            for position in order.checkpoints
        ]
        last_keys = [own[-1] if at > resumable else None for at, own in zip(order.checkpoints, keys, strict=True)]
        if (chosen := self._checkpoint_blocks.first_held(last_keys)) is None:
            return None
        position = order.checkpoints[chosen]
        order = replace(order, keys=order.keys[: math.ceil((position - start) / self._block)], checkpoints=(position,))
        memory = self.rows.host_blocks(self.checkpoints.blocks, self._block)
        rows = self._copy(self._blocks, order.keys)
        return _Staging(order, rows, self._copy(self._checkpoint_blocks, keys[chosen], memory), memory)

    def _copy(self, source: CommonBlocks, keys: Sequence[bytes], memory: torch.Tensor | None = None) -> _Copy:
        """A collective call. Without ``memory``, each thread pins its own."""
        reserved = source.reserve(keys)

        def copy(first: int) -> _Piece:
            count = min(self._piece_blocks, len(reserved.slots) - first)
            blocks = self.rows.host_blocks(count, self._block) if memory is None else memory[first : first + count]
            return _Piece(blocks, source.copy(reserved, first, blocks.numpy()), clock.monotonic())

        firsts = range(0, len(reserved.slots), self._piece_blocks)
        return _Copy(source, reserved, [self._threads.submit(copy, first) for first in firsts])

    def _finish_in_order(self, stagings: Sequence[_Staging]) -> int:
        """Like `_finish`. If the pool cannot take all orders, the earlier ones keep their KV."""
        blocks = 0
        with ExitStack() as locks:
            self._lock_earlier_requests([staging.order for staging in stagings], locks)
            for staging in stagings:
                blocks += self._finish(staging)
                if staging is not stagings[-1]:
                    self._lock(staging.order.key, locks)
        return blocks

    def _lock_earlier_requests(self, orders: Sequence[PromoteReq], locks: ExitStack) -> None:
        """A promotion must not evict KV of a resumed request that starts first. SGLang locks it only at its start."""
        tokens = sum(len(order.keys) for order in orders) * self._block
        if self.checkpoints is None and tokens <= self._allocator.available_size():
            return  # nothing is evicted
        for req in takewhile(lambda req: req.rid != orders[0].queued, self.waiting()):
            self._lock(RadixKey(tokens_of(req, 0, req.seqlen), req.extra_key, cache_salt=req.cache_salt), locks)

    def _lock(self, key: RadixKey, locks: ExitStack) -> None:
        node = self._tree.match_prefix(MatchPrefixParams(key=key)).last_device_node
        locks.callback(self._tree.dec_lock_ref, node, self._tree.inc_lock_ref(node).to_dec_params())

    def _finish(self, staging: _Staging) -> int:
        """A collective call. Inserts what all ranks have staged, and returns the number of those blocks."""
        order, rows, checkpoint, memory = staging
        row_blocks, checkpoint_blocks = rows.finish(), 0 if checkpoint is None else checkpoint.finish()
        is_whole = memory is None or (row_blocks, checkpoint_blocks) == (len(order.keys), len(memory))
        if row_blocks and is_whole:
            self._insert(order, row_blocks, (piece.result().blocks for piece in rows.pieces), memory)
        return row_blocks + checkpoint_blocks

    def _insert(
        self,
        promote: PromoteReq,
        blocks: int,
        pieces: Iterable[np.ndarray | torch.Tensor],
        checkpoint: torch.Tensor | None = None,
    ) -> None:
        """Insert the first ``blocks`` blocks of an order. ``pieces``: their bytes, in consecutive parts.

        With ``checkpoint``, the rows end at the order's checkpoint, and these are its bytes.
        """
        cached = promote.first * self._block

        def write(have: int, slots: torch.Tensor) -> None:
            # The tree may have got some of these tokens since the lookup.
            skip, at = have - cached, 0
            for piece in pieces:
                count = min(len(piece) * self._block - skip, len(slots) - at)
                if count > 0:
                    self.rows.write(slots[at : at + count], piece[: math.ceil((skip + count) / self._block)], skip)
                    at += count
                skip = max(0, skip - len(piece) * self._block)
            assert at == len(slots)

        key = promote.key[: cached + blocks * self._block if checkpoint is None else promote.checkpoints[0]]
        with self._ahead.inserting(key) if promote.ahead and self._ahead is not None else nullcontext():
            if self.checkpoints is not None:
                copied = self.checkpoints.insert(key, cached, write, checkpoint)
            else:
                # Even the rest of one block is written, because the next round can only continue after a whole block.
                copied = insert_copies(self._tree, self._allocator, key, cached, write)
        self._counters.promoted_tokens += copied
        self._counters.promoted_ahead_tokens += copied if promote.ahead else 0
