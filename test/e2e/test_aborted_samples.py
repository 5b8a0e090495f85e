"""Samples that a pause or an abort ends have their tokens, and all fields of unmodified SGLang's own response."""

from __future__ import annotations

import base64
import json
import signal
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

Json = dict[str, Any]

MODEL = "qwen3-moe-f32"
FLAGS = ("--weight-version", "v1", "--enable-return-routed-experts", "--max-running-requests", "1")
PROMPT = [5, 6, 7]
#: A sample has at least this many tokens when it is ended. Token mode gets those of a whole response 50 at a time.
TOKENS = 60
LOGPROBS = {"return_logprob": True, "top_logprobs_num": 2, "logprob_start_len": 0}
KINDS = {"whole": LOGPROBS, "streamed": LOGPROBS | {"stream": True}, "experts": {"return_routed_experts": True}}


class Aborted(NamedTuple):
    """SGLang's responses to a request that is aborted while it runs, and while it is queued."""

    running: Json
    queued: Json


def post(url: str, **body: Any) -> httpx.Response:
    return httpx.post(url, json=body, headers={"Authorization": "Bearer k"}, timeout=300).raise_for_status()


def generate(url: str, kind: str, tokens: int = 1500) -> Json:
    """The response, or the last event."""
    params = {"max_new_tokens": tokens, "temperature": 0, "ignore_eos": True}
    text = post(f"{url}/generate", input_ids=PROMPT, sampling_params=params, **KINDS[kind]).text
    return json.loads(text.removesuffix("data: [DONE]\n\n").rpartition("\ndata: ")[2].removeprefix("data: "))


def load(url: str) -> Json:
    return httpx.get(f"{url}/v1/loads?include=core", timeout=60).json()["loads"][0]


def has_tokens(url: str) -> bool:
    found = load(url)
    return bool(found["num_running_reqs"]) and found["num_used_tokens"] > len(PROMPT) + TOKENS


def begin(threads: ThreadPoolExecutor, router: Server, pool: WorkerPool, kind: str, **more: int) -> tuple[Future, int]:
    """A sample that has some tokens, and the index of its worker."""
    eventually(lambda: not any(load(worker.url)["num_running_reqs"] for worker in pool.workers), 120)
    sample = threads.submit(generate, router.url, kind, **more)
    eventually(lambda: any(has_tokens(worker.url) for worker in pool.workers), 120)
    return sample, router.serving_group()


def signal_scheduler(worker: SglangWorker, number: signal.Signals) -> None:
    children = worker.process.children(recursive=True)
    next(child for child in children if "sglang::scheduler" in command_line(child.pid)).send_signal(number)


def check(found: Json, expected: Json, has_output: bool) -> None:
    meta, tokens = found["meta_info"], found["output_ids"]
    assert found.keys() >= expected.keys() and not expected["meta_info"].keys() - meta.keys()
    assert meta["finish_reason"].keys() >= expected["meta_info"]["finish_reason"].keys()
    assert meta["finish_reason"]["type"] == "abort" and not meta["finish_reason"].get("status_code")
    assert bool(tokens) == has_output and meta["completion_tokens"] == len(tokens)
    assert tokens[:TOKENS] == expected["output_ids"][:TOKENS][: len(tokens)]
    assert meta["weight_version"] == "v1"
    assert meta["weight_versions"] == [{"version": "v1", "start": 0, "end": len(tokens)}]
    if has_output:
        assert meta["prompt_tokens"] == len(PROMPT)
    if "output_token_logprobs" in meta:
        assert [token for _, token, _ in meta["output_token_logprobs"]] == tokens
        assert len(meta["output_top_logprobs"]) == len(tokens)
        assert len(meta["input_token_logprobs"]) == len(expected["meta_info"]["input_token_logprobs"])
    else:
        assert bool(meta["routed_experts"]) == has_output


@pytest.fixture(scope="module")
def pool(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerPool]:
    with WorkerPool(models / MODEL, tmp_path_factory.mktemp("logs"), *FLAGS, "--admin-api-key", "k") as workers:
        for worker in workers.workers:
            worker.wait_ready()
        yield workers


