"""Promotion: copies replicated KV from the store into the device pool, as a cached prefix."""

from __future__ import annotations

import logging
import random
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from sglang_kevlar.core import clock
from sglang_kevlar.kv.persistent.insertion import insert_copies
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.pool_rows import PoolRows, Staged
from sglang_kevlar.kv.replication.protocol import ShadowCounters

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch

#: bytes written to the pool at once
WRITE_BYTES = 16 << 20
#: share of an active group's pool that stays free for its own requests when KV is promoted ahead
RESERVED_SHARE = 0.5


logger = logging.getLogger(__name__)

#: bytes compared in one audit, taken from the end of the hit
AUDIT_BYTES = 16 << 20
#: If the request to audit has not run within this time, another one may be chosen.
AUDIT_TIMEOUT_S = 600.0
#: The tolerated distance between a stored block and the recomputed one, relative to its norm. Prefill and decode round
#: differently, and so do different batches; KV of other tokens or weights is at a distance of about 1.
TOLERANCE_FLOAT32, TOLERANCE = 0.001, 0.2


@dataclass
class _Expected:
    rid: str
    #: the store's KV for the tokens from `begin` to `end` is `blocks`: uint8 (blocks, block bytes)
    begin: int
    end: int
    blocks: np.ndarray
    seen: bool = False


class Auditor:
    """Compares stored KV with what the model computes, for one request at a time; others are promoted as usual.

    The audited request is prefilled as if the store had nothing for it, so its output is correct in any case.
    """

    def __init__(self, rows: PoolRows, block: int, req_to_token: torch.Tensor, counters: ShadowCounters) -> None:
        """``block``: tokens per block. ``req_to_token``: slots by request row and position."""
        self._rows = rows
        self._block = block
        self._req_to_token = req_to_token
        self._counters = counters
        self._expected: _Expected | None = None
        #: no other request is chosen before this monotonic time
        self._busy_until = 0.0

    def choose(self, share: float) -> bool:
        """First rank only, which decides for all: whether the next request is to be audited."""
        now = clock.monotonic()
        if now < self._busy_until or random.random() >= share:
            return False
        self._busy_until = now + AUDIT_TIMEOUT_S
        return True

    def expect(self, promote: PromoteReq, held: Sequence[int], blocks: CommonBlocks) -> None:
        """Remember the stored KV of the request to audit. ``held``: the positions of its blocks in ``blocks``."""
        assert promote.audited is not None
        count = min(len(held), max(1, AUDIT_BYTES // (self._rows.token_bytes * self._block)))
        end = (promote.first + len(held)) * self._block
        begin = end - count * self._block
        self._expected = _Expected(promote.audited, begin, end, blocks.read(held[-count:]))

    def before_result(self, batch: ScheduleBatch) -> None:
        """A forward pass has completed, and its requests still own their slots."""
        expected = self._expected
        if expected is None or not batch.forward_mode.is_extend():
            return
        for req, prefix, extend in zip(batch.reqs, batch.prefix_lens, batch.extend_lens, strict=True):
            if req.rid != expected.rid or not req.kv.holds_kv:
                continue
            if not expected.seen:
                expected.seen = True
                # Its cached prefix was promoted for another request, and would be compared with itself.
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
            # Waiting for the copy and comparing would stall the scheduler's loop.
            arguments = (expected, computed)
            threading.Thread(target=self._compare, args=arguments, name="kevlar-audit", daemon=True).start()
            return

    def _compare(self, expected: _Expected, staged: Staged) -> None:
        computed = np.empty_like(expected.blocks)
        pack(staged.read(0, expected.end - expected.begin), self._block, computed)
        tolerance = TOLERANCE_FLOAT32 if self._rows.dtype == "float32" else TOLERANCE
        distances = np.array(
            [self._rows.distance(stored, now) for stored, now in zip(expected.blocks, computed, strict=True)]
        )
        wrong = np.flatnonzero(~(distances <= tolerance))
        self._counters.audited_blocks += len(computed)
        self._counters.wrong_blocks += len(wrong)
        self._busy_until = 0.0
        if len(wrong):
            first = expected.begin + int(wrong[0]) * self._block
            logger.error(
                "Shadow audit: the replicated KV of request %s differs from what the model computes: %d of %d "
                "blocks, the first at token %d, off by %.3g of its norm. The request was recomputed and is correct.",
                *(expected.rid, len(wrong), len(computed), first, distances[wrong[0]]),
            )
        else:
            logger.info(
                "Shadow audit: %d blocks of request %s match, within %.2g of their norm",
                *(len(computed), expected.rid, distances.max()),
            )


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
                self._promote(promote, held)

    def _promote(self, promote: PromoteReq, held: Sequence[int]) -> None:
        cached = promote.first * self._block
        key = promote.key[: cached + len(held) * self._block]
        write = partial(self._write, held, cached)
        copied = insert_copies(self._tree, self._allocator, key, cached, self._block, write)
        self._counters.promoted_tokens += copied
        self._counters.promoted_ahead_tokens += copied if promote.ahead else 0

    def _write(self, held: Sequence[int], cached: int, have: int, slots: torch.Tensor) -> int:
        """Write the ``held`` blocks, which follow ``cached`` tokens, to ``slots``. The tree has ``have`` tokens by
        now."""
        begin, skip = divmod(have - cached, self._block)
        step = max(1, WRITE_BYTES // (self.rows.token_bytes * self._block))
        at = 0
        for start in range(begin, len(held), step):
            blocks = held[start : start + step]
            count = len(blocks) * self._block - skip
            self.rows.write(slots[at : at + count], self._blocks.read(blocks), skip)
            at += count
            skip = 0
        assert at == len(slots)
        return at
