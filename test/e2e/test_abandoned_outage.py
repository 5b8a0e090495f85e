"""Clients that give up while the only replica is down."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from sglang_kevlar.ctl.tables import format_failovers

pytestmark = pytest.mark.slow


@pytest.mark.timeout(600)
def test_the_failover_record_counts_the_clients_that_gave_up(models: Path, tmp_path: Path) -> None:
    case = native("long", sampling={"max_new_tokens": 1000, "ignore_eos": True})
    with Server(models / "llama-f32", tmp_path / "log", "--next-epoch", "off", groups=1) as server:
        url, patient = f"{server.url}/generate", Streams(server, [case])
        with (
            httpx.stream("POST", url, json=case.body, timeout=60) as leaves,
            httpx.stream("POST", url, json={**case.body, "rid": "aborts"}, timeout=60) as aborts,
        ):
            lines = [leaves.iter_lines(), aborts.iter_lines()]
            assert all(map(next, lines))
            patient.wait(1)
            with server.without_restarts():
                server.kill(0)
                server.wait(lambda status: status["held"] == 3, "three held requests")
                leaves.close()
                httpx.post(f"{server.url}/abort_request", json={"rid": "aborts"}).raise_for_status()
                server.wait(lambda status: status["held"] == 1, "one held request")
        (record,) = server.wait(lambda status: not status["failovers"][0]["pending"], "the resume")["failovers"]
        assert (record["redirected"], record["aborted"], record["refused"]) == (1, 2, 0)
        head, row = format_failovers([record]).splitlines()
        assert row[head.index("ABORTED")] == "2"
        assert patient.answers()[0].redirects == 1
        assert '"aborted":2' in server.log.read_text()
