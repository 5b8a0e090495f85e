"""A client that stops in the middle of its request's body does not keep the memory for it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.exceptions import HTTPException
from starlette.routing import Match

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common import body_limit
from sglang_kevlar.http_common.body_limit import BODY_SILENCE_TIMEOUT_S, BodyBudget
from sglang_kevlar.server.app_limits import BodyLimit
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome
from sglang_kevlar.streams.resumable.middleware import KEY_HEADER, ResumableStreamMiddleware
from sglang_kevlar.streams.resumable.registry import ResumableStreams

ROUTES: Any = [SimpleNamespace(matches=lambda _: (Match.FULL, {"endpoint": print}))]


def slow_client(pieces: int, is_complete: bool) -> Any:
    """Sends each piece just in time, and then nothing but a very late disconnect."""
    more = [not is_complete] + [True] * (pieces - 1)

    async def receive() -> dict[str, Any]:
        if not more:
            await asyncio.sleep(100 * BODY_SILENCE_TIMEOUT_S)
            return {"type": "http.disconnect"}
        await asyncio.sleep(BODY_SILENCE_TIMEOUT_S - 1)
        return {"type": "http.request", "body": b"x", "more_body": more.pop()}

    return receive


def scope_of(*headers: tuple[bytes, bytes]) -> dict[str, Any]:
    return {"type": "http", "method": "POST", "path": "/", "headers": headers, SCOPE_KEY: RequestOutcome()}


async def test_a_router_refuses_a_stalled_body_and_reads_a_slow_one() -> None:
    budget = BodyBudget(memory=1 << 20)
    with pytest.raises(RefusedError, match="no more of the request's body"):
        async with budget.read(slow_client(3, is_complete=False)):
            pass
    assert budget._memory_used == 0
    async with budget.read(slow_client(3, is_complete=True)) as body:
        assert body == b"xxx"


async def test_a_server_refuses_a_stalled_body_and_lets_a_response_take_any_time(monkeypatch) -> None:
    monkeypatch.setattr(body_limit, "LARGE_BODY_BYTES", 1)

    async def endpoint(scope: Any, receive: Any, send: Any) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    limit, scope = BodyLimit(endpoint, ROUTES), scope_of()
    with pytest.raises(HTTPException):
        await limit(scope, slow_client(3, is_complete=False), None)
    assert scope[SCOPE_KEY].failure.status == 408 and limit._large == 0
    await limit(scope_of(), slow_client(3, is_complete=True), None)


async def test_the_stalled_body_of_a_resumable_stream_is_refused() -> None:
    sent = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    middleware = ResumableStreamMiddleware(None, runs=ResumableStreams(60, 1 << 24), routes=ROUTES)
    await middleware(scope_of((KEY_HEADER, b"k")), slow_client(3, is_complete=False), send)
    assert sent[0]["status"] == 408
