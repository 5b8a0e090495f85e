"""A failure whose cause is still there after the restart, while requests pile up and clients retry."""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.batch_faults import HANG, ILLEGAL_ACCESS, OUT_OF_MEMORY, BatchFaults
from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.waiting import eventually
from sglang_kevlar.ctl.tables import format_groups

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

FLAGS = ("--next-epoch", "off", "--chunked-prefill-size", "1024", "--sleep-on-idle", "--enable-metrics")
TIMEOUT_S = 300.0
slow = pytest.mark.slow


@pytest.fixture
def faults(tmp_path: Path) -> BatchFaults:
    return BatchFaults(tmp_path / "faults")


@pytest.fixture
def serve(models: Path, tmp_path: Path, faults: BatchFaults) -> Iterator[Callable[..., Server]]:
    with ExitStack() as stack:

        def start(groups: int, *flags: str) -> Server:
            model, log = models / "llama-f32", tmp_path / "log"
            return stack.enter_context(Server(model, log, *FLAGS, *flags, groups=groups, env=faults.environment))

        yield start


def pile_up(server: Server, faults: BatchFaults, cases: list[Case]) -> Streams:
    """Kill all ranks, and let their restarts end when all of ``cases`` wait."""
    with faults.slow_restarts():
        server.kill_all_at_once()
        server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "the outage")
        streams = Streams(server, cases, TIMEOUT_S)
        server.wait(lambda status: status["waiting"] == {"no_replica": len(cases)}, "the backlog")
    return streams


def assert_nothing_is_off(server: Server) -> None:
    assert not [row for row in server.status()["features"] if row["cause"] in ("crash", "other groups", "safe mode")]


@pytest.mark.parametrize(
    ("groups", "error", "most_crashes"),
    [
        pytest.param(1, OUT_OF_MEMORY, 1, id="one replica"),
        pytest.param(2, OUT_OF_MEMORY, 2, marks=slow, id="two replicas"),
        pytest.param(1, ILLEGAL_ACCESS, 2, marks=slow, id="without bisection"),
    ],
)
def test_a_backlog_that_is_too_large_for_one_prefill_is_served_in_smaller_ones(
    serve, faults: BatchFaults, groups: int, error: str, most_crashes: int
) -> None:
    server = serve(groups, "--max-queued-requests", "4", "--max-running-requests", "32")
    cases = [request(tokens(128, seed), 8) for seed in range(24 * groups)]
    expected = [case.run(server.url) for case in cases[:3]]
    faults.plant(error, prefill_tokens=768)
    answers = pile_up(server, faults, cases).answers()
    assert [(answer.status, answer.error, answer.done) for answer in answers] == [(200, "", True)] * len(cases)
    assert_same(expected, answers[:3])
    assert 1 <= faults.crashes <= most_crashes
    server.wait_ready()
    assert_nothing_is_off(server)

    limit = server.status()["batch_limits"][0]
    flags = f"--chunked-prefill-size {limit['prefill_tokens']}"
    assert 128 <= limit["prefill_tokens"] <= 768 and limit["flags"] == flags and not limit["permanent"]
    assert flags in server.log.read_text() and flags in format_groups(server.status())
    eventually(lambda: f'sglang_kevlar_batch_limit{{flags="{flags}"' in server.get("/metrics").text, TIMEOUT_S)
    assert request(tokens(2000, 99), 4).run(server.url).done, "a prompt that is longer than the limit is served"

    httpx.post(f"{server.url}/kevlar/features/batch-limit/disable", timeout=60).raise_for_status()
    assert server.status()["batch_limits"] == []
    faults.plant()
    logged = len(server.log.read_text())
    request(tokens(1000, 100), 1).run(server.url)
    eventually(lambda: "#new-token: 1000" in server.log.read_text()[logged:], TIMEOUT_S)


@slow
@pytest.mark.parametrize("error", [OUT_OF_MEMORY, ILLEGAL_ACCESS], ids=["out of memory", "illegal access"])
def test_one_prompt_that_is_too_large_for_a_prefill_is_no_poison_request(serve, faults: BatchFaults, error) -> None:
    server = serve(1)
    faults.plant(error, prefill_tokens=768)
    assert request(tokens(1000, 1), 8).run(server.url, TIMEOUT_S).done
    assert faults.crashes == (1 if error == OUT_OF_MEMORY else 2)


