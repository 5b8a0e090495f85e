"""What clients see of replicas with KV pools of different sizes. The checks hold for a server and for a router."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx

from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import assert_same
from kevlar_testing.waiting import eventually

TIMEOUT_S = 120.0


def post(server: Server, path: str, body: dict[str, Any] | None = None) -> httpx.Response:
    return httpx.post(server.url + path, json=body, timeout=TIMEOUT_S)


def text_of(server: Server, tokens: int) -> str:
    """A text of about this length. Its rare letters make far more tokens than relay mode estimates."""
    return " qz" * (tokens * 100 // post(server, "/v1/tokenize", {"prompt": " qz" * 100}).json()["count"])


def on_each_api(text: str, max_tokens: int, stream: bool) -> list[tuple[str, dict[str, Any]]]:
    common, messages = {"model": "m", "stream": stream, "temperature": 0}, [{"role": "user", "content": text}]
    sampling = {"max_new_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
    return [
        ("/generate", {"text": text, "sampling_params": sampling, "stream": stream}),
        ("/v1/completions", common | {"prompt": text, "max_tokens": max_tokens}),
        ("/v1/chat/completions", common | {"messages": messages, "max_tokens": max_tokens}),
        ("/v1/messages", common | {"messages": messages, "max_tokens": max_tokens}),
        ("/v1/responses", common | {"input": text, "max_output_tokens": max_tokens}),
    ]


def ask_each_api(server: Server, text: str, max_tokens: int) -> list[httpx.Response]:
    requests = [request for stream in (False, True) for request in on_each_api(text, max_tokens, stream)]
    with ThreadPoolExecutor(len(requests)) as threads:
        return list(threads.map(lambda request: post(server, *request), requests))


def assert_served(response: httpx.Response) -> None:
    has_error = '"error":{' in response.text.replace(" ", "")
    assert response.status_code == 200 and not has_error, (response.url, response.text[-500:])


def check_long_requests_are_served(server: Server, small_tokens: int) -> None:
    for response in ask_each_api(server, text_of(server, small_tokens + 20), 4):
        assert_served(response)


def check_a_drain_ends_no_stream(server: Server, large: int, small_tokens: int) -> None:
    body = {"prompt": text_of(server, small_tokens - 20), "max_tokens": 400, "temperature": 0, "ignore_eos": True}
    case = Case("long", "/v1/completions", body | {"model": "m", "stream": True})
    baseline = case.run(server.url)
    assert baseline.done and not baseline.error
    streams = start_on(server, large, [case], 2)
    assert post(server, f"/kevlar/groups/{large}/drain?grace=0").is_success
    assert streams.token_counts()[0] < 390, "the drain came too late"
    assert_same([baseline], streams.answers())
    assert post(server, f"/kevlar/groups/{large}/undrain").is_success


def check_a_long_request_waits_for_a_drained_replica(server: Server, large: int, small_tokens: int) -> None:
    (request, *_) = on_each_api(text_of(server, small_tokens + 20), 4, stream=False)
    assert post(server, f"/kevlar/groups/{large}/drain").is_success
    with ThreadPoolExecutor(1) as threads:
        response = threads.submit(post, server, *request)
        server.wait(lambda status: status["held"], "held request", TIMEOUT_S)
        assert post(server, f"/kevlar/groups/{large}/undrain").is_success
        assert_served(response.result())


def check_the_smaller_limit_holds(server: Server, small_tokens: int, max_tokens: int) -> None:
    """No larger replica is left. ``max_tokens`` was accepted before."""
    eventually(lambda: server.get("/v1/models").json()["data"][0]["max_model_len"] == small_tokens)
    info = server.get("/server_info").json()
    assert info["max_total_num_tokens"] == small_tokens and info["max_req_input_len"] < small_tokens
    for response in ask_each_api(server, text_of(server, small_tokens + 20), 4):
        assert f"({info['max_req_input_len']} tokens)" in response.text, (response.url, response.text[-500:])
        assert response.status_code == 400 or json.loads(response.request.content)["stream"]
    for response in ask_each_api(server, text_of(server, small_tokens - 60), max_tokens):
        assert_served(response)
        mark = f'"truncated":"its worker group supports a context of only {small_tokens} tokens"'
        assert mark in response.text, (response.url, response.text[-500:])
