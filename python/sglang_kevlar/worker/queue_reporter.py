"""Tells the frontends which requests wait in this scheduler's queue, and how much KV is free (`core.rebalance`)."""

from __future__ import annotations

import os
from typing import Any
from weakref import WeakSet

from sglang_kevlar.core.queue_report import MAX_RESERVED_TOKENS, RankReport
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.messages import QueueReportOutput, is_probe, of_clients

#: between two reports of a busy scheduler
REPORT_INTERVAL_S = 0.2


class QueueReporter:
    """The scheduler calls `report` before a forward pass once ``due_at`` has passed, so what is still queued then was
    passed over. A paused or hung scheduler reports nothing. Probes are left out, because they yield to clients."""

    def __init__(self, dp_rank: int = 0) -> None:
        #: monotonic time
        self.due_at = 0.0
        self._dp_rank = dp_rank
        self._max_reserved = int(os.environ.get("SGLANG_CLIP_MAX_NEW_TOKENS_ESTIMATION") or MAX_RESERVED_TOKENS)
        #: the ids that the frontends know to be waiting
        self._waiting: dict[str, None] = {}
        #: of the queue at the last report, with probes
        self._length = 0
        self._has_new = False
        self._was_busy = False
        #: Usually empty, so that a report need not read each request of a large batch.
        self._probes: WeakSet[Any] = WeakSet()

    def on_queued(self, req: Any) -> None:
        self._has_new = True
        if is_probe(req):
            self._probes.add(req)
        if req.retracted_stain:  # its client is in mid-response
            self.due_at = 0.0

    def on_prefill(self, batch: Any) -> None:
        if self._waiting and any(req.rid in self._waiting for req in batch.reqs):
            self.due_at = 0.0  # or the frontend might move a request that runs

    def on_idle(self, scheduler: Any, now: float) -> None:
        is_changed = self._has_new or len(scheduler.waiting_queue) != self._length
        if self._was_busy or (is_changed and now >= self.due_at):
            self.report(scheduler, now)
            self._was_busy = False

    def report(self, scheduler: Any, now: float) -> None:
        queue, added, removed = scheduler.waiting_queue, [], []
        if self._has_new or len(queue) != self._length:
            self._length = len(queue)
            before, self._waiting = self._waiting, dict.fromkeys(req.rid for req in of_clients(queue))
            added = [rid for rid in self._waiting if rid not in before]
            removed = [rid for rid in before if rid not in self._waiting]
        self.due_at, self._has_new, self._was_busy = now + REPORT_INTERVAL_S, False, True
        running = scheduler.running_batch.reqs
        rank = RankReport(len(running) - sum(probe in running for probe in self._probes), len(self._waiting), None)
        if contract.holds("capacity-reports"):
            used_tokens, _ = scheduler.pool_stats_observer.get_pool_stats().get_kv_token_stats()
            rank = rank._replace(
                free_tokens=int(scheduler.max_total_num_tokens - used_tokens),
                new_token_ratio=scheduler_api.new_token_ratio(scheduler),
                is_prefilling=scheduler.chunked_req is not None,
                max_reserved_tokens=self._max_reserved,
            )
        scheduler.send_to_frontend(QueueReportOutput(dp_rank=self._dp_rank, rank=rank, added=added, removed=removed))
