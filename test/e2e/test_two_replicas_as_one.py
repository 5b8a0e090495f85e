"""Two real replicas behave as one SGLang server: in their queues, during a pause, and in their replies to a trainer."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

PLACES = 3
TIMEOUT_S = 180


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = ["--max-running-requests", str(PLACES), "--max-total-tokens", "200000", "--sleep-on-idle"]
    flags += ["--enable-priority-scheduling", "--default-priority-value", "0"]
    flags += ["--enable-lora", "--max-loras-per-batch", "2", "--max-lora-rank", "16", "--lora-paths"]
    flags += [f"{name}={models / 'lora'}" for name in ("a", "b", "rare")]
    log, env = tmp_path_factory.mktemp("server") / "log", {pacing.VARIABLE: "slowdown=2,load_s=0.1"}
    with Server(models / "llama-f32", log, *flags, env=env) as server:
        yield server


class Stream:
    """It is paced, and so does not end before it is closed."""

    def __init__(self) -> None:
        self.tokens, self.is_closed = 0, False

    def read(self, server: Server, fields: dict[str, Any]) -> None:
        body = request(tokens(200, 0), 10_000, **fields).body
        with httpx.stream("POST", f"{server.url}/generate", json=body, timeout=TIMEOUT_S) as response:
            for event in EventReader(response):
                self.tokens = len(event["output_ids"])
                if self.is_closed:
                    return

    def runs(self, more: int = 10) -> Stream:
        wanted = self.tokens + more
        eventually(lambda: self.tokens >= wanted, TIMEOUT_S)
        return self


@pytest.fixture
def start(server: Server) -> Iterator[Callable[..., Stream]]:
    def start(**fields: Any) -> Stream:
        streams.append(stream := Stream())
        threads.submit(stream.read, server, fields)
        return stream

    streams: list[Stream] = []
    server.wait_ready()
    server.wait_idle()
    with ThreadPoolExecutor(16) as threads:
        yield start
        for stream in streams:
            stream.is_closed = True


def post(server: Server, path: str, **body: Any) -> httpx.Response:
    return httpx.post(server.url + path, json=body, timeout=TIMEOUT_S).raise_for_status()


@contextlib.contextmanager
def drained(server: Server, group: int) -> Iterator[None]:
    post(server, f"/kevlar/groups/{group}/drain?grace=600")
    try:
        yield
    finally:
        post(server, f"/kevlar/groups/{group}/undrain")


def waiting(server: Server) -> int:
    return sum(load["num_waiting_reqs"] for load in server.get("/v1/loads").json()["loads"])


def test_a_pause_and_a_checksum_look_like_those_of_one_engine(server: Server, models: Path) -> None:
    post(server, "/pause_generation", mode="retract")
    assert [server.get(path).status_code for path in ("/ready", "/ready/frontend")] == [503, 200]
    post(server, "/continue_generation")
    assert server.get("/ready").status_code == 200
    checked = post(server, "/weights_checker", action="checksum").json()
    (rank,) = checked["ranks"]
    assert checked["per_engine_checksum"] == hashlib.sha256(rank["per_gpu_checksum"].encode()).hexdigest()
    updated = post(server, "/update_weights_from_disk", model_path=str(models / "llama-f32")).json()
    assert updated["num_paused_requests"] == 0 and " | " not in updated["message"]


@pytest.mark.slow
def test_probes_at_full_replicas_are_no_demand_and_hinder_no_preemption(server: Server, start: Any) -> None:
    for group, priority in enumerate((100, 0)):
        with drained(server, 1 - group):
            running = [start(priority=priority).runs() for _ in range(PLACES)]
    with ThreadPoolExecutor(1) as threads:
        audit = threads.submit(post, server, "/kevlar/audit")
        for _ in range(10):
            running[0].runs()
            assert waiting(server) == 0
        assert not audit.done(), "its probe waits for a place"
        start(priority=100).runs()
        post(server, "/abort_request", abort_all=True)
        audit.result()


def test_no_new_request_starts_while_a_resumed_stream_waits_for_a_lora_slot(server: Server, start: Any) -> None:
    with drained(server, 0):
        rare = start(lora_path="rare").runs()
    with drained(server, 1):
        first, second = (start(lora_path=name).runs() for name in "ab")
        server.kill(1)
        eventually(lambda: server.group(0)["queued"] == 1, TIMEOUT_S)
        new = start(lora_path="a")
        eventually(lambda: new.tokens or waiting(server) == 2, TIMEOUT_S)
        first.runs()
        assert new.tokens == 0
        second.is_closed = True
        rare.runs()
        new.runs()
