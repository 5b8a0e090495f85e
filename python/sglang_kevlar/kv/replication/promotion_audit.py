"""``--shadow-audit``: compares replicated KV with what the model computes, in place of a promotion."""

from __future__ import annotations

import logging
import math
import random
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch

from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.pool_rows import PoolRows, Staged
from sglang_kevlar.kv.replication.protocol import ShadowCounters

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch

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
        if not self._rows.has_distance:
            logger.warning("--shadow-audit is off: this model's KV is packed with its scales, and cannot be compared.")
            self._busy_until = math.inf
            return False
        self._busy_until = now + AUDIT_TIMEOUT_S
        return True

    def expects(self, req: Req) -> bool:
        return self._expected is not None and self._expected.rid == req.rid

    def expect(self, promote: PromoteReq, held: Sequence[int], blocks: CommonBlocks) -> None:
        """Remember the stored KV of the request to audit. ``held``: the positions of its blocks in ``blocks``."""
        assert promote.audited is not None
        count = min(len(held), max(1, AUDIT_BYTES // self._rows.bytes_of(self._block)))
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
