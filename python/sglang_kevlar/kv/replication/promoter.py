"""Putting shadowed KV into the device pool, as a cached prefix."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent.insertion import insert_copies
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.pool_rows import PoolRows, Staged
from sglang_kevlar.kv.replication.protocol import ShadowCounters

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch

#: bytes written to the pool in one go
WRITE_BYTES = 16 << 20
#: share of an active group's pool that stays free for its own requests when KV is promoted ahead
RESERVE = 0.5


logger = logging.getLogger(__name__)

#: bytes compared for one request, from the end of what was found
AUDIT_BYTES = 16 << 20
#: seconds after which a request that was to be audited is not waited for any more
AUDIT_LIFE = 600.0
#: how far a block may be from what was computed now, in shares of its norm. Prefill and decode round differently, also
#: from batch to batch; KV of other tokens or weights is at a distance of about 1.
FAR_FLOAT32, FAR = 0.001, 0.2


@dataclass
class _Expected:
    rid: str
    #: tokens from ``begin`` to ``end``, whose KV the store says is ``blocks``: uint8 (blocks, block bytes)
    begin: int
    end: int
    blocks: np.ndarray
    seen: bool = False


class Auditor:
    """Compares promotions with what the model computes: one request at a time, others are promoted as usual.

    The request that is audited is prefilled as if nothing had been found for it, so its answer is right in any case.
    """

    def __init__(self, rows: PoolRows, block: int, req_to_token: torch.Tensor, counters: ShadowCounters) -> None:
        """``block``: tokens of one. ``req_to_token``: slots by (row of the request, position)."""
        self._rows = rows
        self._block = block
        self._req_to_token = req_to_token
        self._counters = counters
        self._expected: _Expected | None = None
        #: seconds, monotonic: until then no other is chosen
        self._busy_until = 0.0

    def choose(self, share: float) -> bool:
        """First rank only, which decides for all: whether the next request is to be audited."""
        now = time.monotonic()
        if now < self._busy_until or random.random() >= share:
            return False
        self._busy_until = now + AUDIT_LIFE
        return True

    def expect(self, promote: PromoteReq, there: Sequence[int], blocks: CommonBlocks) -> None:
        """``there``: where its ``blocks`` lie."""
        assert promote.audited is not None
        count = min(len(there), max(1, AUDIT_BYTES // (self._rows.token_bytes * self._block)))
        end = (promote.first + len(there)) * self._block
        begin = end - count * self._block
        self._expected = _Expected(promote.audited, begin, end, blocks.read(there[-count:]))

    def before_result(self, batch: ScheduleBatch) -> None:
        """A forward pass is done, and its requests still have their slots."""
        expected = self._expected
        if expected is None or not batch.forward_mode.is_extend():
            return
        for req, prefix, extend in zip(batch.reqs, batch.prefix_lens, batch.extend_lens, strict=True):
            if req.rid != expected.rid or not req.kv.holds_kv:
                continue
            if not expected.seen:
                expected.seen = True
                # What it found cached was promoted for another, and would be compared with itself.
                skip = max(0, -(-(prefix - expected.begin) // self._block))
                expected.begin += skip * self._block
                expected.blocks = expected.blocks[skip:]
            if len(expected.blocks) and prefix + extend < expected.end:
                return
            self._expected = None
            slots = self._req_to_token[req.kv.req_pool_idx, expected.begin : expected.end]
            computed = self._rows.read(slots) if len(slots) else None
            if computed is None:
                self._busy_until = 0.0
                return
            # Waiting for the copy and comparing take longer than the loop has time for.
            arguments = (expected, computed)
            threading.Thread(target=self._compare, args=arguments, name="kevlar-audit", daemon=True).start()
            return

    def _compare(self, expected: _Expected, staged: Staged) -> None:
        computed = np.empty_like(expected.blocks)
        pack(staged.read(0, expected.end - expected.begin), self._block, computed)
        far = FAR_FLOAT32 if self._rows.dtype == "float32" else FAR
        distances = np.array(
            [self._rows.distance(held, now) for held, now in zip(expected.blocks, computed, strict=True)]
        )
        wrong = np.flatnonzero(~(distances <= far))
        self._counters.audited_blocks += len(computed)
        self._counters.wrong_blocks += len(wrong)
        self._busy_until = 0.0
        if len(wrong):
            first = expected.begin + int(wrong[0]) * self._block
            logger.error(
                "audit of the shadow: the KV held for request %s is not what the model computes: %d of %d blocks, the "
                "first at token %d, off by %.3g of its norm. The request was computed and is not affected.",
                *(expected.rid, len(wrong), len(computed), first, distances[wrong[0]]),
            )
        else:
            logger.info(
                "audit of the shadow: %d blocks of request %s are right, at most %.2g of their norm off",
                *(len(computed), expected.rid, distances.max()),
            )


class Promoter:
    """Every rank's part: the same for all of them, in the same step."""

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
        """``blocks``: those of the shadow. ``block``: tokens of one.

        ``standby``: the group serves only after another was lost; what it has cached may go for promotions ahead.
        """
        self.auditor = Auditor(rows, block, req_to_token, counters)
        self._blocks = blocks
        self._rows = rows
        self._block = block
        self._tree = tree
        self._allocator = allocator
        self._standby = standby
        self._counters = counters

    def spare_tokens(self) -> int:
        """How many tokens may be promoted ahead."""
        available = int(self._allocator.available_size())
        if self._standby:
            return available + int(self._tree.evictable_size())
        return max(0, available - int(self._rows.capacity_tokens * RESERVE))

    def apply(self, promote: PromoteReq) -> None:
        with self._blocks.held(promote.keys) as there:
            if there and promote.audited is not None:
                self.auditor.expect(promote, there, self._blocks)
            elif there:
                self._promote(promote, there)

    def _promote(self, promote: PromoteReq, there: Sequence[int]) -> None:
        cached = promote.first * self._block
        key = promote.key[: cached + len(there) * self._block]
        write = partial(self._write, there, cached)
        copied = insert_copies(self._tree, self._allocator, key, cached, self._block, write)
        self._counters.promoted_tokens += copied
        self._counters.promoted_ahead_tokens += copied if promote.ahead else 0

    def _write(self, there: Sequence[int], cached: int, have: int, slots: torch.Tensor) -> int:
        """Write the KV of blocks that lie ``there``, behind ``cached`` tokens, less what the tree has of it."""
        begin, skip = divmod(have - cached, self._block)
        step = max(1, WRITE_BYTES // (self._rows.token_bytes * self._block))
        at = 0
        for start in range(begin, len(there), step):
            blocks = there[start : start + step]
            count = len(blocks) * self._block - skip
            self._rows.write(slots[at : at + count], self._blocks.read(blocks), skip)
            at += count
            skip = 0
        assert at == len(slots)
        return at
