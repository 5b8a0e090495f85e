"""After a crash at full load, no stream waits in the survivor's queue once the other replica is back.

The engines are paced (`sglang_cpu.pacing`), so the streams outlast a restart.
"""

from __future__ import annotations

import json
import operator
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PLACES, STREAMS = 4, 7
FLAGS = ("--max-running-requests", str(PLACES), "--max-total-tokens", "200000")
PACE = {pacing.VARIABLE: "slowdown=3,load_s=0.1"}
#: far more than a stream generates during the test, so that no place becomes free by itself
ENDLESS = 10_000


def check_all_streams_run_again(server: Server, crash_and_restart: Callable[[int], None]) -> None:
    prompts, streams = [tokens(30, seed) for seed in range(STREAMS)], [[] for _ in range(STREAMS)]
    is_done = threading.Event()

    def read(prompt: list[int], token_ids: list[int]) -> None:
        with httpx.stream(
            "POST", f"{server.url}/generate", json=request(prompt, ENDLESS).body, timeout=600
        ) as response:
            for line in filter(lambda line: line.startswith("data: "), response.iter_lines()):
                token_ids[:] = json.loads(line.removeprefix("data: "))["output_ids"]
                if is_done.is_set():
                    return

    def wait_for_tokens(count: int) -> None:
        wanted = [len(each) + count for each in streams]
        eventually(lambda: all(map(operator.ge, map(len, streams), wanted)), 90, lambda: [*map(len, streams)])

    with ThreadPoolExecutor(STREAMS) as threads:
        clients = [threads.submit(read, *pair) for pair in zip(prompts, streams, strict=True)]
        try:
            wait_for_tokens(5)
            crash_and_restart(server.serving_group())
            wait_for_tokens(10)
            status = server.status()
        finally:
            is_done.set()
        for client in clients:
            client.result()
    assert sorted(group["running"] for group in status["groups"]) == [STREAMS - PLACES, PLACES]
    assert [record["redirected"] for record in status["failovers"]] == [PLACES], "a move is no failover"
    shortest = min(streams, key=len)  # it has waited, and moved
    assert request(prompts[streams.index(shortest)], len(shortest)).run(server.url).token_ids == [shortest]


def test_queued_streams_move_to_the_restarted_replica(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, env=PACE) as server:

        def crash_and_restart(group: int) -> None:
            epoch = server.group(group)["epoch"]
            server.kill(group)
            # Not `wait_ready`, whose health check would wait for a place.
            server.wait(
                lambda s: s["groups"][group]["state"] == "ready" and s["groups"][group]["epoch"] > epoch, "restart"
            )

        check_all_streams_run_again(server, crash_and_restart)


@pytest.mark.parametrize("mode", ["relay", "token"])
def test_queued_streams_move_to_the_restarted_worker(models: Path, tmp_path: Path, mode: str) -> None:
    with (
        WorkerPool(models / "llama-f32", tmp_path, *FLAGS, usual=(), env=PACE) as pool,
        pool.router("--router-mode", mode) as router,
    ):
        pool.wait_ready()

        def crash_and_restart(worker: int) -> None:
            pool.kill(worker)
            pool.wait_ready(worker)

        check_all_streams_run_again(router, crash_and_restart)
