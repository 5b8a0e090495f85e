"""A response comes from one model, in the server, and behind a router in either mode with real workers."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.model_edits import fine_tune
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]
slow = pytest.mark.slow

TOKENS = 150
MODES = ("relay", "token")


@pytest.fixture(scope="module")
def folders(models: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The first worker's weights, a copy, a slight change, and another model of the same shape."""
    root = tmp_path_factory.mktemp("weights")
    found = {name: shutil.copytree(models / "llama-f32", root / name) for name in ("first", "copy", "tuned", "other")}
    fine_tune(found["tuned"])
    tensors = {name: tensor.clone() for name, tensor in load_file(found["other"] / "model.safetensors").items()}
    tensors["model.norm.weight"] *= -20
    save_file(tensors, found["other"] / "model.safetensors", {"format": "pt"})
    return found


@pytest.fixture(scope="module")
def pool(folders: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerPool]:
    flags = "--weight-version", "v1", "--admin-api-key", "k"
    with WorkerPool(folders["first"], tmp_path_factory.mktemp("logs"), *flags) as workers:
        yield workers


def post(url: str, **body: Any) -> Any:
    return httpx.post(url, json=body, headers={"Authorization": "Bearer k"}, timeout=300).raise_for_status()


@contextmanager
def router_after_update(pool: WorkerPool, mode: str, folder: Path, version: str) -> Iterator[Server]:
    """The second worker gets these weights. The first one is slow, so that its responses outlast what a test does."""
    pool.restart()
    for worker in pool.workers:
        worker.wait_ready()
    post(f"{pool.workers[1].url}/update_weights_from_disk", model_path=str(folder), weight_version=version)
    with pool.router("--router-mode", mode) as router:
        pool.wait_ready()
        post(
            f"{router.url}/kevlar/groups/0/undrain"
        )  # it may count as outdated, because the other has left its weights
        post(f"{pool.workers[0].url}/slow_down", forward_sleep_time=0.1)
        yield router


def generate(url: str, prompt: int, stream: bool, events: list[Any]) -> Any:
    """Returns the last event, or the whole response."""
    sampling = {"max_new_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
    body = {"input_ids": [5, 6, prompt], "sampling_params": sampling, "stream": stream, "return_logprob": True}
    with httpx.stream("POST", f"{url}/generate", json=body, timeout=300) as response:
        events.extend(json.loads(line.removeprefix("data: ")) for line in response.iter_lines() if line.endswith("}"))
    return events[-1]


def begin(server: Server, streams: list[bool], tokens: int) -> list[Future[Any]]:
    """Request number n has the prompt n. Returns when the streams have so many tokens."""
    threads = ThreadPoolExecutor(len(streams))
    events: list[list[Any]] = [[] for _ in streams]
    results = [threads.submit(generate, server.url, n, stream, events[n]) for n, stream in enumerate(streams)]
    threads.shutdown(wait=False)
    eventually(lambda: all(len(events[n]) > tokens for n, stream in enumerate(streams) if stream), 120)
    return results


def begin_on_first(router: Server, streams: list[bool], tokens: int = 5) -> list[Future[Any]]:
    post(f"{router.url}/kevlar/groups/1/drain")
    results = begin(router, streams, tokens)
    post(f"{router.url}/kevlar/groups/1/undrain")
    return results


def output_of(response: Any) -> tuple[str, list[int], list[int], str]:
    meta_info = response["meta_info"]
    scored = [token for _, token, _ in meta_info["output_token_logprobs"]]
    return response["text"], response["output_ids"], scored, meta_info["weight_version"]


@pytest.mark.parametrize("mode", [pytest.param("relay", marks=slow), "token"])
def test_streams_of_a_removed_worker_finish_there_if_the_other_has_another_version(pool, folders, mode: str) -> None:
    with router_after_update(pool, mode, folders["tuned"], "v2") as router:
        results = begin_on_first(router, [True] * 4)
        first, _ = router.get("/workers").json()["workers"]
        httpx.delete(f"{router.url}/workers/{first['id']}", timeout=120).raise_for_status()
        assert generate(router.url, 9, False, [])["meta_info"]["weight_version"] == "v2"
        assert not any(result.done() for result in results), "the removal has met no stream"
        post(f"{pool.workers[0].url}/slow_down", forward_sleep_time=None)
        for prompt, result in enumerate(results):
            assert output_of(result.result()) == output_of(generate(pool.workers[0].url, prompt, True, []))
            assert "kevlar" not in result.result()["meta_info"]
        router.wait(lambda status: len(status["groups"]) == 1, "the worker has left")


@slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("folder", "version"), [("tuned", "v2"), ("other", "v1")], ids=["label", "probe"])
def test_crash_ends_a_stream_and_starts_a_whole_response_again(pool, folders, mode, folder, version) -> None:
    with router_after_update(pool, mode, folders[folder], version) as router:
        whole, stream = begin_on_first(router, [False, True], tokens=60)  # the other reports every 50 tokens
        pool.kill(0)
        assert "no worker group serves the weights on which it began" in stream.result()["error"]["message"]
        assert output_of(whole.result()) == output_of(generate(pool.workers[1].url, 0, False, []))
        assert "unknown_weights" not in whole.result()["meta_info"]["kevlar"]
        assert ("starts again" in router.log.read_text()) == (mode == "token")


@slow
def test_server_starts_a_whole_response_again_if_its_replica_returns_with_other_weights(models, tmp_path) -> None:
    model = shutil.copytree(models / "llama-f32", tmp_path / "model")
    with Server(model, tmp_path / "log", "--next-epoch", "off", "--journal-interval", "1", groups=1) as server:
        shutil.copy(model / "model.safetensors", replacement := tmp_path / "model.safetensors")
        fine_tune(tmp_path)
        replacement.replace(model / "model.safetensors")
        post(f"{server.url}/slow_down", forward_sleep_time=0.1)
        whole, stream = begin(server, [False, True], tokens=20)
        server.kill(0)
        assert "no worker group serves the weights on which it began" in stream.result()["error"]["message"]
        assert output_of(whole.result()) == output_of(generate(server.url, 0, False, []))
        assert "starts again" in server.log.read_text()


@slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("folder", "is_marked"), [("copy", False), ("tuned", True)])
def test_failover_under_one_label_is_marked_unless_the_weights_are_equal(pool, folders, mode, folder, is_marked):
    with router_after_update(pool, mode, folders[folder], "v1") as router:
        (stream,) = begin_on_first(router, [True])
        pool.kill(0)
        meta_info = stream.result()["meta_info"]
        assert (meta_info["completion_tokens"], meta_info["kevlar"]["redirects"]) == (TOKENS, 1)
        assert ("unknown_weights" in meta_info["kevlar"]) == is_marked
