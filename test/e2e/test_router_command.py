"""sglang-router's flags on `launch_router`, in front of an unmodified SGLang server."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import PROMPT
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from sglang_kevlar.router import RouterArgs, launch_router

pytestmark = pytest.mark.slow

#: seconds that a request may take, and may wait in the queue
TIME, QUEUE = 20, 5


@pytest.fixture(scope="module")
def plain(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SglangWorker]:
    server = SglangWorker(models / "llama-f32", free_port(), tmp_path_factory.mktemp("plain") / "log")
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def metrics_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("router")


@pytest.fixture(scope="module")
def client(plain: SglangWorker, metrics_port: int, logs: Path) -> Iterator[httpx.Client]:
    """A client of a router that was started with sglang-router's flags."""
    limits = f"--max-conc 1 --queue-size 1 --queue-timeout-secs {QUEUE} --request-timeout-secs {TIME}"
    sizes = "--max-payload-size 10000 --cors-allowed-origins https://example.com --request-id-headers x-trace-id"
    watching = f"--prometheus-port {metrics_port} --prometheus-host 127.0.0.1 --log-dir {logs / 'copies'}"
    others = "--history-backend none --log-level warn --api-key a-key --control-plane-api-keys 1:ops:admin:other"
    flags = f"{limits} {sizes} {watching} {others}".split()
    router = Server(None, logs / "log", *flags, behind=[plain.url])
    try:
        with httpx.Client(base_url=router.url, headers={"Authorization": "Bearer a-key"}, timeout=60) as client:
            until = time.monotonic() + START_TIMEOUT
            while not _is_ready(client):
                assert router.process.poll() is None and time.monotonic() < until, router.log_end()
                time.sleep(0.1)
            yield client
    finally:
        plain.kill(signal.SIGCONT)
        router.stop()


def _is_ready(client: httpx.Client) -> bool:
    try:
        return client.get("/readiness", headers={"Authorization": ""}).status_code == 200
    except httpx.TransportError:
        return False


def generate(client: httpx.Client, text: str = PROMPT, **headers: str) -> httpx.Response:
    body = {"text": text, "sampling_params": {"temperature": 0, "max_new_tokens": 8}}
    return client.post("/generate", json=body, headers=headers)


def test_probes_need_no_key(client: httpx.Client) -> None:
    for path, status in {"/liveness": 200, "/readiness": 200, "/health": 200, "/v1/models": 401}.items():
        assert client.get(path, headers={"Authorization": ""}).status_code == status, path


def test_sglangs_own_server_reads_the_body_of_a_request_that_offers_http2(plain: SglangWorker) -> None:
    """Our dependency httptools is installed in the same environment."""
    headers = {"Connection": "Upgrade", "Upgrade": "h2c"}
    body = {"text": PROMPT, "sampling_params": {"max_new_tokens": 1}}
    assert httpx.post(plain.url + "/generate", json=body, headers=headers, timeout=60).status_code == 200


def test_admin_routes_have_their_own_key(client: httpx.Client) -> None:
    assert client.post("/flush_cache").status_code == 401
    assert client.post("/flush_cache", headers={"Authorization": "Bearer other"}).status_code == 200


def test_a_response_carries_its_request_id(client: httpx.Client) -> None:
    assert generate(client, **{"x-trace-id": "mine"}).headers["x-request-id"] == "mine"
    assert len(generate(client).headers["x-request-id"]) == 32


def test_a_large_request_is_refused(client: httpx.Client) -> None:
    answer = generate(client, "a" * 10_000)
    assert answer.status_code == 413 and "10000 bytes" in answer.text


def test_cors_allows_only_the_listed_origins(client: httpx.Client) -> None:
    allowed = {
        origin: generate(client, origin=origin).headers.get("access-control-allow-origin")
        for origin in ("https://example.com", "https://example.org")
    }
    assert allowed == {"https://example.com": "https://example.com", "https://example.org": None}


def test_metrics_have_their_own_port(client: httpx.Client, metrics_port: int) -> None:
    assert generate(client).status_code == 200
    url = f"http://127.0.0.1:{metrics_port}"
    metrics = httpx.get(f"{url}/metrics", timeout=60).text
    assert 'sglang_kevlar_group_ready{group="0"} 1.0' in metrics
    assert 'sglang_kevlar_group_requests{group="0"}' in metrics
    assert "sglang:time_to_first_token_seconds_count" in metrics
    assert 'sgl_router_request_duration_seconds_count{route="/generate"}' in metrics
    assert httpx.get(f"{url}/kevlar/status", timeout=60).status_code == 404


def test_limits_hold_while_a_worker_stalls(client: httpx.Client, plain: SglangWorker) -> None:
    plain.kill(signal.SIGSTOP)
    with ThreadPoolExecutor(3) as pool:
        answers = list(pool.map(lambda _: generate(client), range(3)))
        assert sorted(answer.status_code for answer in answers) == [408, 429, 504]
        assert client.get("/health").status_code == 200, "the router lives"
    plain.kill(signal.SIGCONT)
    until = time.monotonic() + 60
    while generate(client).status_code != 200:
        assert time.monotonic() < until


def test_a_training_framework_starts_a_router(plain: SglangWorker) -> None:
    """The framework spawns the router's process and later terminates it, as slime and miles do."""
    args = RouterArgs(host="127.0.0.1", port=free_port(), worker_urls=[plain.url])
    args.log_level, args.prometheus_port, args.disable_health_check = "warn", free_port(), True
    process = multiprocessing.get_context("spawn").Process(target=launch_router, args=(args,), daemon=True)
    process.start()
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{args.port}", timeout=60) as client:
            until = time.monotonic() + START_TIMEOUT
            while not _is_ready(client):
                assert process.is_alive() and time.monotonic() < until
                time.sleep(0.1)
            assert generate(client).status_code == 200
    finally:
        process.terminate()
        process.join(60)
    assert process.exitcode == 0


def test_the_log_reports_how_the_flags_were_handled(client: httpx.Client, logs: Path) -> None:
    (copy,) = (logs / "copies").iterdir()
    log = (logs / "log").read_text()
    assert "--history-backend: conversations are not stored (without effect)" in log
    assert "importing SGLang" in log and "importing SGLang" in copy.read_text()
