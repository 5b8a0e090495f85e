"""Reports streams that stalled although their group did not crash, in the log and in the status."""

from __future__ import annotations

from sglang_kevlar.core import clock
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.observability.events import StallRecord
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stalls import StallDetector


class StallReports(RequestHooks):
    def __init__(self, latency: RollingLatency, router: RequestRouter) -> None:
        self.latency = latency
        self._router = router
        self.detector = StallDetector(self._median_itl_s)
        self.record = StallRecord()

    async def poll(self) -> None:
        now = clock.monotonic()
        for stall in self.detector.over(now):
            if (pod := stall.lifecycle.sibling) is not None and pod.faults:
                continue  # the failovers have it
            load = self._router.groups.get(stall.lifecycle.group)
            self.record.add(stall, now, 0 if load is None else load.requests)

    def _median_itl_s(self, now: float) -> float:
        itl_ms = self.latency.rolling(now)["inter_token_ms"]["p50"]
        return float("inf") if itl_ms is None else itl_ms / 1e3