@slow
@pytest.mark.parametrize(("groups", "flags"), [(1, ()), (2, ()), (1, ("--tp-size", "2"))], ids=["one", "two", "TP 2"])
def test_a_kernel_that_fails_above_eight_requests_costs_no_stream(serve, faults: BatchFaults, groups, flags) -> None:
    server = serve(groups, *flags)
    cases = [request(tokens(20, seed), 300) for seed in range(12)]
    expected = [answer for first in (0, 4, 8) for answer in run_all(server, cases[first : first + 4])]
    faults.plant(ILLEGAL_ACCESS, requests=8)
    streams = Streams(server, cases, TIMEOUT_S)
    if groups == 2:  # the failover puts all streams on one replica
        streams.wait(1)
        server.kill(0)
    assert_same(expected, streams.answers())
    ranks = 2 if flags else 1
    assert 1 <= faults.crashes <= (2 + groups) * ranks
    server.wait_ready()
    assert_nothing_is_off(server)
    assert all(limit["requests"] <= 8 for limit in server.status()["batch_limits"])


@slow
def test_stray_exceptions_on_a_quiet_server_set_no_limit(serve, faults: BatchFaults) -> None:
    server = serve(1)
    quiet = Streams(server, [request(tokens(20, seed), 1000) for seed in range(2)], TIMEOUT_S)
    quiet.wait(2)
    faults.raise_strays(2)
    server.wait(lambda status: len(status["failovers"]) == 2, "two crashes")
    busy = Streams(server, [request(tokens(20, seed), 300) for seed in range(2, 26)], TIMEOUT_S)
    eventually(lambda: min(busy.token_counts()) > 50, TIMEOUT_S)
    assert server.status()["batch_limits"] == [] and max(busy.token_counts()) < 300, "all 24 run together"
    assert all(answer.done for answer in (*quiet.answers(), *busy.answers()))


@slow
def test_memory_that_runs_out_on_a_new_server_leaves_a_quarter_of_the_prefill(serve, faults: BatchFaults) -> None:
    server = serve(1, "--chunked-prefill-size", "8192", "--context-length", "8192")
    faults.plant(OUT_OF_MEMORY, prefill_tokens=4096)
    assert request(tokens(6000, 1), 2).run(server.url, TIMEOUT_S).done
    assert [limit["flags"] for limit in server.status()["batch_limits"]] == ["--chunked-prefill-size 1536"]
    assert faults.crashes == 1


@slow
def test_a_stream_that_hangs_each_replica_sets_no_limit(serve, faults: BatchFaults) -> None:
    server = serve(2, "--hang-timeout", "4")
    others = Streams(server, [request(tokens(20, seed), 400) for seed in range(6)], TIMEOUT_S)
    faults.plant(HANG, context=810)
    others.wait(1)
    answer = request(tokens(800, 99), 50, stream=False).run(server.url, TIMEOUT_S)
    assert answer.status == 500 and "died one after the other" in answer.error
    assert all(answer.done for answer in others.answers())
    assert "Load may have caused crashes" not in server.log.read_text()


@slow
def test_a_prompt_that_fails_only_when_whole_is_served_in_its_trial_without_a_limit(serve, faults) -> None:
    server = serve(1)
    assert request(tokens(1000, 0), 2).run(server.url, TIMEOUT_S).done
    faults.plant(ILLEGAL_ACCESS, prefill_tokens=768)
    assert request(tokens(1000, 1), 8).run(server.url, TIMEOUT_S).done
    assert faults.crashes == 2 and server.status()["batch_limits"] == []
    faults.plant()

    def prefills_whole(seed: int) -> bool:
        request(tokens(999, seed), 1).run(server.url, TIMEOUT_S)
        return "#new-token: 999" in server.log.read_text()

    seeds = itertools.count(2)
    eventually(lambda: prefills_whole(next(seeds)), TIMEOUT_S)


