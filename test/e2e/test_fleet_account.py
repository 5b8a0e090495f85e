"""After faults of real pods, our router's failovers and the fleet's summed metrics equal what the clients saw."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kevlar_testing.e2e.pod_fleet import RELAY_MODE, running_fleet
from kevlar_testing.e2e.streams import TIMEOUT_S, start_on
from kevlar_testing.e2e.token_requests import request, tokens
from sglang_cpu import pacing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PACED = {pacing.VARIABLE: "overhead_s=0.1,load_s=0.1"}
STREAMS, OUTPUT_TOKENS = 3, 100


def summed(urls: Iterable[str], name: str, *labels: str) -> Counter[tuple[str, ...]]:
    """The samples of a metric that are not 0, summed over these servers by ``labels``."""
    sums: Counter[tuple[str, ...]] = Counter()
    for url in urls:
        text = httpx.get(f"{url}/metrics", follow_redirects=True, timeout=TIMEOUT_S).text
        for family in text_string_to_metric_families(text):
            for sample in (each for each in family.samples if each.name == name):
                sums[tuple(sample.labels[label] for label in labels)] += sample.value
    return +sums


@pytest.mark.parametrize("mode", [RELAY_MODE, ("--router-mode", "token")], ids=["relay", "token"])
def test_a_dead_rank_and_a_dead_pod_have_one_row_each(models: Path, tmp_path: Path, mode: tuple[str, ...]) -> None:
    cases = [request(tokens(50, seed), OUTPUT_TOKENS) for seed in range(STREAMS)]
    saved = "sglang_kevlar_interrupted_responses_total", "cause", "outcome"
    flags = (*mode, "--enable-metrics")
    with running_fleet(
        models / "llama-f32", tmp_path, "--enable-metrics", count=2, router_flags=flags, env=PACED
    ) as fleet:
        router, (first, second) = fleet.router, fleet.pods
        streams = start_on(router, 0, cases)
        first.kill_rank()
        answers = streams.answers()
        router.wait(lambda status: [row["saved"] for row in status["failovers"]] == [STREAMS], "the pod's report", 30)
        assert summed([router.url, first.url, second.url], *saved) == {("failure", "saved"): STREAMS}
        (of_pod,) = first.server.status()["failovers"]

        router.wait_ready()
        streams = start_on(router, 1, cases)
        fleet.signal(1, signal.SIGKILL)
        answers += streams.answers()
        rows = router.status()["failovers"]
        assert summed([router.url, first.url], *saved) == {("failure", "saved"): len(answers)}
        assert summed([router.url], "sgl_router_responses_total", "status_code") == {("200",): len(answers)}
        assert summed([router.url], "sgl_router_ttft_seconds_count") == {(): len(answers)}

    assert [(row["group"], row["saved"], row["lost"]) for row in rows] == [(0, STREAMS, 0), (1, STREAMS, 0)]
    assert rows[0]["cause"] == of_pod["cause"]
    assert rows[0]["stall_ms"]["max"] == pytest.approx(of_pod["stall_ms"]["max"], abs=1)
    assert "a rank failed" not in router.log.read_text()
