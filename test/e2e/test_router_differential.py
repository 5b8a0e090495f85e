"""While nothing fails, a client of the router gets what the worker itself would have sent."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

import differential
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

ADMIN = {"Authorization": "Bearer k"}
MODE = "x-kevlar-mode"
CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 8, "temperature": 0}
#: flags with which the router once changed responses
TRICKY = (
    *("--preferred-sampling-params", '{"temperature": 0, "frequency_penalty": 1.5, "stop": ["e"]}'),
    *("--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all"),
    *("--enable-metrics", "--tokenizer-metrics-allowed-custom-labels", "team"),
    *("--enable-response-store", "--enable-cache-report", "--admin-api-key", "k"),
)
PARSERS = ("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen")


@contextlib.contextmanager
def routed(
    models: Path, logs: Path, *flags: str, env: Mapping[str, str] = {}, mode: str = "auto"
) -> Iterator[tuple[SglangWorker, Server]]:
    worker = SglangWorker(models / "llama-f32", free_port(), logs / "worker", *flags, env=env)
    try:
        worker.wait_ready()
        with Server(None, logs / "router", "--router-mode", mode, "--hang-timeout", "8", behind=[worker.url]) as router:
            yield worker, router
    finally:
        worker.stop()


@pytest.fixture(scope="module")
def tricky(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SglangWorker, Server]]:
    with routed(models, tmp_path_factory.mktemp("tricky"), *TRICKY) as both:
        yield both


def assert_same(worker: SglangWorker, router: Server, every: int = 1, mode: str = "token") -> None:
    requests = list(differential.catalogue(worker.url))
    for path in ("/generate", "/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages"):
        whole = (each for each in requests if each.path == path and not each.body["stream"])
        assert any(differential.ask(worker.url, each)["status"] == 200 for each in whole), f"{path} only refuses"
    found = differential.compare(worker.url, router.url, requests[::every])
    assert not found, "\n".join(found)
    status = router.status()["mode"]
    assert status["default"] == mode and (status["because"] == {} or status["requests"]["token"] == 0)


def test_the_comparison_finds_differences() -> None:
    worker = {"id": "a", "text": "x", "meta_info": {"e2e_latency": 1.0, "new": 1}, "logprob": -0.5}
    router = {"id": "b", "text": "y", "meta_info": {"e2e_latency": 2.0}, "logprob": -0.5001}
    assert [line.partition(":")[0] for line in differential.differences(worker, router)] == [".text", ".meta_info.new"]


@pytest.mark.parametrize("every", [pytest.param(5, id="part"), pytest.param(1, id="all", marks=pytest.mark.slow)])
@pytest.mark.timeout(900)
def test_responses_equal_those_of_the_worker(tricky, every: int) -> None:
    assert_same(*tricky, every)


@pytest.mark.parametrize("every", [pytest.param(5, id="part"), pytest.param(1, id="all", marks=pytest.mark.slow)])
@pytest.mark.timeout(900)
def test_relayed_responses_equal_those_of_the_worker(tricky, tmp_path: Path, every: int) -> None:
    worker, _ = tricky
    with Server(None, tmp_path / "router", "--router-mode", "relay", behind=[worker.url]) as router:
        assert_same(worker, router, every, "relay")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_relayed_responses_equal_those_of_the_rust_server(models: Path, tmp_path: Path) -> None:
    with routed(models, tmp_path, *PARSERS, env={"SGLANG_RUST_SERVER": "1"}, mode="relay") as (worker, router):
        assert httpx.get(f"{worker.url}/openapi.json").status_code == 404, "the Python server has started"
        found = differential.compare(worker.url, router.url, differential.catalogue(worker.url))
    assert not found, "\n".join(found)


def test_an_error_of_the_scheduler_is_streamed_as_the_worker_streams_it(tricky) -> None:
    worker, router = tricky
    requests = [each for each in differential.catalogue(worker.url) if each.body.get("regex") == "("]
    assert len(requests) == 4 and not (found := differential.compare(worker.url, router.url, requests)), found
    for request in (each for each in requests if each.body["stream"]):
        assert differential.ask(router.url, request)["body"]["event "]["error"]["code"] == 400


def test_an_adapter_that_the_worker_loads_at_run_time_is_served_with_failover(tricky, models: Path) -> None:
    worker, router = tricky
    adapter = {"lora_name": "late", "lora_path": str(models / "lora")}
    httpx.post(f"{worker.url}/load_lora_adapter", json=adapter, headers=ADMIN, timeout=60).raise_for_status()
    body = {"text": "Once", "sampling_params": {"max_new_tokens": 8, "stop": []}}
    base, own, through = (
        httpx.post(f"{url}/generate", json=body | more, timeout=60).raise_for_status()
        for url, more in ((worker.url, {}), (worker.url, {"lora_path": "late"}), (router.url, {"lora_path": "late"}))
    )
    assert through.json()["output_ids"] == own.json()["output_ids"] != base.json()["output_ids"]
    assert through.headers[MODE] == "token"


def test_responses_equal_those_of_a_worker_whose_state_changes(tricky, models: Path) -> None:
    worker, router = tricky
    native = {"text": "Once", "sampling_params": {"max_new_tokens": 4}}
    requests = [
        differential.Request(path, body | {"stream": stream} | adapter)
        for path, body in (("/generate", native), ("/v1/chat/completions", CHAT))
        for stream in (False, True)
        for adapter in ({}, {"lora_path": "passing"})
    ]
    scoring = {"text": "Once upon", "sampling_params": {"max_new_tokens": 0}, "return_logprob": True}
    requests += [differential.Request("/generate", scoring | {"stream": stream}) for stream in (False, True)]
    changes = [
        ("/load_lora_adapter", {"lora_name": "passing", "lora_path": str(models / "lora")}),
        ("/update_weight_version", {"new_version": "second"}),
        ("/unload_lora_adapter", {"lora_name": "passing"}),
        ("/flush_cache?timeout=30", {}),
    ]
    for path, body in changes:
        httpx.post(worker.url + path, json=body, headers=ADMIN, timeout=60).raise_for_status()
        found = differential.compare(worker.url, router.url, requests)
        assert not found, "\n".join([f"after {path}:", *found])


def update_weight_version(worker: SglangWorker, router: Server, version: str) -> None:
    body = {"new_version": version}
    httpx.post(f"{worker.url}/update_weight_version", json=body, headers=ADMIN, timeout=60).raise_for_status()
    router.wait(lambda status: status["groups"][0]["weight_version"] == version, "the worker's version in the status")


@pytest.mark.parametrize("has_tokens", [True, False])
def test_an_aborted_response_has_the_workers_weight_version(tricky, has_tokens: bool) -> None:
    worker, router = tricky
    rid = version = f"aborted-{has_tokens}"
    update_weight_version(worker, router, version)
    params = {"max_new_tokens": 2000, "ignore_eos": True, "stop": None}
    body = {"text": "Once", "rid": rid, "stream": True, "sampling_params": params}

    def post(url: str, **fields: str) -> None:
        httpx.post(url, json=fields, headers=ADMIN, timeout=60).raise_for_status()

    def generate() -> None:
        with httpx.stream("POST", f"{router.url}/generate", json=body, timeout=60) as response:
            events.extend(json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))

    events: list[dict[str, Any]] = []
    with ThreadPoolExecutor(1) as pool:
        if not has_tokens:
            post(f"{worker.url}/pause_generation", mode="in_place")
        try:
            running = pool.submit(generate)
            eventually(lambda: events if has_tokens else router.status()["groups"][0]["running"])
            post(f"{router.url}/abort_request", rid=rid)
            running.result()
        finally:
            post(f"{worker.url}/continue_generation")
    meta_info = events[-1]["meta_info"]
    assert (meta_info["finish_reason"]["type"], meta_info["weight_version"]) == ("abort", version)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_embedding_has_the_workers_weight_version(models: Path, tmp_path: Path) -> None:
    with routed(models, tmp_path, "--is-embedding", "--admin-api-key", "k") as (worker, router):
        update_weight_version(worker, router, "second")
        response = httpx.post(f"{router.url}/encode", json={"text": ["a", "b"]}, timeout=60).raise_for_status()
        assert response.headers[MODE] == "token"
        assert [each["meta_info"]["weight_version"] for each in response.json()] == ["second"] * 2


def test_stored_responses_are_found_on_the_router_or_the_worker(tricky) -> None:
    worker, router = tricky
    body = {
        "model": httpx.get(f"{worker.url}/v1/models").json()["data"][0]["id"],
        "input": "hi",
        "max_output_tokens": 16,
    }
    for url in (worker.url, router.url):
        stored = httpx.post(f"{url}/v1/responses", json=body, timeout=60).raise_for_status().json()["id"]
        assert httpx.get(f"{router.url}/v1/responses/{stored}").json()["id"] == stored
        chained = httpx.post(f"{router.url}/v1/responses", json=body | {"previous_response_id": stored}, timeout=60)
        assert chained.status_code == 200 and (chained.headers[MODE] == "relay") is (url == worker.url)


def test_custom_labels_reach_the_workers_metrics(tricky) -> None:
    worker, router = tricky
    labels = {"x-custom-labels": '{"team": "blue"}'}
    httpx.post(f"{router.url}/v1/chat/completions", json=CHAT, headers=labels, timeout=60).raise_for_status()
    unknown = {"text": "Hi", "custom_labels": {"other": "a"}, "sampling_params": {"max_new_tokens": 2}}
    httpx.post(f"{router.url}/generate", json=unknown, timeout=60).raise_for_status()
    assert 'team="blue"' in httpx.get(f"{worker.url}/metrics", follow_redirects=True).text


def test_an_abort_at_the_worker_ends_the_request_with_the_clients_id(tricky) -> None:
    worker, router = tricky
    sampling = {"max_new_tokens": 20_000, "ignore_eos": True, "stop": []}
    body = {"rid": "mine", "text": "Once", "sampling_params": sampling, "stream": True}
    with httpx.stream("POST", f"{router.url}/generate", json=body, timeout=60) as response:
        lines = response.iter_lines()
        next(lines)
        httpx.post(f"{worker.url}/abort_request", json={"rid": "mine"}, headers=ADMIN).raise_for_status()
        assert '"type":"abort"' in [line for line in lines if line.startswith("data: {")][-1]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_request_waits_while_its_worker_is_paused_beyond_the_hang_timeout(tricky) -> None:
    worker, router = tricky
    httpx.post(f"{worker.url}/pause_generation", json={"mode": "in_place"}, headers=ADMIN).raise_for_status()
    with ThreadPoolExecutor() as pool:
        eventually(lambda: "is paused" in router.group(0)["cause"], 60)
        asked = pool.submit(httpx.post, f"{router.url}/v1/chat/completions", json=CHAT, timeout=200)
        time.sleep(30)
        assert not asked.done()
        httpx.post(f"{worker.url}/continue_generation", json={}, headers=ADMIN).raise_for_status()
        assert asked.result().status_code == 200 and not router.status()["failovers"]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("flags", "env"),
    [
        pytest.param(PARSERS, {}, id="parsers"),
        pytest.param(
            ("--incremental-streaming-output", "--allow-auto-truncate", "--context-length", "512"),
            {"SGLANG_TOOL_STRICT_LEVEL": "0"},
            id="increments",
        ),
    ],
)
def test_responses_equal_those_of_a_worker_with_other_flags(models: Path, tmp_path: Path, flags, env) -> None:
    with routed(models, tmp_path, *flags, env=env) as (worker, router):
        assert_same(worker, router)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_chats_get_the_new_template_after_the_workers_restart(models: Path, tmp_path: Path) -> None:
    template = tmp_path / "template.jinja"
    template.write_text("{% for message in messages %}old {{ message.content }}{% endfor %}")
    with routed(models, tmp_path, "--chat-template", str(template)) as (worker, router):
        worker.stop()
        template.write_text("{% for message in messages %}a much longer one {{ message.content }}{% endfor %}")
        worker.start()
        worker.wait_ready()
        router.wait(lambda status: status["groups"][0]["state"] == "ready" and status["groups"][0]["epoch"] > 1, "it")
        own = httpx.post(f"{worker.url}/v1/chat/completions", json=CHAT, timeout=60)

        def is_in_token_mode() -> bool:
            through = httpx.post(f"{router.url}/v1/chat/completions", json=CHAT, timeout=60)
            assert through.json()["usage"] == own.json()["usage"], "before, during and after the reload"
            return through.headers[MODE] == "token"

        eventually(is_in_token_mode, 60)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_router_takes_the_new_settings_after_a_rollout(models: Path, tmp_path: Path) -> None:
    template = tmp_path / "template.jinja"
    template.write_text("{% for message in messages %}old {{ message.content }}{% endfor %}")
    with routed(models, tmp_path, "--chat-template", str(template)) as (old, router):
        old.stop()
        flags = (*TRICKY, *PARSERS, "--incremental-streaming-output", "--served-model-name", "renamed")
        worker = SglangWorker(models / "llama-f32", httpx.URL(old.url).port, tmp_path / "new", *flags)
        try:
            worker.wait_ready()
            router.wait(lambda now: now["groups"][0]["state"] == "ready" and now["groups"][0]["epoch"] > 1, "rejoin")
            eventually(lambda: not router.status()["unprotected"]["because"], 60)
            assert_same(worker, router)
        finally:
            worker.stop()
