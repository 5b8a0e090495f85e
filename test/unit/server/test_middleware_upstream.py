"""OutcomeMiddleware on SGLang's own HTTP app and endpoint code, with a stub in place of the tokenizer manager.

SGLang reports an aborted request differently on each endpoint (error chunk and [DONE], HTTPException in the middle of
a stream, 500 "Internal server error", ...). The client must get the same failure from all of them.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

import anthropic
import httpx
import httpx2
import openai
import pytest
from starlette.exceptions import HTTPException
from starlette.routing import Match

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.upstream_app import FAILURE, MESSAGES, REGULAR_END, REQUESTS, StubManager, serving
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common import body_limit
from sglang_kevlar.server.app_limits import BodyLimit
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable.registry import ResumableStreams


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[Any, StubManager]]:
    manager = StubManager()
    with serving(manager, ResumableStreams(60, 1 << 20)) as app:
        yield app, manager


@pytest.fixture
def poison(served: tuple[Any, StubManager]) -> Iterator[tuple[Any, StubManager]]:
    """The app while every request fails with a non-retryable error."""
    app, manager = served
    manager.failure, manager.fail_after, manager.started = POISON, 0, 0
    yield app, manager
    manager.failure = FAILURE


def post(
    served: tuple[Any, StubManager],
    path: str,
    stream: bool,
    fail_after: int | None,
    headers: dict[str, str] | None = None,
) -> httpx.Response:
    app, manager = served
    manager.fail_after = fail_after

    async def request() -> httpx.Response:
        # As with a real server, an exception after the response does not reach the client.
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
            return await client.post(path, json={**REQUESTS[path], "stream": stream}, headers=headers)

    return run_with_io(request())


POISON = Failure(500, "request r: two worker groups died under it", "poison")


def regular_end(path: str) -> str:
    return next((end for prefix, end in REGULAR_END.items() if path.startswith(prefix)), "[DONE]")


def message_of(body: Any) -> str:
    error = body.get("error", body)
    return str(error if isinstance(error, str) else error["message"])


@pytest.mark.parametrize("path", REQUESTS)
@pytest.mark.parametrize("stream", [False, True])
def test_successful_response_is_complete(served: Any, path: str, stream: bool) -> None:
    response = post(served, path, stream, fail_after=None)
    assert response.status_code == 200, response.text
    assert "world" in response.text or path.startswith("/api")
    assert not stream or regular_end(path) in response.text


@pytest.mark.parametrize("path", REQUESTS)
@pytest.mark.parametrize(("stream", "fail_after"), [(False, 0), (False, 2), (True, 0)])
def test_failure_before_any_output_gets_503(served: Any, path: str, stream: bool, fail_after: int) -> None:
    response = post(served, path, stream, fail_after)
    assert response.status_code == 503, response.text
    assert response.headers["retry-after"] == "5"
    assert response.headers["content-type"] == "application/json"
    assert message_of(response.json()) == FAILURE.message
    assert regular_end(path) not in response.text


@pytest.mark.parametrize("path", REQUESTS)
def test_mid_stream_failure_ends_with_one_error_event(served: Any, path: str) -> None:
    response = post(served, path, stream=True, fail_after=2)
    assert response.status_code == 200
    assert "Hello" in response.text
    assert response.text.count(FAILURE.message) == 1
    assert regular_end(path) not in response.text and "[DONE]" not in response.text
    last = response.text.strip().rpartition("\n")[2].removeprefix("data: ")
    event = json.loads(last)
    if path == "/v1/responses":
        numbers = [
            json.loads(line[6:])["sequence_number"] for line in response.text.splitlines() if line.startswith("data: ")
        ]
        assert event["type"] == "response.failed" and event["response"]["status"] == "failed"
        assert event["response"]["id"].startswith("resp_")
        assert numbers == list(range(len(numbers)))
        event = event["response"]
    assert message_of(event) == FAILURE.message


@pytest.mark.parametrize("path", REQUESTS)
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("key", [{}, {"Idempotency-Key": "k"}])
def test_every_endpoint_marks_a_500_as_non_retryable(
    poison: tuple[Any, StubManager], path: str, stream: bool, key: dict[str, str]
) -> None:
    response = post(poison, path, stream, fail_after=0, headers=key)
    assert response.status_code == 500, response.text
    assert response.headers["x-should-retry"] == "false" and "retry-after" not in response.headers
    assert message_of(response.json()) == POISON.message


@pytest.mark.parametrize("key", [{}, {"Idempotency-Key": "k"}])
@pytest.mark.parametrize("path", ["/generate", "/api/chat"])
def test_an_endpoint_that_raises_returns_a_non_retryable_500(
    poison: tuple[Any, StubManager], path: str, key: dict[str, str]
) -> None:
    poison[1].failure = RuntimeError("a bug")
    response = post(poison, path, stream=False, fail_after=0, headers=key)
    assert response.status_code == 500
    assert response.headers["x-should-retry"] == "false"
    assert message_of(response.json()) == "Internal Server Error"
    if not key:
        assert response.headers["connection"] == "close"


@pytest.mark.parametrize("key", [{}, {"Idempotency-Key": "k"}])
@pytest.mark.parametrize("path", ["/api/chat", "/api/generate"])
@pytest.mark.parametrize("stream", [False, True])
def test_ollama_endpoints_return_400_that_names_the_invalid_value(
    poison: tuple[Any, StubManager], path: str, stream: bool, key: dict[str, str]
) -> None:
    poison[1].failure = ValueError("max_new_tokens must be at least 0, got -1.")
    response = post(poison, path, stream, fail_after=0, headers=key)
    assert response.status_code == 400
    assert message_of(response.json()) == "max_new_tokens must be at least 0, got -1."


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.io
async def test_openais_client_sends_a_poison_request_once_and_shows_the_reason(poison: Any, stream: bool) -> None:
    app, manager = poison

    async def request() -> None:
        http = httpx.AsyncClient(transport=httpx.ASGITransport(app))
        async with openai.AsyncOpenAI(base_url="http://x/v1", api_key="k", http_client=http) as client:
            await client.chat.completions.create(model="m", messages=MESSAGES, stream=stream)

    with pytest.raises(openai.InternalServerError, match="two worker groups died") as raised:
        await request()
    assert manager.started == 1
    assert (raised.value.type, raised.value.code, raised.value.param) == ("server_error", "500", None)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.io
async def test_anthropics_client_sends_a_poison_request_once_and_shows_the_reason(poison: Any, stream: bool) -> None:
    app, manager = poison

    async def request() -> None:
        http = httpx2.AsyncClient(transport=httpx2.ASGITransport(app))
        async with anthropic.AsyncAnthropic(base_url="http://x", api_key="k", http_client=http) as client:
            await client.messages.create(model="m", messages=MESSAGES, max_tokens=9, stream=stream)

    with pytest.raises(anthropic.InternalServerError, match="two worker groups died") as raised:
        await request()
    assert manager.started == 1
    assert raised.value.type == "api_error"


def test_cors_exposes_the_headers_that_clients_need(served: Any) -> None:
    response = post(served, "/generate", stream=True, fail_after=0, headers={"origin": "http://site"})
    exposed = response.headers["access-control-expose-headers"].split(", ")
    assert exposed == ["retry-after", "x-should-retry", "x-kevlar-request-id"]


async def test_error_response_has_cors_headers(served: Any) -> None:
    app, manager = served
    manager.fail_after = 0

    async def request() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
            return await client.post("/generate", json=REQUESTS["/generate"], headers={"origin": "http://site"})

    response = await request()
    assert response.status_code == 503
    assert response.headers["access-control-allow-origin"]


async def test_sglang_errors_keep_their_fields_and_gain_openais_error_object(served: Any) -> None:
    app, _ = served

    async def request() -> tuple[httpx.Response, httpx.Response]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
            return await client.post("/v1/chat/completions", json={"model": 1}), await client.get("/nothing")

    malformed, missing = await request()
    assert malformed.status_code == 400 and "retry-after" not in malformed.headers
    flat = malformed.json()
    error = flat.pop("error")
    assert flat["object"] == "error" and flat["code"] == 400 and "messages" in flat["message"]
    assert error == {"message": flat["message"], "type": flat["type"], "param": None, "code": "400"}
    assert missing.status_code == 404 and missing.json() == {"detail": "Not Found"}


@pytest.mark.parametrize("chunked", [False, True])
@pytest.mark.parametrize("path", REQUESTS)
def test_a_body_that_is_too_large_is_refused_unread(served: Any, path: str, chunked: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr(body_limit, "LARGE_BODY_BYTES", 1 << 10)
    limit = served[0].middleware_stack = served[0].middleware_stack or served[0].build_middleware_stack()
    while not isinstance(limit, BodyLimit):
        limit = limit.app
    monkeypatch.setattr(limit, "most", 1 << 20)
    sent = 0

    async def body() -> AsyncIterator[bytes]:
        nonlocal sent
        for _ in range(64):
            sent += 1 << 16
            yield b" " * (1 << 16)

    def ask(size: int, **headers: str) -> httpx.Response:
        async def request() -> httpx.Response:
            transport = httpx.ASGITransport(served[0], raise_app_exceptions=False)
            async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
                content = body() if chunked else json.dumps(REQUESTS[path]).encode().ljust(size)
                return await client.post(path, content=content, headers={"Content-Type": "application/json", **headers})

        return run_with_io(request())

    response = ask(1 << 21)
    assert response.status_code == 413 and "larger than 1 MiB" in message_of(response.json()), response.text
    assert not chunked or sent <= (1 << 20) + (1 << 16)
    if not chunked:
        served[1].fail_after = None
        assert ask(1 << 19).status_code == 200
        monkeypatch.setattr(body_limit, "LARGE_BODIES_BUDGET_BYTES", 1)
        assert ask(1 << 19).status_code == 200, "one alone always finds room"


async def test_large_bodies_share_one_budget(monkeypatch: Any) -> None:
    monkeypatch.setattr(body_limit, "LARGE_BODY_BYTES", 10)
    monkeypatch.setattr(body_limit, "LARGE_BODIES_BUDGET_BYTES", 100)
    answers: list[Any] = []

    async def endpoint(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        if not answers:  # another request arrives while this one is served
            answers.append(None)
            await ask()
        answers.append(scope["kevlar"].failure)

    async def receive() -> Any:
        return {"type": "http.request", "body": b"x" * 60}

    async def ask() -> None:
        scope = {"type": "http", "method": "POST", "headers": [], "kevlar": RequestOutcome()}
        with contextlib.suppress(HTTPException):
            await limit(scope, receive, None)
        answers.append(scope["kevlar"].failure)

    limit = BodyLimit(endpoint, [SimpleNamespace(matches=lambda _: (Match.FULL, {}))])  # type: ignore
    await ask()
    _, second, *first = answers
    assert second.status == 503 and second.retry_after and first == [None, None]
    await ask()
    assert answers[-1] is None, "the room is free again"
