"""The metrics of a router in relay mode equal what its clients have counted. The workers are scripted."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kevlar_testing import monitoring
from kevlar_testing.fakes.relay_world import count_to, counting, worker
from kevlar_testing.fakes.router_process import client, router_process, token_ids
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.router.relay.standalone.client_metrics import ClientMetrics

ROUTER = (sys.executable, "-m", "sglang_kevlar", "router", "--router-mode=relay", "--port=0", "--enable-metrics")


def values(families: Iterable[Any], name: str, label: str = "") -> dict[str, float]:
    """The samples of ``sgl_router_NAME`` that are not 0, by one of their labels."""
    samples = (sample for family in families for sample in family.samples if sample.name == f"sgl_router_{name}")
    return {sample.labels.get(label, ""): sample.value for sample in samples if sample.value}


def test_each_token_counts_once_with_its_exact_time_however_it_was_recorded() -> None:
    latency = RollingLatency()
    metrics = ClientMetrics(latency)
    latency.tokens(10.0, 0.3, 1, first=True)
    latency.tokens(10.1, 0.01, 1, first=False)
    latency.tokens(11.1, 1.0, 2, first=False)
    latency.tokens(11.1, 9.0, 50, first=True, is_streamed=False)
    latency.tokens(11.1, 9.0, 1, first=False, is_streamed=False)
    latency.waits(11.2)[0].extend([100.0, 0.001])
    for _ in range(2):
        found = list(metrics.collect())
        buckets = values(found, "itl_seconds_bucket", "le")
        assert [buckets[bound] for bound in ("0.002", "0.01", "0.4", "0.6", "60.0", "+Inf")] == [1, 2, 2, 4, 4, 5]
        assert values(found, "itl_seconds_sum") == {"": pytest.approx(101.011)}
        assert values(found, "ttft_seconds_sum") == {"": 0.3}


@pytest.mark.gate
@pytest.mark.io
async def test_responses_and_tokens_are_counted_as_the_clients_got_them(tmp_path: Path) -> None:
    scripts = [counting(), counting(stop_after=2), counting(stop_after=2)]

    async def next_script(asked: ReceivedRequest, write: Write) -> None:
        async def paced(data: bytes) -> None:
            await asyncio.sleep(0.01)
            await write(data)

        await (counting() if asked.path == "/v1/detokenize" else scripts.pop(0))(asked, paced)

    async with worker(next_script) as one, worker(next_script) as other:
        command = [*ROUTER, "--api-key=secret", "--hold-timeout=0.2", "--worker-urls", one.url, other.url]
        async with router_process(command, tmp_path) as router, client(router.url) as http:
            refused = await http.post("/generate", json=count_to(1))
            http.headers["Authorization"] = "Bearer secret"
            whole = await http.post("/generate", json=count_to(5))
            cut = await http.post("/generate", json=count_to(9))
            text = (await http.get("/metrics")).text
    assert [each.status_code for each in (refused, whole, cut)] == [401, 200, 200]
    assert token_ids(cut.text) == [1, 2, 3, 4], "the stream has failed over once, and then had no worker"
    (error_status,) = re.findall(r'"code": ?(\d+)', cut.text)
    found = list(text_string_to_metric_families(text))
    assert values(found, "responses_total", "status_code") == {"401": 1, "200": 1, error_status: 1}
    assert values(found, "request_duration_seconds_count", "route") == {"/generate": 3}
    assert values(found, "ttft_seconds_count") == {"": 2}
    assert 0 < values(found, "itl_seconds_count")[""] <= whole.text.count("data:") + cut.text.count("data:") - 2
    in_dashboard = set(re.findall(r"sgl_router_\w+", str(monitoring.expressions())))
    assert in_dashboard and in_dashboard <= monitoring.exposed(text).keys()
