"""The faults of `test/unit/router/test_worker_faults.py` that unmodified SGLang servers can produce, in both modes."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import dill
import httpx
import psutil
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually
from sglang_cpu import torchvision_shim

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ADMIN = {"Authorization": "Bearer k"}
TOKENS = 600
HANG_TIMEOUT_S = 10
ERROR_BUDGET = 3
GENERATE = {"input_ids": [5, 6, 7], "sampling_params": {"max_new_tokens": TOKENS, "temperature": 0, "ignore_eos": True}}
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Sort a list."}], "temperature": 0}
#: each request, and what only a response that has reached its limit contains
TO_THE_LIMIT = {
    "/v1/chat/completions": (CHAT | {"max_tokens": TOKENS}, '"finish_reason":"length"'),
    "/v1/messages": (CHAT | {"max_tokens": TOKENS}, '"stop_reason":"max_tokens"'),
    "/v1/responses": (
        {"model": "m", "input": "Sort a list.", "temperature": 0, "max_output_tokens": TOKENS},
        "response.incomplete",
    ),
}


@pytest.fixture(scope="module")
def workers(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[SglangWorker]]:
    logs = tmp_path_factory.mktemp("faults")
    flags = ("--admin-api-key", "k", "--served-model-name", "m", "--incremental-streaming-output")
    flags += ("--max-running-requests", "1", "--max-queued-requests", "1")
    flags += ("--enable-custom-logit-processor",)
    started = [SglangWorker(models / "llama-f32", free_port(), logs / f"{i}", *flags) for i in range(2)]
    try:
        for worker in started:
            worker.wait_ready()
        yield started
    finally:
        for worker in started:
            worker.stop()


@pytest.fixture(scope="module", params=["relay", "token"])
def running_router(request, workers: list[SglangWorker], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = ("--router-mode", request.param, "--hang-timeout", str(HANG_TIMEOUT_S), "--policy", "round_robin")
    flags += ("--error-budget", str(ERROR_BUDGET))
    with Server(None, tmp_path_factory.mktemp("router") / "log", *flags, behind=[w.url for w in workers]) as router:
        yield router


@pytest.fixture
def router(running_router: Server) -> Server:
    def serve(status: dict[str, Any]) -> bool:
        return all(group["state"] == "ready" and not group["cause"] for group in status["groups"])

    running_router.wait(serve, "both workers")
    return running_router


def process_of(worker: SglangWorker, title: str) -> psutil.Process:
    return next(child for child in worker.process.children(recursive=True) if title in command_line(child.pid))


def stream_through(router: Server, path: str, body: dict[str, Any], fault: Callable[[int], None]) -> list[str]:
    """The data of a stream's events. ``fault`` gets the group of the stream after its eighth event."""
    events: list[str] = []
    with httpx.stream("POST", router.url + path, json=body | {"stream": True}, timeout=120) as response:
        for line in response.iter_lines():
            if line.startswith("data: {"):
                events.append(line[6:])
                if len(events) == 8:
                    fault(router.serving_group())
    return events


def admin(worker: SglangWorker, path: str) -> None:
    httpx.post(worker.url + path, json={}, headers=ADMIN, timeout=60).raise_for_status()


def processor(change: Callable[[Any], None]) -> str:
    """A custom logit processor, by which a request makes an unmodified scheduler fail. ``change``: a local function."""
    torchvision_shim.install()
    from sglang.srt.sampling.custom_logit_processor import CustomLogitProcessor

    class Fault(CustomLogitProcessor):
        def __call__(self, logits: Any, params: Any = None) -> Any:
            change(logits)
            return logits

    return json.dumps({"callable": dill.dumps(Fault, recurse=True).hex()})


@pytest.mark.parametrize("title", ["detokenizer", "scheduler"])
def test_stream_resumes_when_a_process_of_its_worker_is_stopped(workers, router: Server, title: str) -> None:
    expected = httpx.post(f"{workers[0].url}/generate", json=GENERATE, timeout=120).json()["output_ids"]
    stopped: list[psutil.Process] = []
    before = len(router.status()["failovers"])

    def stop(group: int) -> None:
        stopped.append(process_of(workers[group], title))
        stopped[0].send_signal(signal.SIGSTOP)

    try:
        events = stream_through(router, "/generate", GENERATE, stop)
        failovers = router.wait(lambda status: status["failovers"][before:], "the failover")["failovers"]
    finally:
        for process in stopped:
            process.send_signal(signal.SIGCONT)
    assert [token for event in events for token in json.loads(event)["output_ids"]] == expected
    (failover,) = failovers[before:]
    print(f"{title}: detected after {failover['detect_ms']:.0f} ms")
    assert failover["kind"] == "hang"
    # If the scheduler runs on, the router's probe queues behind the stream, which may then migrate as if retracted.
    assert failover["redirected"] == 1 or title == "detokenizer"


