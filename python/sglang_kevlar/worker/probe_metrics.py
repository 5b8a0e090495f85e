"""Keeps the server's own requests out of the metrics and loads of SGLang's scheduler: probes, audits and warm-up.

SGLang's scheduler counts every request. An idle server would show traffic, and audits, which read long cached prefixes
on purpose, would raise the cache hit rate. Only what a rank measures about itself, its time and its memory,
includes probes: a forward pass that they share with clients cannot be divided.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from sglang_kevlar.worker.messages import is_probe, of_clients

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

    def around_result(self, batch: ScheduleBatch, result: Any) -> AbstractContextManager[None]:
        """The context in which SGLang processes the ``result`` of ``batch``, and reports the batch."""
        probe_rows = {row for row, req in enumerate(batch.reqs) if req in self.running}
        for req in [req for req in self.running if req.finished() and req not in batch.reqs]:
            self.running.remove(req)
        if not probe_rows:
            return nullcontext()
        return self.muted() if len(probe_rows) == len(batch.reqs) else self._without_rows(probe_rows, result)

    @contextmanager
    def muted(self) -> Iterator[None]:
        """The scheduler records no metric in this context."""
        reporter, collector = self._reporter, self._reporter.metrics_collector
        recorders = [name for name in dir(collector) if name.startswith(("increment_", "observe_"))]
        # A decode step does not count at all, so that each interval of SGLang's averages has only clients' steps.
        counts = {name: getattr(reporter, name) for name in ("num_generated_tokens", "forward_ct_decode")}
        decode_reports = dict.fromkeys(("report_decode_stats", "update_spec_metrics"), _ignore)
        # The flag covers gauges and the reporter's own statistics, but not every counter.
        with (
            _replaced(reporter, {"current_scheduler_metrics_enabled": False, **counts, **decode_reports}),
            _replaced(collector, dict.fromkeys(recorders, _ignore)),
        ):
            yield

    def _without_rows(self, rows: set[int], result: Any) -> AbstractContextManager[None]:
        """In this context SGLang reports a batch as if it lacked ``rows``. It fills in ``result`` before it reports."""
        reporter = self._reporter
        report_prefill, report_decode = reporter.report_prefill_stats, reporter.report_decode_stats
        update_spec = reporter.update_spec_metrics

        def of_rows(counts: Any) -> int:
            return 0 if counts is None else sum(int(counts[row]) for row in rows)

        def tokens() -> int:
            return of_rows(result.num_correct_drafts_per_req_cpu) + len(rows) * int(result.num_non_draft_tokens_per_req)

        def report_prefill_stats(batch: ScheduleBatch, **others: Any) -> None:
            report_prefill(batch=_BatchWithout(batch, rows), **others)

        def report_decode_stats(ran_graph: bool, running_batch: ScheduleBatch, num_generated_tokens: int) -> None:
            reporter.num_generated_tokens -= tokens()  # SGLang has just added them, for its throughput
            report_decode(ran_graph, _BatchWithout(running_batch, rows), num_generated_tokens - tokens())

        def update_spec_metrics(
            size: int, drafts: int, num_accept_tokens: int, num_block_accept_tokens: int, num_cap_tokens: int
        ) -> None:
            update_spec(
                size - len(rows),
                drafts - of_rows(result.num_correct_drafts_per_req_cpu),
                num_accept_tokens - tokens(),
                num_block_accept_tokens - of_rows(result.block_accept_lens),
                num_cap_tokens - of_rows(result.cap_lens),
            )

        reports = (report_prefill_stats, report_decode_stats, update_spec_metrics)
        return _replaced(reporter, {report.__name__: report for report in reports})


def without_probes(inquirer: Any) -> Any:
    """A copy of the scheduler's ``load_inquirer`` that counts no probe, which an autoscaler would take for demand."""
    return dataclasses.replace(
        inquirer,
        get_running_batch=lambda: SimpleNamespace(reqs=of_clients(inquirer.get_running_batch().reqs)),
        get_waiting_queue=lambda: of_clients(inquirer.get_waiting_queue()),
    )


class _BatchWithout:
    """A batch as SGLang's reporter reads it, without some of its rows."""

    def __init__(self, batch: ScheduleBatch, rows: set[int]) -> None:
        self._batch, self._kept = batch, [row for row in range(len(batch.reqs)) if row not in rows]
        self.reqs, self.prefix_lens, self.extend_lens = (
            [value for row, value in enumerate(values or ()) if row not in rows]
            for values in (batch.reqs, batch.prefix_lens, batch.extend_lens)
        )

    @property
    def seq_lens_cpu(self) -> Any:
        return None if (lengths := self._batch.seq_lens_cpu) is None else lengths[self._kept]

    def batch_size(self) -> int:
        return len(self.reqs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)


def _ignore(*_: Any, **__: Any) -> None:
    pass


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
        return count(of_clients(reqs), enable_priority_scheduling)

    QueueCount.from_reqs = staticmethod(from_reqs)
