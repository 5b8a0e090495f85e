"""Of a batch with probes, SGLang's scheduler reports only the clients' part."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.scheduler_components.metrics_reporter import PrefillStats  # noqa: E402
from sglang.srt.model_executor.forward_batch_info import ForwardMode  # noqa: E402
from sglang.srt.observability.metrics_collector import QueueCount  # noqa: E402

from sglang_kevlar.worker.messages import HEALTH_PROBE_PREFIX, PROBE_SUFFIX  # noqa: E402
from sglang_kevlar.worker.probe_metrics import ProbeMetrics  # noqa: E402


class Req:
    def __init__(self, rid):
        self.rid, self.priority, self.is_finished = rid, None, False

    def finished(self):
        return self.is_finished


class Reporter:
    """Counts a decode step as `process_batch_result_decode` and `report_decode_stats` do (scheduler_components)."""

    def __init__(self):
        self.metrics_collector, self.current_scheduler_metrics_enabled = self, True
        self.num_generated_tokens = self.realtime_tokens = self.passes = 0

    def increment_realtime_tokens(self, dp_cooperation_info, decode_tokens=0):
        self.realtime_tokens += decode_tokens

    def increment_decode_cuda_graph_pass(self, value):
        self.passes += 1

    def report(self, batch):
        self.increment_decode_cuda_graph_pass(value=False)
        self.num_generated_tokens += len(batch.reqs)
        if self.current_scheduler_metrics_enabled:
            self.increment_realtime_tokens(decode_tokens=len(batch.reqs), dp_cooperation_info=None)


@pytest.fixture(autouse=True)
def restore_sglang(monkeypatch):
    monkeypatch.setattr(QueueCount, "from_reqs", vars(QueueCount)["from_reqs"])


def prefill(metrics, *rows):
    """``rows``: the request, its cached tokens and its new tokens."""
    reqs, cached, new = zip(*rows, strict=True)
    stats = PrefillStats(sum(new), sum(cached), 1.0, QueueCount(), len(reqs), log_device_hit_tokens=sum(cached))
    metrics.before_prefill(SimpleNamespace(reqs=reqs, prefix_lens=cached, extend_lens=new, prefill_stats=stats))
    return stats.log_input_tokens, stats.log_hit_tokens, stats.log_device_hit_tokens


@pytest.mark.parametrize("rid", [f"1{PROBE_SUFFIX}", f"{HEALTH_PROBE_PREFIX}1~a.0;"])
def test_only_the_tokens_and_requests_of_clients_are_counted(rid):
    reporter, client, probe = Reporter(), Req("client"), Req(rid)
    metrics = ProbeMetrics(reporter)
    assert prefill(metrics, (client, 3, 5), (probe, 1000, 32)) == (5, 3, 3)
    assert QueueCount.from_reqs([client, probe]).total == 1

    for reqs in ([client, probe], [probe], [client]):
        batch = SimpleNamespace(reqs=reqs, forward_mode=ForwardMode.DECODE)
        with metrics.around_result(batch):
            reporter.report(batch)
        probe.is_finished = reqs == [probe]
    assert (reporter.realtime_tokens, reporter.num_generated_tokens, reporter.passes) == (2, 2, 2)
    assert not metrics.running