@pytest.mark.parametrize("path", TO_THE_LIMIT)
def test_stream_resumes_when_a_pause_aborts_it(workers, router: Server, path: str) -> None:
    body, ending = TO_THE_LIMIT[path]
    paused: list[SglangWorker] = []

    def pause(group: int) -> None:
        paused.append(workers[group])
        admin(workers[group], "/pause_generation")

    try:
        events = stream_through(router, path, body, pause)
    finally:
        for worker in paused:
            admin(worker, "/continue_generation")
    assert paused and ending in "".join(events[-2:]), events[-3:]


@pytest.mark.parametrize("path", TO_THE_LIMIT)
def test_stream_goes_to_the_worker_whose_queue_is_not_full(workers, router: Server, path: str) -> None:
    body, ending = TO_THE_LIMIT[path]
    short = {name: 20 if name.startswith("max_") else value for name, value in body.items()} | {"stream": True}
    endless = GENERATE | {"sampling_params": GENERATE["sampling_params"] | {"max_new_tokens": 20_000}}

    def load() -> dict[str, Any]:
        return httpx.get(f"{workers[0].url}/v1/loads?include=core").json()["loads"][0]

    with ThreadPoolExecutor() as pool:
        try:
            for field in ("num_running_reqs", "num_waiting_reqs"):
                pool.submit(httpx.post, f"{workers[0].url}/generate", json=endless, timeout=300)
                eventually(lambda field=field: load()[field], 60)
            texts = [httpx.post(router.url + path, json=short, timeout=120).text for _ in range(2)]
        finally:
            httpx.post(f"{workers[0].url}/abort_request", json={"abort_all": True}, headers=ADMIN, timeout=60)
    assert all(ending in text and "queue is full" not in text for text in texts), texts


def test_text_that_is_far_too_long_gets_400_and_causes_no_failover(router: Server) -> None:
    before = len(router.status()["failovers"])
    response = httpx.post(f"{router.url}/generate", json={"text": "some words " * 400_000}, timeout=300)
    assert response.status_code == 400 and len(router.status()["failovers"]) == before


@pytest.mark.parametrize("stream", [True, False])
def test_worker_that_answers_500_is_avoided_and_taken_out(workers, router: Server, stream: bool) -> None:
    # SGLang answers 500 when a token is outside the request's grammar, as it is after a NaN. One worker samples such a
    # token in place of the first digit, and the interval keeps that token from being streamed before the error.
    pid = process_of(workers[0], "scheduler").pid

    def break_grammar(logits: Any) -> None:
        if os.getpid() == pid and (logits > -1e9).sum() > 1:
            logits[:, 900] = 1e9

    sampling = {"regex": "![0-9]{3}", "max_new_tokens": 9, "temperature": 0, "stream_interval": 50}
    body = {"sampling_params": sampling, "custom_logit_processor": processor(break_grammar)}
    assert httpx.post(f"{workers[0].url}/generate", json=body | {"input_ids": [5]}, timeout=120).status_code == 500
    before = len(router.status()["failovers"])
    for token in range(10, 12 + 2 * ERROR_BUDGET):  # equal requests would count as one
        fields = {"input_ids": [token], "stream": stream}
        response = httpx.post(f"{router.url}/generate", json=body | fields, timeout=120)
        assert response.status_code == 200 and '"type":"stop"' in response.text, response.text
    assert [failover["group"] for failover in router.status()["failovers"][before:]] == [0]


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("mode", ["relay", "token"])
def test_poison_request_crashes_two_workers_that_linger(models: Path, tmp_path: Path, mode: str, stream: bool) -> None:
    def crash(_: Any) -> None:
        raise RuntimeError("poison")

    body = GENERATE | {"custom_logit_processor": processor(crash), "stream": stream}
    with (
        WorkerPool(models / "llama-f32", tmp_path, "--enable-custom-logit-processor", count=3) as pool,
        pool.router("--router-mode", mode) as router,
    ):
        pool.wait_ready()
        assert "one after the other" in httpx.post(f"{router.url}/generate", json=body, timeout=300).text
        assert sum("RuntimeError: poison" in worker.log.read_text() for worker in pool.workers) == 2
        assert httpx.post(f"{router.url}/generate", json=GENERATE, timeout=120).status_code == 200
