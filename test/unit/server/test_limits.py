"""Frontend features that match sglang-router: concurrency limits, request timeouts, probe paths and request ids."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kevlar_testing.fakes.asgi_exchange import Exchange
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.limits import Limits, install
from sglang_kevlar.server.probe_paths import ProbePaths
from sglang_kevlar.server.request_ids import RequestIds


class Counted(NoMetrics):
    def __init__(self) -> None:
        self.kinds: list[str] = []

    def refused(self, kind: str) -> None:
        self.kinds.append(kind)


def limited(app: Callable[..., Awaitable[None]], **flags: Any) -> tuple[Limits, list[str]]:
    metrics = Counted()
    return Limits(app, KevlarArgs(**flags), frozenset({"/flush_cache"}), metrics), metrics.kinds


def answering(stream: bool, begins: bool) -> Callable[..., Awaitable[None]]:
    """An endpoint that returns when its client disconnects."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if begins:
            kind = b"text/event-stream" if stream else b"application/json"
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", kind)]})
            await send({"type": "http.response.body", "body": b"data: 1\n\n", "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass
        await send({"type": "http.response.body", "body": b"too late", "more_body": False})

    return app


@pytest.mark.parametrize(
    ("stream", "begins", "status", "says"),
    [
        (True, True, 200, b"longer than 0.2 s"),
        (False, False, 504, b"longer than 0.2 s"),
        (False, True, 200, b"data: 1"),
    ],
)
async def test_a_request_that_takes_too_long_ends_with_an_error(
    stream: bool, begins: bool, status: int, says: bytes
) -> None:
    app, kinds = limited(answering(stream, begins), request_timeout_secs=0.2)
    exchange = await Exchange(app, "POST", "/generate", b"{}").end()
    assert exchange.status == status and says in exchange.body and b"too late" not in exchange.body
    assert exchange.complete is (stream or not begins), "a client must see that the rest is missing"
    assert kinds == ["timeout"]


async def test_a_timer_that_fires_early_still_ends_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Event loop timers can fire early, by less than the resolution of the loop's clock."""
    plain = asyncio.timeout_at
    monkeypatch.setattr(asyncio, "timeout_at", lambda when: plain(when - 0.05))
    app, kinds = limited(answering(stream=False, begins=False), request_timeout_secs=0.2)
    exchange = await Exchange(app, "POST", "/generate", b"{}").end()
    assert exchange.status == 504 and b"too late" not in exchange.body and kinds == ["timeout"]


async def test_slots_are_released_however_requests_end() -> None:
    free = asyncio.Event()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["path"] == "/generate":
            await free.wait()
        raise RuntimeError("it ends")

    limits, kinds = limited(app, max_concurrent_requests=2, queue_size=1)
    running = [Exchange(limits, "POST", "/generate") for _ in range(3)]
    while not limits._waiting:
        await asyncio.sleep(0)
    refused = await Exchange(limits, "POST", "/v1/completions").end()
    assert (refused.status, refused.headers["retry-after"], kinds) == (429, "1", ["queue_full"])
    for path, root in (("/flush_cache", ""), ("/flush_cache", "/api"), ("/kevlar/groups/0/drain", "/api")):
        with pytest.raises(RuntimeError):  # admin requests are not limited
            await Exchange(limits, "POST", path, root=root).end()
    free.set()
    for exchange in running:
        with pytest.raises(RuntimeError):
            await exchange.end()
    assert limits._slots is not None and limits._slots._value == 2


async def test_a_rejection_has_cors_headers() -> None:
    async def waits(request: Request) -> Response:
        while not await request.is_disconnected():
            await asyncio.sleep(0.01)
        return Response()

    others = [Middleware(GZipMiddleware), Middleware(CORSMiddleware, allow_origins=["*"])]
    app = Starlette(routes=[Route("/generate", waits, methods=["POST"])], middleware=others)
    install(app, KevlarArgs(request_timeout_secs=0.1), NoMetrics())
    refused = await Exchange(app, "POST", "/generate", headers={"origin": "http://page"}).end()
    assert (refused.status, refused.headers["access-control-allow-origin"]) == (504, "*")


@pytest.mark.parametrize("root", ["", "/api"])
async def test_sglang_router_probe_paths_are_served(root: str) -> None:
    asked = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        asked.append((scope["path"], scope["raw_path"].decode()))

    probes = ProbePaths(app, {"/readiness": "/ready"})
    for path in ("/readiness", "/other"):
        await Exchange(probes, "GET", path, root=root).end()
    assert asked == [(f"{root}{path}",) * 2 for path in ("/ready", "/other")]


async def test_an_external_worker_gets_the_same_request_id_as_the_client() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        number = dict(scope["headers"])[b"x-request-id"]
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-request-id", b"other")]})
        await send({"type": "http.response.body", "body": number, "more_body": False})

    for headers, expected in (({"x-correlation-id": "a"}, "a"), ({"x-request-id": "b", "request-id": "c"}, "b")):
        answer = await Exchange(RequestIds(app), "GET", "/", headers=headers).end()
        assert answer.headers["x-request-id"] == answer.body.decode() == expected
    mine = await Exchange(RequestIds(app, ["X-Mine"]), "GET", "/", headers={"x-correlation-id": "a"}).end()
    assert len(mine.headers["x-request-id"]) == 32