@slow
def test_a_trial_does_not_wait_behind_long_streams(serve, faults: BatchFaults) -> None:
    server = serve(1, "--max-running-requests", "2")
    suspects = Streams(server, [request(tokens(20, seed), 1000) for seed in range(2)], TIMEOUT_S)
    suspects.wait(2)
    with faults.slow_restarts():
        faults.raise_strays(2)
        eventually(lambda: faults.restarts_waiting, TIMEOUT_S)
        # One of these takes the second place during the first trial.
        later = Streams(server, [request(tokens(20, seed), 1000) for seed in range(2, 4)], TIMEOUT_S)
        server.wait(lambda status: status["waiting"] == {"no_replica": 4}, "the backlog")
    suspects.wait(max(suspects.token_counts()) + 40)
    assert server.log.read_text().count("is suspected of failures, and is tried") == 2
    assert max(*suspects.token_counts(), *later.token_counts()) < 1000, "a trial has waited for the end of a stream"
    assert all(answer.done for answer in (*suspects.answers(), *later.answers()))


@slow
def test_a_limit_outlasts_the_frontend_that_has_set_it(serve, faults: BatchFaults) -> None:
    server = serve(1)
    faults.plant(OUT_OF_MEMORY, prefill_tokens=768)
    assert request(tokens(1000, 1), 8).run(server.url, TIMEOUT_S).done
    before = server.status()
    os.kill(server.frontend_pid(), signal.SIGKILL)
    server.wait(lambda status: not status["failovers"] and status["batch_limits"], "the next frontend")
    server.kill(0)
    server.wait_ready()
    assert request(tokens(1000, 2), 8).run(server.url, TIMEOUT_S).done
    assert server.status()["batch_limits"] == before["batch_limits"] and faults.crashes == 1


@slow
def test_a_remote_replica_gets_a_limit_for_load_and_none_for_kills(models, tmp_path: Path, faults) -> None:
    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *FLAGS[2:], *cluster.listen, groups=0)
    remote = cluster.join("remote", env=faults.environment)
    try:
        remote.wait_ready(server)
        streams = Streams(server, [request(tokens(20, seed), 400) for seed in range(4)], TIMEOUT_S)
        for _ in range(3):
            streams.wait(max(streams.token_counts()) + 2)
            epoch = remote.group(server)["epoch"]
            os.kill(remote.pid(server, "rank"), signal.SIGKILL)
            server.wait(lambda _: remote.group(server)["epoch"] > epoch, "the restart")  # noqa: B023
            remote.wait_ready(server)
        assert all(answer.done for answer in streams.answers()) and server.status()["batch_limits"] == []
        faults.plant(OUT_OF_MEMORY, prefill_tokens=768)
        assert request(tokens(1000, 9), 8).run(server.url, TIMEOUT_S).done
        assert faults.crashes == 1 and server.status()["batch_limits"]
    finally:
        remote.stop()
        server.stop()


@slow
def test_kills_from_outside_refuse_no_request_and_set_no_limit(serve, faults: BatchFaults) -> None:
    server = serve(1)
    cases = [request(tokens(20, seed), 600) for seed in range(4)]
    expected, streams = run_all(server, cases), Streams(server, cases, TIMEOUT_S)
    for kind in ("rank", "rank", "detokenizer", "rank", "supervisor", "rank"):
        streams.wait(max(streams.token_counts()) + 1)
        epoch = server.group(0)["epoch"]
        server.kill(0, kind)
        server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the restart")  # noqa: B023
    assert_same(expected, streams.answers())
    verdicts = [line for line in server.log.read_text().splitlines() if "Verdict on" in line]
    assert len(verdicts) == 6 and all(": nobody. " in line for line in verdicts), verdicts
    assert server.status()["batch_limits"] == []


class ImpatientClient:
    """Sends one request, and sends it again on a new connection whenever it is told to give up."""

    def __init__(self, server: Server, body: dict[str, Any]) -> None:
        content = json.dumps(body).encode()
        head = "POST /generate HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nConnection: close\r\n"
        self._request = f"{head}Content-Length: {len(content)}\r\n\r\n".encode() + content
        self._port = server.port
        self.tries = 0
        self.send()

    def send(self) -> None:
        self.tries += 1
        self._socket = socket.create_connection(("127.0.0.1", self._port))
        self._socket.sendall(self._request)

    def give_up(self) -> None:
        self._socket.close()

    def response(self) -> str:
        """Empty while there is none."""
        with suppress(BlockingIOError):
            if self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                with self._socket, self._socket.makefile() as reader:
                    return reader.read()
        return ""


