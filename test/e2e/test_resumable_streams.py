"""Resumable streams on real worker groups: the response is the same after any disconnect, also with a failover."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import FLAGS, PROMPT, Answer, Case, answered, catalogue, check
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from sglang_kevlar.client import ResumingTransport

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = (*FLAGS, "--stream-retention", "5", "--enable-metrics")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags) as server:
        yield server


class Cutting(httpx.BaseTransport):
    """A network that fails: before a request arrives, after it did, or in the middle of the response."""

    def __init__(self, seed: int) -> None:
        self._chance = random.Random(seed)
        self.cuts = 0

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        fate = self._chance.random()
        if fate < 0.15:
            self.cuts += 1
            raise httpx.ConnectError("cut")
        # A separate connection that closes with the response, so that the server sees the client disconnect.
        connection = httpx.HTTPTransport()
        response = connection.handle_request(request)
        if fate < 0.3:
            self._cut(response, connection)
        most = int(self._chance.expovariate(1 / 12_000)) if fate < 0.95 else 1 << 40
        return httpx.Response(
            response.status_code, headers=response.headers, stream=_Part(self, response, connection, most)
        )

    def _cut(self, response: httpx.Response, connection: httpx.HTTPTransport) -> None:
        self.cuts += 1
        response.close()
        connection.close()
        raise httpx.ReadError("cut")


class _Part(httpx.SyncByteStream):
    def __init__(self, network: Cutting, response: httpx.Response, connection: httpx.HTTPTransport, most: int) -> None:
        self._network, self._response, self._connection, self._most = network, response, connection, most

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self._response.iter_raw():
            yield chunk[: self._most]
            self._most -= len(chunk)
            if self._most < 0:
                self._network._cut(self._response, self._connection)

    def close(self) -> None:
        self._response.close()
        self._connection.close()


@pytest.fixture(scope="module")
def baseline(server: Server) -> list[tuple[Case, Answer]]:
    cases = [case for case in catalogue(server.url, seeded=False) if case.path != "/v1/score"]
    return answered(server.url, cases)


@pytest.mark.parametrize("kill", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.timeout(600)
def test_every_endpoint_resumes_exactly_after_a_disconnect_at_any_point(
    server: Server, baseline: Any, kill: bool
) -> None:
    networks = {case.name: Cutting(seed) for seed, (case, _) in enumerate(baseline)}

    def run(case: Case, events: list[dict[str, Any]]) -> Answer:
        transport = ResumingTransport(networks[case.name], attempts=200, backoff=0.01, backoff_max=0.05)
        with httpx.Client(transport=transport, timeout=180) as client:
            return case.run(server.url, client=client, events=events)

    server.wait_ready()
    failovers = len(server.status()["failovers"])
    streams = Streams(run, [case for case, _ in baseline])
    if kill:
        streams.wait_total(100)
        server.kill(server.serving_group())
        assert server.migrated_since(failovers)
    check(baseline, streams.answers())
    assert sum(network.cuts for network in networks.values()) > len(baseline) / 2


def streamed(server: Server, key: str, tokens: int) -> Any:
    sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True}
    body = {"text": PROMPT, "sampling_params": sampling, "stream": True}
    return httpx.stream("POST", f"{server.url}/generate", json=body, headers={"Idempotency-Key": key}, timeout=120)


def counted(server: Server, name: str) -> float:
    """One of SGLang's counters, over all its labels."""
    metrics = httpx.get(f"{server.url}/metrics", timeout=30).text
    lines = [line for line in metrics.splitlines() if line.startswith(f"sglang:{name}{{")]
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines)


@pytest.mark.timeout(300)
def test_a_stream_is_aborted_if_its_client_never_reconnects(server: Server) -> None:
    server.wait_ready()
    aborted = counted(server, "num_aborted_requests_total")
    with streamed(server, "left", 20_000) as response:
        rid = response.headers["x-kevlar-request-id"]
        next(response.iter_lines())
    deadline = time.monotonic() + 5  # until the server has noticed that its client disconnected
    while (state := httpx.get(f"{server.url}/kevlar/requests/{rid}").json())["expires_in_s"] is None:
        assert time.monotonic() < deadline, state
    assert state["state"] == "running"
    assert any(group["running"] for group in server.status()["groups"])
    server.wait(lambda s: s["kept"]["running"] == 0 and not any(g["running"] for g in s["groups"]), "abort", 60)
    assert counted(server, "num_aborted_requests_total") == aborted + 1
    gone = httpx.get(f"{server.url}/kevlar/requests/{rid}/stream")
    assert gone.status_code == 410 and "--stream-retention" in gone.json()["error"]["message"]
    with streamed(server, "left", 20_000) as again:
        assert again.status_code == 410
    log = server.log.read_text()
    assert f"/kevlar/requests/{rid[:6]}.../stream" in log
    for shown in (log, *(httpx.get(f"{server.url}{path}").text for path in ("/kevlar/status", "/metrics"))):
        assert rid not in shown


@pytest.mark.timeout(300)
def test_a_shutdown_lets_clients_finish_and_takes_no_new_requests(server: Server) -> None:
    """The shutdown does not wait for disconnected clients. Must be the last test, because it stops the server."""
    server.wait_ready()
    with streamed(server, "goes", 20_000) as response:
        assert response.status_code == 200
    with streamed(server, "stays", 200) as response, ThreadPoolExecutor() as pool:
        lines = response.iter_lines()
        first = next(lines)
        stopped = pool.submit(server.stop)
        new = {"text": PROMPT, "sampling_params": {"max_new_tokens": 1}}
        while (refused := httpx.post(f"{server.url}/generate", json=new, timeout=30)).status_code == 200:
            pass
        assert refused.status_code == 503 and "retry-after" in refused.headers and "shutting down" in refused.text
        rest = list(lines)
        assert stopped.result() == 0
    assert first.startswith("id: ") and "data: [DONE]" in rest
    last = json.loads([line for line in rest if line.startswith("data: {")][-1][6:])
    assert last["meta_info"]["completion_tokens"] == 200
