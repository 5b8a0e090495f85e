"""Of a batch with probes, SGLang's scheduler reports only the clients' part."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.scheduler_components.metrics_reporter import PrefillStats  # noqa: E402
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
        self.num_generated_tokens = self.forward_ct_decode = self.passes = 0
        self.decoded, self.speculated, self.prefilled = [], [], []

    def increment_decode_cuda_graph_pass(self, value):
        self.passes += 1

    def update_spec_metrics(self, bs, num_correct_drafts, num_accept_tokens, num_block_accept_tokens, num_cap_tokens):
        self.speculated.append((bs, num_correct_drafts, num_accept_tokens, num_block_accept_tokens, num_cap_tokens))

    def report_prefill_stats(self, batch, prefill_stats):
        self.prefilled.append((batch.prefix_lens, batch.extend_lens, batch.prefill_stats is prefill_stats))

    def report_decode_stats(self, can_run_cuda_graph, running_batch, num_generated_tokens):
        self.decoded.append((running_batch.reqs, num_generated_tokens))

    def process(self, batch, result):
        """Each client has 2 drafts accepted, and each probe 5."""
        result.num_correct_drafts_per_req_cpu = [2 if req.rid == "client" else 5 for req in batch.reqs]
        drafts = sum(result.num_correct_drafts_per_req_cpu)
        tokens = drafts + len(batch.reqs)
        self.update_spec_metrics(
            len(batch.reqs), drafts, num_accept_tokens=tokens, num_block_accept_tokens=0, num_cap_tokens=0
        )
        self.increment_decode_cuda_graph_pass(value=False)
        self.num_generated_tokens += tokens
        self.forward_ct_decode += 1
        self.report_decode_stats(False, running_batch=batch, num_generated_tokens=tokens)


@pytest.fixture(autouse=True)
def restore_sglang(monkeypatch):
    monkeypatch.setattr(QueueCount, "from_reqs", vars(QueueCount)["from_reqs"])


@pytest.mark.parametrize("rid", [f"1{PROBE_SUFFIX}", f"{HEALTH_PROBE_PREFIX}1~a.0;"])
def test_only_the_tokens_and_requests_of_clients_are_counted(rid):
    reporter, client, probe = Reporter(), Req("client"), Req(rid)
    metrics = ProbeMetrics(reporter)
    stats = PrefillStats(5 + 32, 3 + 1000, 1.0, QueueCount(), 2, log_device_hit_tokens=3 + 1000)
    batch = SimpleNamespace(reqs=[client, probe], prefix_lens=[3, 1000], extend_lens=[5, 32], prefill_stats=stats)
    metrics.before_prefill(batch)
    with metrics.around_result(batch, None):
        reporter.report_prefill_stats(batch=batch, prefill_stats=stats)
    assert (stats.log_input_tokens, stats.log_hit_tokens, stats.log_device_hit_tokens) == (5, 3, 3)
    assert reporter.prefilled == [([3], [5], True)]
    assert QueueCount.from_reqs([client, probe]).total == 1

    for reqs in ([client, probe], [probe], [client]):
        batch = SimpleNamespace(reqs=reqs, prefix_lens=None, extend_lens=None)
        result = SimpleNamespace(num_non_draft_tokens_per_req=1, block_accept_lens=None, cap_lens=None)
        with metrics.around_result(batch, result):
            reporter.process(batch, result)
        probe.is_finished = reqs == [probe]
    assert reporter.decoded == 2 * [([client], 3)] and reporter.speculated == 2 * [(1, 2, 3, 0, 0)]
    assert (reporter.num_generated_tokens, reporter.forward_ct_decode, reporter.passes) == (6, 2, 2)
    assert not metrics.running
