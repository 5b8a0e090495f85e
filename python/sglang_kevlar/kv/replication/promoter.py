"""Promotion: copies replicated KV from the store into the device pool, as a cached prefix."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.core import clock
from sglang_kevlar.kv.persistent.insertion import insert_copies
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks, Reserved
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.payoff import Payoff
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.promotion_audit import Auditor
from sglang_kevlar.kv.replication.protocol import ShadowCounters

#: bytes written to the pool at once
WRITE_BYTES = 64 << 20
#: One thread copies and verifies about 3 GB/s.
STAGING_THREADS = 4
#: share of an active group's pool that stays free for its own requests when KV is promoted ahead
RESERVED_SHARE = 0.5


class _Piece(NamedTuple):
    """Blocks in pinned memory."""

    blocks: torch.Tensor
    #: how many of the first ones are intact
    intact: int
    done_at: float


class _Staging(NamedTuple):
    order: PromoteReq
    reserved: Reserved
    pieces: list[Future[_Piece]]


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
    ) -> None:
        """``blocks``: the stored blocks. ``block``: tokens per block.

        ``standby``: the group serves only after another has failed, so promoting ahead may evict its cached KV.
        """
        self.auditor = Auditor(rows, block, req_to_token, counters)
        self._blocks = blocks
        self.rows = rows
        self._block = block
        self._tree = tree
        self._allocator = allocator
        self._standby = standby
        self._counters = counters
        self.payoff = Payoff()
        self._piece_blocks = max(1, WRITE_BYTES // rows.bytes_of(block))
        self._threads = ThreadPoolExecutor(STAGING_THREADS, "kevlar-promote")
        #: the round that the threads are staging, and when it began
        self._round: list[_Staging] = []
        self._round_began_at = 0.0

    def spare_tokens(self) -> int:
        """How many tokens may be promoted ahead."""
        available = int(self._allocator.available_size())
        if self._standby:
            return available + int(self._tree.evictable_size())
        return max(0, available - int(self.rows.capacity_tokens * RESERVED_SHARE))

    def apply(self, promote: PromoteReq) -> None:
        with self._blocks.held(promote.keys) as held:
            if held and promote.audited is not None:
                self.auditor.expect(promote, held, self._blocks)
            elif held:
                starts = range(0, len(held), self._piece_blocks)
                pieces = (self._blocks.read(held[start : start + self._piece_blocks]) for start in starts)
                self._insert(promote, len(held), pieces)

    def is_round_staged(self, timeout_s: float | None = 0.0) -> bool:
        return not wait([piece for staging in self._round for piece in staging.pieces], timeout_s).not_done

    def next_round(self, orders: Sequence[PromoteReq]) -> None:
        """Begin to stage ``orders``, and meanwhile insert the last round."""
        last, began_at, self._round_began_at = self._round, self._round_began_at, clock.monotonic()
        self._round = [*map(self._stage, orders)]
        staged_at, blocks = began_at, 0
        for order, reserved, futures in last:
            pieces, intact = [future.result() for future in futures], 0
            for piece in pieces:
                intact, staged_at = intact + piece.intact, max(staged_at, piece.done_at)
                if piece.intact < len(piece.blocks):
                    break
            if common := self._blocks.release(reserved, intact):
                self._insert(order, common, (piece.blocks for piece in pieces))
            blocks += common
        if blocks >= self._piece_blocks * STAGING_THREADS:  # a smaller round is mostly overhead
            now = clock.monotonic()
            self.payoff.on_promotion(blocks * self._block, max(staged_at - began_at, now - self._round_began_at), now)

    def _stage(self, order: PromoteReq) -> _Staging:
        reserved = self._blocks.reserve(order.keys)
        each = min(self._piece_blocks, math.ceil(len(order.keys) / STAGING_THREADS))

        def copy(first: int) -> _Piece:
            blocks = self.rows.host_blocks(min(each, len(reserved.slots) - first), self._block)
            return _Piece(blocks, self._blocks.copy(reserved, first, blocks.numpy()), clock.monotonic())

        firsts = range(0, len(reserved.slots), each)
        return _Staging(order, reserved, [self._threads.submit(copy, first) for first in firsts])

    def _insert(self, promote: PromoteReq, blocks: int, pieces: Iterable[np.ndarray | torch.Tensor]) -> None:
        """Insert the first ``blocks`` blocks of an order. ``pieces``: their bytes, in consecutive parts."""
        cached = promote.first * self._block

        def write(have: int, slots: torch.Tensor) -> int:
            # The tree may have got some of these tokens since the lookup.
            skip, at = have - cached, 0
            for piece in pieces:
                count = min(len(piece) * self._block - skip, len(slots) - at)
                if count > 0:
                    self.rows.write(slots[at : at + count], piece[: (skip + count) // self._block], skip)
                    at += count
                skip = max(0, skip - len(piece) * self._block)
            assert at == len(slots)
            return at

        key = promote.key[: cached + blocks * self._block]
        # Even the rest of one block is written, because the next round can only continue after a whole block.
        copied = insert_copies(self._tree, self._allocator, key, cached, 1, write)
        self._counters.promoted_tokens += copied
        self._counters.promoted_ahead_tokens += copied if promote.ahead else 0
