"""The hang report of real SGLang: one of four ranks hangs in native code. `-s` prints the reports."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from kevlar_testing.native_hangs import hung, place_of_hang
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CASES = [request(tokens(length, length), 120) for length in (40, 60)]


def environment(directory: Path) -> dict[str, str]:
    return {
        warm.BROKEN: "with_native_hangs",
        "KEVLAR_TEST_PLANTED": str(directory),
        NO_SLOW_DETECTION_ENVIRONMENT: "0",
    }


def started(server: Server) -> Streams:
    streams = Streams(server, CASES)
    streams.wait()
    return streams


def wait_for_report(server: Server, failover: int) -> dict[str, Any]:
    def report(status: dict[str, Any]) -> dict[str, Any] | None:
        return next((each["hang_report"] for each in status["failovers"][failover:]), None)

    found = report(server.wait(report, "a hang report", 300))
    print(found["text"])
    return found


def test_with_one_of_four_ranks_hung_the_report_names_that_rank_and_the_line(models: Path, tmp_path: Path) -> None:
    flags = ("--tp-size", "4", "--sleep-on-idle", "--next-epoch", "off", "--hang-timeout", "15")
    flags += ("--crash-dump-folder", str(tmp_path / "dumps"))
    with Server(models / "mla-f32", tmp_path / "log", *flags, groups=1, env=environment(tmp_path)) as server:
        expected = run_all(server, CASES)

        # A stall that ends: the report leaves the epoch, the system call and the responses as they were.
        streams = started(server)
        with hung(tmp_path, server.group(0)["pids"]["ranks"][2]):
            eventually(lambda: "hang report: epoch 1 has stalled" in server.log.read_text(), 100)
        assert_same(expected, streams.answers())
        assert f"epoch 1 has stalled: rank2 is at {place_of_hang()}\n" in server.log.read_text()
        assert server.group(0)["epoch"] == 1 and not server.status()["failovers"]

        streams = started(server)
        with hung(tmp_path, server.group(0)["pids"]["ranks"][1], holds_gil=True):
            report = wait_for_report(server, 0)
        assert report["summary"] == f"rank1 is at {place_of_hang()}"
        assert "Last collective in process group" in report["text"]
        assert_same(expected, streams.answers())
        (dump,) = eventually(lambda: list(tmp_path.glob("dumps/*/crash_dump_*.pkl")), 60)
        assert pickle.loads(dump.read_bytes())["hang_report"] == report["text"]

        streams = started(server)
        with hung(tmp_path, server.pid(0, "detokenizer")):
            assert wait_for_report(server, 1)["summary"] == f"detokenizer is at {place_of_hang()}"
        assert_same(expected, streams.answers())


def test_the_frontend_gets_the_report_of_a_rank_on_the_second_node_of_a_remote_replica(
    models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(NO_SLOW_DETECTION_ENVIRONMENT, "0")
    cluster, env = Cluster(tmp_path), {warm.BROKEN: "with_native_hangs", "KEVLAR_TEST_PLANTED": str(tmp_path)}
    flags = (*cluster.listen, "--tp-size", "2", "--sleep-on-idle", "--hang-timeout", "10")
    server = Server(models / "llama-f32", tmp_path / "log", *flags, groups=0)
    both = ("--nnodes", "2", "--dist-init-addr", f"127.0.0.1:{free_port()}")
    nodes = []
    try:
        for rank, name in enumerate(("first", "second")):
            own = ("--node-rank", str(rank), "--host-label", name, "--run-dir", str(tmp_path / name))
            nodes.append(cluster.join("two", *both, *own, log=name, env=env))
        nodes[0].wait_ready(server)
        server.wait_ready(1)
        expected = run_all(server, CASES)
        (record,) = (tmp_path / "second" / "processes").glob("g0.rank1.*")
        summary = f"rank1 on second is at {place_of_hang()}"
        streams = started(server)
        with hung(tmp_path, int(record.read_text().split()[0])):
            report = wait_for_report(server, 0)
        assert report["summary"] == summary and "rank1 on second: #" in report["text"]
        assert f"epoch 1 has stalled: {summary}" in nodes[0].log.read_text()
        assert_same(expected, streams.answers())
    finally:
        for process in (*reversed(nodes), server):
            process.stop()
