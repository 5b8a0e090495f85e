"""Requests of every type resume on another external worker (an unmodified SGLang server) when theirs is killed."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.e2e.cases import KILL_AT_TOKENS, Answer, Case, answered, catalogue, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.ports import free_port
from kevlar_testing.release_lines import IS_BEFORE_1_0_2
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

FLAGS = ("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen", "--enable-lora", "--max-lora-rank", "16")
ADMIN = {"Authorization": "Bearer k"}


@pytest.fixture(scope="module")
def servers(models: Path, tmp_path_factory: pytest.TempPathFactory):
    logs = tmp_path_factory.mktemp("plain")
    lora = ("--lora-paths", f"adapter={models / 'lora'}")
    key = ("--admin-api-key", "k")  # without which SGLang 1.0 changes no weights
    started = [SglangWorker(models / "llama-f32", free_port(), logs / f"{i}", *FLAGS, *lora, *key) for i in range(2)]
    try:
        for server in started:
            server.wait_ready()
        yield started
    finally:
        for server in started:
            server.stop()


@pytest.fixture(scope="module")
def router(servers: list[SglangWorker], tmp_path_factory: pytest.TempPathFactory):
    with Server(None, tmp_path_factory.mktemp("router") / "log", behind=[server.url for server in servers]) as router:
        yield router


def difference(case: Case, expected: Answer, answer: Answer) -> str | None:
    if "penalty" not in case.name:
        return expected.difference(answer)
    # SGLang's penalties depend on scheduling, so two failure-free responses may differ, too.
    lengths = [[len(ids) for ids in one.token_ids] for one in (expected, answer)]
    return None if lengths[0] == lengths[1] and not answer.error else f"{lengths}, {answer.error}"


def cases_of_1_0_2() -> list[Case]:
    """The reasoning of one has ended at the crash, and that of the other has not."""
    digits = " ".join("1234567890" * 4)
    texts = [] if IS_BEFORE_1_0_2 else [f"a END {digits} END</think>b END c", f"a END</think>{digits} END c"]
    sampling = {"logit_bias": {"4": 50}, "max_new_tokens": 120, "stop": ["END"], "ignore_stop_in_reasoning": True}
    return [
        native(f"stop in reasoning {at}", sampling=sampling | {"regex": text}, initial_reasoning_state="open")
        for at, text in enumerate(texts)
    ]


@pytest.mark.timeout(600)
def test_every_feature_survives_the_crash_of_its_worker(servers: list[SglangWorker], router: Server) -> None:
    baseline = answered(router.url, catalogue(router.url, seeded=True, lora="adapter") + cases_of_1_0_2())
    streams = Streams(router, [case for case, _ in baseline])
    streams.wait_total(max(KILL_AT_TOKENS))
    servers[router.serving_group()].kill()
    differences = [
        f"{case.name} ({answer.redirects} redirects): {differs}"
        for (case, expected), answer in zip(baseline, streams.answers(), strict=True)
        if (differs := difference(case, expected, answer)) is not None
    ]
    assert not differences, "\n".join(differences)
    assert router.migrated_since(0)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_an_unseeded_request_with_a_penalty_resumes_and_is_marked_approximate(
    servers: list[SglangWorker], router: Server
) -> None:
    """Sampled without a seed, with a penalty that model cards recommend."""
    for server in servers:
        if not server.is_alive():
            server.start()
    router.wait(lambda status: all(group["state"] == "ready" for group in status["groups"]), "both servers")
    drawn = {"temperature": 0.7, "presence_penalty": 1.5, "max_new_tokens": 200}
    streams = Streams(router, [native(f"{i}", sampling=drawn) for i in range(8)])
    streams.wait()
    servers[router.serving_group()].kill()
    answers = streams.answers()
    assert [len(answer.token_ids[0]) for answer in answers] == [200] * 8
    moved = [answer for answer in answers if answer.redirects]
    assert moved and all("presence_penalty" in answer.approximate for answer in moved)
    assert not any(answer.approximate for answer in answers if not answer.redirects)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_worker_shuts_down_gracefully_under_load(servers: list[SglangWorker], router: Server) -> None:
    """SGLang exits once it has no requests. Until then, responses report the workers' current weight version."""
    for server in servers:
        if not server.is_alive():
            server.start()
    router.wait(lambda status: all(group["state"] == "ready" for group in status["groups"]), "both servers")
    for server in servers:
        httpx.post(f"{server.url}/update_weight_version", json={"new_version": "7"}, headers=ADMIN).raise_for_status()

    def ask(number: int) -> set[str]:
        versions = set()
        while servers[0].is_alive():
            body = {"input_ids": [number, 5], "sampling_params": {"max_new_tokens": 30, "ignore_eos": True}}
            answer = httpx.post(f"{router.url}/generate", json=body, timeout=60).raise_for_status().json()
            assert answer["meta_info"]["completion_tokens"] == 30
            versions.add(answer["meta_info"]["weight_version"])
        return versions

    with ThreadPoolExecutor(4) as pool:
        answers = [pool.submit(ask, number) for number in range(1, 5)]
        servers[0].process.send_signal(signal.SIGTERM)
        psutil.wait_procs([servers[0].process], 120)
        ended = not servers[0].is_alive()
        servers[0].stop()
        assert ended, servers[0].log.read_text(errors="replace")[-5000:]
        assert {version for each in answers for version in each.result()} == {"7"}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_probe_after_a_weight_update_does_not_hold_up_a_shutdown(models: Path, tmp_path: Path) -> None:
    """The scheduler is slow, so a request for ``/server_info`` would still wait when SGLang stops reading replies."""
    key = ("--admin-api-key", "k")
    worker = SglangWorker(models / "llama-f32", free_port(), tmp_path / "worker", *key)

    def wait_for_log(line: str) -> None:
        eventually(lambda: line in worker.log.read_text(errors="replace"), 60)

    try:
        worker.wait_ready()
        with Server(None, tmp_path / "router", behind=[worker.url]) as router:
            (scheduler,) = (each for each in worker.process.children() if "scheduler" in each.name())
            frontends = [psutil.Process(pid) for pid in router.descendants()]
            for process in frontends:
                process.suspend()
            update = {"new_version": "7"}
            httpx.post(f"{worker.url}/update_weight_version", json=update, headers=ADMIN).raise_for_status()
            scheduler.suspend()
            worker.process.send_signal(signal.SIGTERM)
            wait_for_log("SIGTERM received")
            for process in frontends:
                process.resume()
            wait_for_log("Remaining number of requests 0")
            with suppress(psutil.NoSuchProcess):
                scheduler.resume()
            psutil.wait_procs([worker.process], 60)
            assert not worker.is_alive(), worker.log.read_text(errors="replace")[-5000:]
    finally:
        worker.stop()