def retry_during_each_restart(server: Server, faults: BatchFaults, restart: Callable[[], None]) -> tuple[str, int]:
    """Send a poison request until it has a response. Returns that, and how often the request was sent."""
    client = ImpatientClient(server, request(tokens(900, 99), 8, stream=False).body)
    response, seen = "", 0

    def has_news() -> bool:
        nonlocal response
        response = response or client.response()
        if faults.crashes == seen and "last_replica" in server.status()["waiting"]:
            faults.finish_restarts()
        return bool(response) or faults.crashes > seen

    while eventually(has_news, TIMEOUT_S) and not response:
        seen = faults.crashes
        assert seen <= 6, "the crashes do not end"
        restart()
        server.wait(lambda status: len(status["failovers"]) >= seen, "the failover")  # noqa: B023
        if not (response := client.response()):
            client.give_up()
            client.send()
        eventually(lambda: faults.restarts_waiting, TIMEOUT_S)
        faults.finish_restarts()
    return response, client.tries


@slow
@pytest.mark.parametrize("groups", [1, 2])
def test_a_poison_request_whose_client_retries_is_the_only_one_refused(serve, faults: BatchFaults, groups) -> None:
    server = serve(groups)
    cases = [request(tokens(20, seed), 700) for seed in range(4)]
    expected, streams = run_all(server, cases), Streams(server, cases, TIMEOUT_S)
    streams.wait(1)
    faults.plant(ILLEGAL_ACCESS, context=800)
    with faults.slow_restarts():
        response, tries = retry_during_each_restart(server, faults, restart=lambda: None)
    assert response.startswith("HTTP/1.1 500") and "died one after the other" in response and tries > 1
    assert_same(expected, streams.answers())
    assert faults.crashes <= 2 + groups
    server.wait_ready()
    server.wait(lambda status: not status["batch_limits"], "the end of the limit")
    assert_nothing_is_off(server)


@slow
def test_a_poison_request_whose_client_retries_is_refused_in_relay_mode(models, tmp_path: Path, faults) -> None:
    with (
        WorkerPool(models / "llama-f32", tmp_path, count=1, env=faults.environment) as pool,
        pool.router("--router-mode", "relay") as router,
    ):
        pool.wait_ready()
        cases = [request(tokens(20, seed), 700) for seed in range(4)]
        expected, streams = run_all(router, cases), Streams(router, cases, TIMEOUT_S)
        streams.wait(1)
        faults.plant(ILLEGAL_ACCESS, context=800)

        def restart() -> None:
            eventually(lambda: not pool.workers[0].is_alive(), TIMEOUT_S)
            pool.restart()

        with faults.slow_restarts():
            response, tries = retry_during_each_restart(router, faults, restart)
        assert response.startswith("HTTP/1.1 500") and "died one after the other" in response and tries > 1
        assert_same(expected, streams.answers())
        assert faults.crashes <= 3 and router.status()["batch_limits"] == []


@slow
def test_one_poison_request_after_another_leaves_no_limit(serve, faults: BatchFaults) -> None:
    server = serve(1)
    faults.plant(ILLEGAL_ACCESS, context=800)
    for seed in range(3):
        answer = request(tokens(900, seed), 8, stream=False).run(server.url, TIMEOUT_S)
        assert answer.status == 500 and "died one after the other" in answer.error
    assert faults.crashes <= 9
    server.wait_ready()
    server.wait(lambda status: not status["batch_limits"], "the end of the limit")
    assert_nothing_is_off(server)


@slow
@pytest.mark.parametrize("mode", ["relay", "token"])
def test_a_workers_queue_limit_refuses_no_request_that_the_router_has_held(models, tmp_path: Path, mode) -> None:
    flags = ("--max-queued-requests", "4", "--max-running-requests", "32")
    with (
        WorkerPool(models / "llama-f32", tmp_path, *flags, count=1) as pool,
        pool.router("--router-mode", mode) as router,
    ):
        pool.wait_ready()
        pool.kill(0)
        router.wait(lambda status: status["groups"][0]["state"] != "ready", "the outage")
        streams = Streams(router, [request(tokens(128, seed), 8) for seed in range(24)], TIMEOUT_S)
        router.wait(lambda status: status["waiting"] == {"no_replica": 24}, "the backlog")
        pool.restart()
        assert [(answer.error, answer.done) for answer in streams.answers()] == [("", True)] * 24
