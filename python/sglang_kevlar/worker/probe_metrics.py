"""Keeps the server's own requests out of the metrics of SGLang's scheduler: health probes, audits and warm-up.

SGLang's scheduler counts every request. An idle server would show traffic, and audits, which read long cached prefixes
on purpose, would raise the cache hit rate. Metrics of the time and memory that a rank uses still include probes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from sglang_kevlar.worker.messages import is_probe

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch

#: more than the probes that run at once: one audit, and the health probes of an idle group
_MAX_RUNNING_PROBES = 64
#: where SGLang counts a prefill's cached tokens, by the tier that had them
_HITS_BY_TIER = ("log_device_hit_tokens", "log_host_hit_tokens", "log_storage_hit_tokens")


class ProbeMetrics:
    """Exists only in a rank that records metrics."""

    def __init__(self, reporter: Any) -> None:
        """``reporter``: the scheduler's ``metrics_reporter``."""
        self._reporter = reporter
        #: Probes that were prefilled, until a batch no longer has them. Usually empty, so decode steps search nothing.
        self.running: deque[Req] = deque(maxlen=_MAX_RUNNING_PROBES)
        _count_only_clients()

    def on_queued(self, req: Req) -> None:
        if is_probe(req):
            req.time_stats.enable_metrics = False

    def before_prefill(self, batch: ScheduleBatch) -> None:
        """Subtract the probes' tokens from what SGLang will report for this batch."""
        stats = batch.prefill_stats
        for row, req in enumerate(batch.reqs):
            if not is_probe(req):
                continue
            is_first_chunk = req not in self.running
            if is_first_chunk:
                self.running.append(req)
            if stats is not None:
                _subtract(stats, ("log_input_tokens",), batch.extend_lens[row])
                if is_first_chunk:
                    _subtract(stats, ("log_hit_tokens",), batch.prefix_lens[row])
                    _subtract(stats, _HITS_BY_TIER, batch.prefix_lens[row])

    def around_result(self, batch: ScheduleBatch) -> AbstractContextManager[None]:
        """The context in which SGLang processes the result of ``batch``, and reports the batch."""
        probes = sum(req in batch.reqs for req in self.running)
        for req in [req for req in self.running if req.finished() and req not in batch.reqs]:
            self.running.remove(req)
        decoded = probes if batch.forward_mode.is_decode() else 0
        self._reporter.num_generated_tokens -= decoded  # SGLang is about to add them, for its throughput
        if probes and probes == len(batch.reqs):
            return self.muted()
        return self._without_decode_tokens(decoded) if decoded else nullcontext()

    @contextmanager
    def muted(self) -> Iterator[None]:
        """The scheduler records no metric in this context."""
        collector = self._reporter.metrics_collector
        recorders = [name for name in dir(collector) if name.startswith(("increment_", "observe_"))]
        # The flag covers gauges and the reporter's own statistics, but not every counter.
        with (
            _replaced(self._reporter, {"current_scheduler_metrics_enabled": False}),
            _replaced(collector, dict.fromkeys(recorders, lambda *_, **__: None)),
        ):
            yield

    def _without_decode_tokens(self, count: int) -> AbstractContextManager[None]:
        collector = self._reporter.metrics_collector
        increment = collector.increment_realtime_tokens

        def increment_less(*, decode_tokens: int = 0, **others: Any) -> None:
            increment(decode_tokens=max(0, decode_tokens - count), **others)

        return _replaced(collector, {"increment_realtime_tokens": increment_less})


@contextmanager
def _replaced(owner: Any, attributes: dict[str, Any]) -> Iterator[None]:
    before = {name: getattr(owner, name) for name in attributes}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(owner, name, value)


def _subtract(stats: Any, fields: tuple[str, ...], tokens: int) -> None:
    """Take ``tokens`` from the first of ``fields``, and what that one lacks from the next."""
    for field in fields:
        taken = min(tokens, getattr(stats, field))
        setattr(stats, field, getattr(stats, field) - taken)
        tokens -= taken


def _count_only_clients() -> None:
    """Leave probes out of the gauges of running and queued requests. A second call does nothing."""
    from sglang.srt.observability.metrics_collector import QueueCount

    count = QueueCount.from_reqs
    if count.__module__ == __name__:
        return

    def from_reqs(reqs: Any, enable_priority_scheduling: bool = False) -> Any:
        return count([req for req in reqs if not is_probe(req)], enable_priority_scheduling)

    QueueCount.from_reqs = staticmethod(from_reqs)
