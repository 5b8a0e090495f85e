"""Real servers of one replica with --siblings, whose restarts last until the test lets them end."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.pods import KevlarPod, running_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, flush, request, run_all, tokens
from sglang_kevlar.config import keys

pytestmark = pytest.mark.gate

CLUSTER_KEY = {keys.ENVIRONMENT: keys.generate()}


@pytest.fixture(scope="module")
def pods(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[KevlarPod]]:
    folder = tmp_path_factory.mktemp("pods")
    with running_siblings(2, models / "llama-f32", folder, "--enable-metrics", env=CLUSTER_KEY) as running:
        yield running


def wait_for_kv_holder(server: Server) -> None:
    def replicates_to_sibling(status: dict) -> bool:
        holders = [row["name"] for row in status["siblings"]["borrows_from"] if row["holds_kv"]]
        return [status["groups"][0]["shadow"]["to"]] == holders

    server.wait(replicates_to_sibling, "KV replication to a sibling", 60)


def generated_tokens(server: Server) -> int:
    series = re.findall(r"^sglang:generation_tokens_total\{.*\} (\S+)$", server.get("/metrics").text, re.MULTILINE)
    return round(sum(map(float, series)))


@pytest.mark.feature_kill("siblings")
def test_a_pod_without_a_replica_serves_through_its_sibling(pods: list[KevlarPod]) -> None:
    borrower, lender = (pod.server for pod in pods)
    cases, new = [scored(length, 150, length) for length in (700, 1037)], request(tokens(50, 1), 8)
    expected, expected_new = run_all(borrower, cases), new.run(borrower.url)
    for server in (borrower, lender):
        flush(server)
    wait_for_kv_holder(borrower)
    counted = [generated_tokens(server) for server in (borrower, lender)]

    streams = Streams(borrower, cases)
    streams.wait(20)
    with pods[0].faults.slow_restarts():
        pods[0].kill_rank()
        answers = streams.answers()
        assert new.run(borrower.url).token_ids == expected_new.token_ids
        assert (borrower.get("/ready").status_code, lender.get("/ready").status_code) == (503, 200)
        assert "this server is not lending: its replica is down" in ctl(borrower, "status").stdout

    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    assert all(0 < answer.recomputed <= RECOMPUTED for answer in answers)
    assert [generated_tokens(server) for server in (borrower, lender)] == [counted[0] + 2 * 150 + 8, counted[1]]
    (record,) = borrower.status()["failovers"]
    assert record["borrowed"] == {lender.status()["siblings"]["name"]: 2}
    assert (lender.status()["failovers"], len(lender.status()["groups"])) == ([], 1)
    assert lender.log.read_text().count("POST /sibling") == 1
