"""Real servers of one replica with --fleet on: the statuses that routers get, and what a poison request costs.

`benchmark/extra/fleet.py` compares the waits with those of SGLang's servers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS
from kevlar_testing.e2e.pods import MODEL_NAME, ROUTERS, KevlarPod, Pod, SglangPod, other_router, running_pods
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually
from sglang_kevlar.router.workers.server_info import facts_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
needs_smg = pytest.mark.skipif(not ROUTERS.exists(), reason=f"no {ROUTERS} (scripts/setup --full makes it)")

TIMEOUT_S = 300.0
#: A longer context crashes the rank, once that fault is planted.
POISON_TOKENS = 300
POISON_PROMPT = "import os\n" * POISON_TOKENS
KUBELET = {"user-agent": "kube-probe/1.34"}


def on_every_api(prompt: str) -> list[tuple[str, dict[str, Any]]]:
    chat = [{"role": "user", "content": prompt}]
    bodies = {
        "/generate": {"text": prompt, "sampling_params": {"max_new_tokens": 4}},
        "/v1/completions": {"prompt": prompt, "max_tokens": 4},
        "/v1/chat/completions": {"messages": chat, "max_tokens": 4},
        "/v1/messages": {"messages": chat, "max_tokens": 4},
        "/v1/responses": {"input": prompt, "max_output_tokens": 4},
        "/api/generate": {"prompt": prompt, "options": {"num_predict": 4}},
        "/api/chat": {"messages": chat, "options": {"num_predict": 4}},
    }
    named = {path: {"model": MODEL_NAME, **body} for path, body in bodies.items()}
    return [(path, {**body, "stream": stream}) for path, body in named.items() for stream in (True, False)]


def long_request(stream: bool) -> dict[str, Any]:
    sampling = {"max_new_tokens": 2000, "temperature": 0, "ignore_eos": True}
    return {"model": MODEL_NAME, "text": "def main(", "sampling_params": sampling, "stream": stream}


@contextlib.contextmanager
def lone_pod(models: Path, tmp_path: Path, *flags: str) -> Iterator[KevlarPod]:
    with running_pods(KevlarPod, 1, models / "llama-f32", tmp_path, *flags) as (pod,):
        yield pod


def test_a_restarting_server_gives_back_requests_on_every_api_and_keeps_its_streams(models, tmp_path) -> None:
    requests = [("/generate", long_request(True)), *on_every_api("queued")]
    with lone_pod(models, tmp_path, "--max-running-requests", "2") as pod, ThreadPoolExecutor(32) as threads:

        def probes(headers: dict[str, str]) -> list[int]:
            paths = "/health", "/health_generate", "/v1/models"
            return [httpx.get(pod.url + path, headers=headers, timeout=TIMEOUT_S).status_code for path in paths]

        assert probes(KUBELET) == [200] * 3
        assert facts_of(pod.server.get("/server_info").json(), pod.server.get("/openapi.json").json()).is_kevlar
        pod.server.wait_idle()
        whole = threads.submit(ask, pod.url, "/generate", long_request(False), TIMEOUT_S)
        pod.server.serving_group()
        stream = Answer()
        streaming = threads.submit(ask, pod.url, *requests[0], TIMEOUT_S, into=stream)
        eventually(lambda: stream.events > 20, TIMEOUT_S)
        queued = [threads.submit(ask, pod.url, *request, TIMEOUT_S) for request in requests[1:]]
        pod.server.wait(lambda status: status["groups"][0]["running"] == 2 + len(queued), "the queue")
        with pod.faults.slow_restarts():
            pod.kill_rank()
            assert {each.result().status for each in (whole, *queued)} == {503}
            assert {ask(pod.url, *request, TIMEOUT_S).status for request in on_every_api("new")} == {503}
            assert (probes(KUBELET), probes({})) == ([200, 503, 503], [503, 503, 200])
            assert not streaming.done()
        assert streaming.result().done and len(stream.choices[0].token_ids) == 2000


def test_a_poison_request_gets_400_on_every_api(models: Path, tmp_path: Path) -> None:
    with lone_pod(models, tmp_path) as pod:
        pod.faults.plant(ILLEGAL_ACCESS, context=POISON_TOKENS)
        for path, body in on_every_api(POISON_PROMPT):
            # A restart may take longer than 5 s. The retry then inherits the request's record.
            while (answer := ask(pod.url, path, body, TIMEOUT_S)).status == 503:
                pod.wait_ready()
            assert answer.status == 400 and "died one after the other" in answer.error, (path, answer)


@pytest.mark.parametrize("mode", ["relay", "token"])
def test_our_router_moves_requests_only_if_another_server_has_a_replica(models, tmp_path, mode: str) -> None:
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(running_pods(KevlarPod, 2, models / "llama-f32", tmp_path))
        urls = [pod.url for pod in pods]
        router = stack.enter_context(Server(None, tmp_path / "router", "--router-mode", mode, behind=urls))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        expected, stream = ask(router.url, "/generate", long_request(True), TIMEOUT_S), Answer()
        streaming = threads.submit(ask, router.url, "/generate", long_request(True), TIMEOUT_S, into=stream)
        eventually(lambda: stream.events > 20, TIMEOUT_S)
        first = router.serving_group()
        stack.enter_context(pods[first].faults.slow_restarts())
        pods[first].kill_rank()
        assert router.migrated_since(0) == 1 and router.group(first)["state"] == "down"
        events = stream.events
        eventually(lambda: stream.events > events + 20, TIMEOUT_S)

        last = pods[1 - first]
        with last.faults.slow_restarts():
            last.kill_rank()
            last.server.wait(lambda status: status["waiting"] == {"no_replica": 1}, "the outage")
            whole = threads.submit(ask, router.url, *on_every_api("held")[1], TIMEOUT_S)
            assert ask(last.url, *on_every_api("not from our router")[1], TIMEOUT_S).status == 503
            assert last.server.status()["waiting"] == {"no_replica": 2}
        assert whole.result().done and streaming.result().done and len(router.status()["failovers"]) == 1
        assert stream.choices[0].token_ids == expected.choices[0].token_ids


@needs_smg
def test_a_request_that_raises_costs_one_of_three_pods_two_resets(models: Path, tmp_path: Path) -> None:
    env = {"KEVLAR_TEST_BROKEN": "raises_for_token_778"}
    with (
        running_pods(KevlarPod, 3, models / "llama-f32", tmp_path, env=env) as pods,
        other_router("smg", [pod.url for pod in pods], tmp_path / "smg") as smg,
    ):
        body = {"model": MODEL_NAME, "input_ids": [778, 5, 6], "sampling_params": {"ignore_eos": True}}
        answer = ask(smg, "/generate", body, TIMEOUT_S)
        assert answer.status == 400 and "a fault that was put in on purpose" in answer.error
        for pod in pods:
            pod.wait_ready()
        assert sorted(pod.server.group(0)["epoch"] for pod in pods) == [1, 1, 3]
        failovers = [record for pod in pods for record in pod.server.status()["failovers"]]
        assert [record["recovery"]["method"] for record in failovers] == ["reset"] * 2
        assert [pod.server.log.read_text().count("Load weight begin") for pod in pods] == [1, 1, 1]


def crashes_from_poison(kind: type[Pod], models: Path, tmp_path: Path, policy: str) -> int:
    """As on GPUs, a restart outlasts smg's retries."""
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(running_pods(kind, 3, models / "llama-f32", tmp_path))
        smg = stack.enter_context(other_router("smg", [pod.url for pod in pods], tmp_path / "smg", "--policy", policy))
        for pod in pods:
            pod.faults.plant(ILLEGAL_ACCESS, context=POISON_TOKENS)
            stack.enter_context(pod.faults.slow_restarts())
        answer = ask(smg, *on_every_api(POISON_PROMPT)[1], TIMEOUT_S)
        assert answer.status >= 400
        return sum(pod.faults.crashes for pod in pods)


@needs_smg
@pytest.mark.parametrize("policy", ["cache_aware", "round_robin"])
def test_a_request_that_kills_ranks_crashes_no_more_than_with_sglang(models, tmp_path, policy: str) -> None:
    ours, sglang = (crashes_from_poison(kind, models, tmp_path, policy) for kind in (KevlarPod, SglangPod))
    print(f"crashes with {policy}: {ours}, and {sglang} with SGLang")
    assert 1 <= ours <= sglang
