"""Clients that are already retrying when a frontend starts cannot make that start fail."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

CLIENTS, TOKENS = 12, 100
READY = "The server is fired up"
SMALL_QUEUE = "--max-queued-requests 2"


@contextlib.contextmanager
def retrying_clients(server: Server, **fields) -> Iterator[list[str]]:
    """Gives the outcome of each request that has reached the server."""
    body = {"input_ids": [5, 6, 7], "sampling_params": {"max_new_tokens": TOKENS, "ignore_eos": True}, **fields}
    outcomes, stopping = [], threading.Event()

    def retry() -> None:
        while not stopping.wait(0.3):
            try:
                response = http.post(f"{server.url}/generate", json=body)
            except httpx.ConnectError:
                continue
            except httpx.TransportError:
                outcomes.append("cut")
                continue
            if response.status_code in (429, 503):
                outcomes.append("refused")
            else:
                outcomes.append("whole" if len(response.json()["output_ids"]) == TOKENS else "cut")

    with httpx.Client(timeout=120) as http, ThreadPoolExecutor(CLIENTS) as threads:
        clients = [threads.submit(retry) for _ in range(CLIENTS)]
        try:
            yield outcomes
        finally:
            stopping.set()
        for client in clients:
            client.result()


def start(models, tmp_path, flags: str, **env: str) -> Server:
    flags = f"--max-running-requests 2 --next-epoch off {flags}"
    return Server(models / "llama-f32", tmp_path / "log", *flags.split(), groups=1, env=env)


@pytest.mark.parametrize(
    ("flags", "env"),
    [
        (SMALL_QUEUE, {}),
        pytest.param("", {"SGLANG_REQ_WAITING_TIMEOUT": "0.05"}, marks=slow),
        pytest.param("--enable-priority-scheduling", {"SGLANG_WARMUP_TIMEOUT": "2"}, marks=slow),
        pytest.param("--max-concurrent-requests 1 --queue-size 1", {}, marks=slow),
        pytest.param(f"{SMALL_QUEUE} --tokenizer-worker-num 2", {}, marks=slow),
    ],
)
def test_the_server_comes_up_and_cuts_no_request(models, tmp_path, flags, env):
    server = start(models, tmp_path, flags, **env)
    with contextlib.ExitStack() as running:
        with retrying_clients(server, **({"priority": 100} if "priority" in flags else {})) as outcomes:
            running.enter_context(server)
            eventually(lambda: READY in server.log.read_text() and "whole" in outcomes, 60)
    assert "cut" not in outcomes
    assert "Initialization failed" not in server.log.read_text()


@slow
@pytest.mark.parametrize("loses_replica", [False, True])
def test_a_frontend_restarts_under_load(models, tmp_path, loses_replica):
    with start(models, tmp_path, f"{SMALL_QUEUE} --hold-timeout 1") as server, retrying_clients(server):
        eventually(lambda: READY in server.log.read_text(), 60)
        os.kill(server.frontend_pid(), signal.SIGKILL)
        eventually(lambda: server.log.read_text().count("Uvicorn running") == 2, 60)
        if loses_replica:
            server.wait(lambda status: status["groups"][0]["state"] == "ready", "the replica")
            with server.without_restarts():
                server.kill(0)
                for _ in range(3):  # the warm-up's hold timeout passes too
                    assert httpx.post(f"{server.url}/generate", json={"text": "a"}, timeout=60).status_code == 503
        eventually(lambda: server.log.read_text().count(READY) == 2, 60)
        assert server.log.read_text().count("Uvicorn running") == 2
