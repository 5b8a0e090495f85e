"""Holds requests on the first rank while their KV is promoted in rounds, between which the group keeps decoding.

In a round, threads of each rank copy blocks from its store into pinned memory, and verify them. When the first rank's
threads are done, all ranks write those blocks into their pools, and begin the next round. Requests leave in the order
of their arrival, so that no new request takes the place of a stream.

No request is held for lack of capacity, because the frontend can only move requests that wait in the scheduler's queue.
A resumed request in that queue gets its KV when the pool has capacity (`for_queued`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from sglang_kevlar.kv.replication.lookup import Lookups, PromoteReq, PromoteRoundReq

#: So much KV is promoted within a step, which takes less time than waiting for the next one.
INLINE_BYTES = 16 << 20
#: Of each rank. That is one piece for each staging thread, and two rounds are in pinned memory at a time. A round
#: may exceed this by one checkpoint and its rows, because a checkpoint enters the radix tree whole.
ROUND_BYTES = 384 << 20
#: the most rounds within one step, for queued requests; the rest of their KV is recomputed if they start in that step
MAX_STEP_ROUNDS = 32


@dataclass
class _Held:
    request: Any
    #: None once no further round is needed
    order: PromoteReq | None
    #: the block up to which rounds have taken it
    reached: int = 0


class PromotionQueue:
    def __init__(self, lookups: Lookups, block_bytes: int, is_round_staged: Callable[[], bool]) -> None:
        self._lookups, self._is_round_staged = lookups, is_round_staged
        self._round_blocks = max(1, ROUND_BYTES // block_bytes)
        self._inline_blocks = self._inline_left = INLINE_BYTES // block_bytes
        self._held: deque[_Held] = deque()
        #: the round that the ranks are staging
        self._staging: list[PromoteReq] = []
        #: the arguments of the last `begin_step`, and whether they let a queued request start that could not before
        self._free_tokens, self._queued, self._may_start = 0, list[Any](), False

    def __bool__(self) -> bool:
        return bool(self._held or self._staging)

    def begin_step(self, free_tokens: int, queued: list[Any]) -> None:
        """``free_tokens``: of the pool, with evictable ones. ``queued``: the resumed requests that may start next."""
        self._may_start = free_tokens > self._free_tokens or len(queued) != len(self._queued)
        self._free_tokens, self._queued = free_tokens, queued
        # More could not be inserted, because the KV of this step's earlier requests stays.
        self._inline_left = min(self._inline_left, free_tokens // self._lookups.block_tokens)

    def add(self, request: Any, order: PromoteReq | None) -> list[Any]:
        """A request has arrived. Like the other methods, this returns the messages to broadcast now."""
        if order is not None and order.audited is not None:
            return [order, request]
        if self._held or (order is not None and self._lookups.blocks_of(order) > self._inline_left):
            self._held.append(_Held(request, order))
            return []
        if order is None:
            return [request]
        self._inline_left -= self._lookups.blocks_of(order)
        return [order, request]

    def end_step(self) -> list[Any]:
        self._inline_left = self._inline_blocks
        if not self or not self._is_round_staged():
            return []
        complete = []
        while self._held and self._held[0].order is None:
            complete.append(self._held.popleft().request)
        coming, free = {key for order in self._staging for key in _certain_keys(order)}, self._round_blocks
        self._staging = []
        for held in self._held:
            while free > 0 and (order := self._take(held, coming, free)) is not None:
                self._staging.append(order)
                coming.update(_certain_keys(order))
                free -= self._lookups.blocks_of(order)
        return [PromoteRoundReq(self._staging), *complete]

    def for_queued(self, find: Callable[[Any], PromoteReq | None]) -> list[PromoteRoundReq]:
        """All rounds for the queued requests whose KV fits now. SGLang would start them before a later step's round."""
        parts, coming, free_tokens = list[PromoteReq](), set[bytes](), self._free_tokens
        for req in self._queued if self._may_start else ():
            held = _Held(req, find(req))
            if free_tokens <= 0 or (held.order and len(held.order.keys) * self._lookups.block_tokens > free_tokens):
                break
            free_tokens -= req.seqlen  # also what is cached, which must not be evicted for the next request
            while len(parts) < MAX_STEP_ROUNDS and (part := self._take(held, coming, self._round_blocks)):
                parts.append(replace(part, queued=req.rid))
                coming.update(_certain_keys(part))
        return [*(PromoteRoundReq([part]) for part in parts), PromoteRoundReq([])] if parts else []

    def _take(self, held: _Held, coming: set[bytes], blocks: int) -> PromoteReq | None:
        whole, held.order = held.order, None
        if whole is None or (part := self._lookups.next_part(whole, coming, blocks)) is None:
            return None
        if part.first < held.reached:
            return None  # an earlier part has failed: the pool is full, or a rank lacks a block
        held.reached = part.first + len(part.keys)
        if part.keys[-1] != whole.keys[-1]:
            held.order = whole
        return part

    def release(self, rid_prefix: str) -> list[Any]:
        """Let requests go with the KV that they have, because an abort for them follows."""
        leaving = [held.request for held in self._held if held.request.rid.startswith(rid_prefix)]
        if leaving:
            self._held = deque(held for held in self._held if not held.request.rid.startswith(rid_prefix))
        return leaving

    def release_all(self) -> list[Any]:
        """A control request follows. It must find all earlier requests in the scheduler, and no block pinned."""
        last_round = [PromoteRoundReq([])] if self._staging else []
        self._staging = []
        return [*last_round, *self.release("")]


def _certain_keys(order: PromoteReq) -> list[bytes]:
    """The blocks on which later orders may build. With a checkpoint, the ranks insert only the rows before it."""
    return [] if order.checkpoints else order.keys