@pytest.fixture(scope="module")
def sglang(pool: WorkerPool) -> dict[str, Aborted]:
    url, found = pool.workers[0].url, {}
    with ThreadPoolExecutor() as threads:
        for kind in KINDS:
            eventually(lambda: not load(url)["num_running_reqs"], 120)
            running = threads.submit(generate, url, kind)
            eventually(lambda: has_tokens(url), 120)
            queued = threads.submit(generate, url, kind)
            eventually(lambda: load(url)["num_waiting_reqs"], 120)
            post(f"{url}/abort_request", abort_all=True)
            found[kind] = Aborted(running.result(), queued.result())
    return found


@pytest.fixture(scope="module", params=["relay", "token"])
def running_router(request: pytest.FixtureRequest, pool: WorkerPool, sglang: object) -> Iterator[Server]:
    with pool.router("--router-mode", request.param) as router:
        yield router


@pytest.fixture
def router(running_router: Server, pool: WorkerPool) -> Server:
    pool.wait_ready()
    running_router.wait(lambda status: not any(group["cause"] for group in status["groups"]), "both workers")
    return running_router


@pytest.fixture
def threads(pool: WorkerPool) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as executor:
        yield executor
        for worker in filter(SglangWorker.is_alive, pool.workers):
            signal_scheduler(worker, signal.SIGCONT)
            post(f"{worker.url}/continue_generation")
            post(f"{worker.url}/abort_request", abort_all=True)


@pytest.mark.parametrize("kind", KINDS)
def test_sample_returns_while_all_workers_are_paused(router, pool, sglang, threads, kind: str) -> None:
    sample, first = begin(threads, router, pool, kind)
    post(f"{pool.workers[1 - first].url}/pause_generation")
    router.wait(lambda status: status["groups"][1 - first]["cause"], "the pause")
    post(f"{pool.workers[first].url}/pause_generation")
    check(sample.result(60), sglang[kind].running, has_output=True)


@pytest.mark.parametrize("kind", ["whole", "streamed"])
def test_sample_returns_when_a_second_pause_catches_it(router, pool, sglang, threads, kind: str) -> None:
    sample, first = begin(threads, router, pool, kind)
    second = pool.workers[1 - first]
    signal_scheduler(second, signal.SIGSTOP)
    post(f"{pool.workers[first].url}/pause_generation")
    eventually(lambda: router.serving_group() != first, 60)
    post(f"{second.url}/pause_generation", mode="in_place")
    check(sample.result(60), sglang[kind].running, has_output=True)


def test_sample_with_routed_experts_starts_again_when_its_worker_is_killed(router, pool, threads) -> None:
    sample, first = begin(threads, router, pool, "experts", tokens=400)
    pool.kill(first)
    found, expected = sample.result(300), generate(pool.workers[1 - first].url, "experts", 400)
    assert (found["text"], found["output_ids"]) == (expected["text"], expected["output_ids"])
    experts, expected_experts = (base64.b64decode(each["meta_info"]["routed_experts"]) for each in (found, expected))
    assert experts == expected_experts and found["meta_info"]["kevlar"]["redirects"] == 1


def test_server_ends_held_samples_with_the_fields_of_a_scheduler(sglang, models: Path, tmp_path: Path) -> None:
    with ThreadPoolExecutor() as threads, Server(models / MODEL, tmp_path / "log", *FLAGS, groups=1) as server:
        for kind in KINDS:
            server.wait_ready()
            begun = threads.submit(generate, server.url, kind)
            eventually(lambda: has_tokens(server.url), 120)
            with server.without_restarts():
                server.kill(0)
                new = threads.submit(generate, server.url, kind)
                server.wait(lambda status: status["held"] == 2, "both samples to be held")
                post(f"{server.url}/pause_generation")
                # SGLang returns no token whose routed experts are gone.
                has_output = kind != "experts"
                check(begun.result(60), sglang[kind].running if has_output else sglang[kind].queued, has_output)
                check(new.result(60), sglang[kind].queued, has_output=False)
            post(f"{server.url}/continue_generation")
