"""SGLang's own HTTP app reports a client's mistake as a client error, and not as a server failure."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.upstream_app import MESSAGES, REQUESTS, StubManager, serving
from sglang_kevlar.server import client_errors
from sglang_kevlar.streams.resumable.registry import ResumableStreams

CHAT = REQUESTS["/v1/chat/completions"]
JSON = "application/json"


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[Any, StubManager]]:
    manager = StubManager()
    with serving(manager, ResumableStreams(60, 1 << 20)) as app:
        yield app, manager


def post(served: tuple[Any, StubManager], path: str, body: Any) -> httpx.Response:
    content = body if isinstance(body, bytes) else json.dumps(body).encode()

    async def request() -> httpx.Response:
        transport = httpx.ASGITransport(served[0], raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
            return await client.post(path, content=content, headers={"Content-Type": JSON})

    return run_with_io(request())


@pytest.mark.parametrize(
    ("path", "body", "named"),
    [
        *(("/v1/chat/completions", body, f"it has {json.dumps(body)} in a wrong place") for body in (None, [], 5)),
        ("/v1/detokenize", {"model": "m", "tokens": {"a": 1}}, "tokens"),
        ("/separate_reasoning", {"text": "a", "reasoning_parser": "nobody's"}, "nobody's"),
        ("/parse_function_call", {"text": "a", "tools": [], "tool_call_parser": "nobody's"}, "nobody's"),
    ],
)
def test_a_value_that_sglang_cannot_use_is_named_in_the_error(served: Any, path: str, body: Any, named: str) -> None:
    answer = post(served, path, body)
    assert answer.status_code == 400 and named in answer.json()["error"]["message"]


def test_the_error_for_a_body_that_is_not_declared_as_json_names_the_header() -> None:
    scope = {"headers": [(b"content-type", b"text/plain"), (b"content-length", b"2")]}
    failure = client_errors.mistake(TypeError(), scope, Mock(submitted=False))
    assert failure is not None and "Content-Type: application/json" in failure.message


def test_smallest_max_output_tokens_values_are_served(served: Any) -> None:
    for limit in (1, 2, 3):
        assert post(served, "/v1/responses", {"model": "m", "input": "hi", "max_output_tokens": limit}).is_success


def test_errors_have_the_format_of_their_api(served: Any) -> None:
    _, manager = served
    manager.failure, manager.fail_after = TypeError("no number"), 0
    try:
        answers = {path: post(served, path, body) for path, body in REQUESTS.items()}
    finally:
        manager.fail_after = None
    assert {path: answer.status_code for path, answer in answers.items()} == dict.fromkeys(REQUESTS, 400)
    assert {path for path, answer in answers.items() if "no number" not in answer.text} == set()
    assert answers["/v1/messages"].json()["error"]["type"] == "invalid_request_error"
    assert isinstance(answers["/api/chat"].json()["error"], str)


@pytest.mark.parametrize("error", [RuntimeError("broken"), OSError("broken")])
def test_a_server_error_is_not_reported_as_a_client_error(served: Any, error: Exception) -> None:
    _, manager = served
    manager.failure, manager.fail_after = error, 0
    try:
        assert post(served, "/v1/chat/completions", CHAT).status_code == 500
    finally:
        manager.fail_after = None


def test_media_that_needs_a_missing_library_gets_400(served: Any, monkeypatch: Any) -> None:
    failed = RuntimeError("An exception occurred while loading VIDEO data at index 0: No module named 'decord'")
    failed.__context__ = RuntimeError("Error while loading data: No module named 'decord'")
    monkeypatch.setattr(served[1], "failure", failed)
    monkeypatch.setattr(served[1], "fail_after", 0)
    for path in ("/generate", "/v1/chat/completions"):
        answer = post(served, path, REQUESTS[path])
        assert answer.status_code == 400 and "VIDEO data at index 0: No module" in answer.json()["error"]["message"]


def test_a_failure_after_submission_is_not_a_client_error(served: Any, monkeypatch: Any) -> None:
    _, manager = served
    plain = manager.outputs

    async def submitted(obj: Any, outcome: Any) -> Any:
        outcome.submitted = True
        async for output in plain(obj, outcome):
            yield output

    monkeypatch.setattr(manager, "outputs", submitted)
    monkeypatch.setattr(manager, "failure", TypeError("no number"))
    monkeypatch.setattr(manager, "fail_after", 0)
    assert post(served, "/v1/chat/completions", CHAT).status_code == 500


def test_many_invalid_values_get_a_short_error(served: Any) -> None:
    for wrong in ([5] * 600, [{"type": "message", "content": "a" * 10_000}] * 600):
        answer = post(served, "/v1/responses", {"model": "m", "input": wrong})
        assert answer.status_code == 400 and len(answer.content) < 50_000
    answer = post(served, "/v1/chat/completions", {"model": "m", "messages": MESSAGES, "n": "many"})
    assert answer.status_code == 400 and "'n'" in answer.text and "http_server.py" not in answer.text
