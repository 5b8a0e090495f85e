"""Sibling pods behind the router end on purpose. Their streams move to their KV, and the pods exit."""

from __future__ import annotations

import signal
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import check
from kevlar_testing.e2e.pod_fleet import RELAY_MODE, running_fleet
from kevlar_testing.e2e.streams import TIMEOUT_S, start_on
from kevlar_testing.e2e.token_requests import request, run_all, tokens
from sglang_cpu import pacing

pytestmark = pytest.mark.slow

#: A step takes over 0.1 s, so the streams outlast the handover.
PACED = {pacing.VARIABLE: "overhead_s=0.1,load_s=0.1"}
OUTPUT_TOKENS = 300
MAX_RECOMPUTED = 64


@pytest.mark.parametrize("router_flags", [RELAY_MODE, ()], ids=["relay", "token"])
def test_a_pod_and_its_holder_end_together_and_nothing_is_prefilled_again(
    models: Path, tmp_path_factory: pytest.TempPathFactory, router_flags: tuple[str, ...]
) -> None:
    folder = tmp_path_factory.mktemp("fleet")
    with running_fleet(models / "llama-f32", folder, count=3, router_flags=router_flags, env=PACED) as fleet:
        cases = [request(tokens(1000 + seed, seed), OUTPUT_TOKENS) for seed in range(3)]
        streams = start_on(fleet.router, 0, cases)
        ending, before = (0, fleet.holder_of(0)), fleet.prefilled()
        for index in ending:
            fleet.signal(index, signal.SIGTERM)
        assert [fleet.pods[index].server.process.wait(TIMEOUT_S) for index in ending] == [0, 0]
        answers = streams.answers()
        recomputed = (fleet.prefilled() - before).total()
        failovers = httpx.get(f"{fleet.router.url}/kevlar/status").json()["failovers"]
        check(zip(cases, run_all(fleet.router, cases), strict=True), answers)

    assert {failover["kind"] for failover in failovers} == {"left"}
    assert [answer.redirects for answer in answers] == [1] * len(cases)
    assert recomputed <= MAX_RECOMPUTED * len(cases)
    assert "is suspect: http" not in (folder / "router.log").read_text()
