"""When a stream starts: as its request goes to a group, or with --early-keep-alive while the request is still held."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from kevlar_testing.fakes.asgi_exchange import Exchange
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.client_connection import ClientConnections
from sglang_kevlar.http_common.early_keep_alive import EarlyKeepAlive
from sglang_kevlar.server.middleware import GRAMMAR_WAIT_S, OutcomeMiddleware
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome

START = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]}
OPENING, TOKEN = b"data: created\n\n", b"data: token\n\n"
NO_GROUP = Failure(503, "no worker group became ready", "no_group", 5)
CODEX, CODEX_FILLER = {"originator": "codex_cli_rs"}, b'data: {"type":"keepalive"}\n\n'


class Waiting:
    """A request to an endpoint that, like SGLang's for the Responses API, starts its stream before it has a token."""

    outcome: RequestOutcome

    def __init__(self, path: str = "/v1/responses", body: Any = None, headers: Any = None, **flags: Any) -> None:
        self._ends = asyncio.Event()
        args = KevlarArgs(**flags)
        app = ClientConnections(EarlyKeepAlive(OutcomeMiddleware(self._endpoint), args), args.stream_keep_alive)
        self.client = Exchange(
            app, "POST", path, json.dumps({"stream": True} if body is None else body).encode(), headers
        )

    async def _endpoint(self, scope: Any, receive: Any, send: Any) -> None:
        await receive()
        self.outcome = scope[SCOPE_KEY]
        await send(START)
        await send({"type": "http.response.body", "body": OPENING, "more_body": True})
        await self._ends.wait()
        await send({"type": "http.response.body", "body": TOKEN})

    async def end(self, failure: Failure | None = None) -> Exchange:
        self.outcome.failure, self.outcome.first_token = failure, failure is None
        self._ends.set()
        return await self.client.end()


async def test_a_stream_starts_when_its_request_goes_to_a_group_and_then_gets_keep_alives() -> None:
    request = Waiting()
    await asyncio.sleep(100)
    assert not request.client.sent
    request.outcome.on_dispatch()
    await asyncio.sleep(0.001)
    assert (request.client.status, request.client.body) == (200, OPENING)
    await asyncio.sleep(31)
    assert (await request.end()).body == OPENING + 2 * b"\n\n" + TOKEN


async def test_a_token_does_not_overtake_the_start_of_a_stream_for_a_slow_client() -> None:
    request = Waiting()
    request.client._room = 0
    await asyncio.sleep(1)
    request.outcome.on_dispatch()
    await asyncio.sleep(1)
    ending = asyncio.create_task(request.end())
    await asyncio.sleep(1)
    request.client.read(2)
    assert (await ending).body == OPENING + TOKEN


@pytest.mark.parametrize(("refused_after_s", "status"), [(GRAMMAR_WAIT_S - 1, 400), (GRAMMAR_WAIT_S + 1, 200)])
async def test_an_invalid_grammar_gets_400_unless_its_group_takes_too_long(refused_after_s: float, status: int) -> None:
    request = Waiting()
    await asyncio.sleep(1)
    request.outcome.has_unchecked_grammar = True
    request.outcome.on_dispatch()
    await asyncio.sleep(refused_after_s)
    response = await request.end(Failure(400, "bad grammar", "invalid"))
    assert response.status == status and b"bad grammar" in response.body


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"early_keep_alive": True, "body": {"stream": False}},
        {"early_keep_alive": True, "body": []},
        {"early_keep_alive": True, "stream_keep_alive": 0},
        {"early_keep_alive": True, "headers": {"idempotency-key": "k"}},
    ],
)
async def test_a_held_request_keeps_its_503(given: dict[str, Any]) -> None:
    request = Waiting(**given)
    await asyncio.sleep(100)
    response = await request.end(NO_GROUP)
    assert (response.status, response.headers["retry-after"]) == (503, "5")


async def test_codex_gets_an_event_every_15_seconds_while_its_request_is_held() -> None:
    request = Waiting(headers=CODEX)
    await asyncio.sleep(46)
    assert (request.client.status, request.client.body) == (200, 3 * CODEX_FILLER)
    response = await request.end()
    assert response.body == 3 * CODEX_FILLER + OPENING + TOKEN
    assert sum("status" in message for message in response.sent) == 1


@pytest.mark.parametrize(
    ("path", "body", "begins"),
    [
        ("/v1/chat/completions", None, b'data: {"error":{"object":"error","message":"no worker group became ready"'),
        ("/generate", None, b'data: {"error":{"message":"no worker group became ready"'),
        ("/v1/messages", None, b'event: error\ndata: {"type":"error","error":{"type":"overloaded_error"'),
        ("/v1/responses", None, b'event: error\ndata: {"type":"error","sequence_number":0'),
        ("/api/chat", {}, b'{"error":"no worker group became ready"}'),
    ],
)
async def test_with_the_flag_a_refusal_follows_the_keep_alives_as_an_error_event(path, body, begins) -> None:
    request = Waiting(path, body, {"user-agent": "OpenAI/Python"}, early_keep_alive=True)
    await asyncio.sleep(31)
    filler = b" " if path == "/api/chat" else b":\n"
    assert request.client.body == 2 * filler
    response = await request.end(NO_GROUP)
    assert response.status == 200 and response.complete and response.body.startswith(2 * filler + begins)
