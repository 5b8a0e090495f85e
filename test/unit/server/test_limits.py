"""Frontend features that match sglang-router: concurrency limits, request timeouts, probe paths and request ids."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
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
from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.core.request_slots import RequestSlots
from sglang_kevlar.http_common.limits import Limits
from sglang_kevlar.http_common.probe_paths import ProbePaths
from sglang_kevlar.http_common.request_ids import RequestIds
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.app_limits import install


class Counted(NoMetrics):
    def __init__(self) -> None:
        self.kinds: list[str] = []

    def refused(self, kind: str) -> None:
        self.kinds.append(kind)

    def held(self, requests: int) -> None:
        self.held_requests = requests


def slots_for(args: KevlarArgs, metrics: NoMetrics, rules: QueueRules | None = None) -> RequestSlots:
    return RequestSlots(args, SimpleNamespace(queue_rules=rules or QueueRules()), FailoverEvents(metrics))


def limited(
    app: Callable[..., Awaitable[None]], rules: QueueRules | None = None, **flags: Any
) -> tuple[Limits, list[str]]:
    metrics, args = Counted(), KevlarArgs(**flags)
    return Limits(app, args, frozenset({"/flush_cache"}), metrics, slots_for(args, metrics, rules)), metrics.kinds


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
    while not len(limits._slots.queue):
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
    assert limits._slots.free == 2


class Busy:
    """One slot, which is taken, and an endpoint that records the bodies in the order in which it gets them."""

    def __init__(self, rules: QueueRules, **flags: Any) -> None:
        self.bodies: list[bytes] = []
        self.free = asyncio.Event()
        self.limits, self.refusals = limited(self._serve, rules, max_concurrent_requests=1, **flags)
        self.first = Exchange(self.limits, "POST", "/generate", b"first")

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        self.bodies.append((await receive())["body"])
        await self.free.wait()
        await Response()(scope, receive, send)

    async def ask(self, body: bytes) -> Exchange:
        exchange = Exchange(self.limits, "POST", "/generate", body)
        await asyncio.sleep(0.01)
        return exchange

    @property
    def gauge(self) -> int:
        return self.limits._metrics.held_requests


LOW, HIGH, OTHER_HIGH = b'{"priority": -1}', b'{"text": "a", "priority": 100}', b'{"priority": "100"}'


@pytest.mark.parametrize(
    ("rules", "served", "refused"),
    [
        (QueueRules(1, 0), [HIGH, OTHER_HIGH, b"{}"], LOW),
        (QueueRules(-1, 0), [LOW, b"{}", HIGH], OTHER_HIGH),
        (QueueRules(), [b"{}", LOW, HIGH], OTHER_HIGH),
    ],
    ids=["high first", "low first", "no priorities"],
)
async def test_requests_wait_for_a_slot_by_priority_and_show_in_the_gauge(rules, served, refused) -> None:
    busy = Busy(rules, queue_size=3)
    asked = {body: await busy.ask(body) for body in (b"{}", LOW, HIGH, OTHER_HIGH)}
    assert asked[refused].status == 429 and busy.gauge == 3
    busy.free.set()
    assert [(await asked[body].end()).status for body in served] == [200] * 3
    assert busy.bodies[1:] == served and (busy.gauge, busy.limits._slots.free) == (0, 1)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[1]",
        b"\xff",
        b'{"priority": {}}',
        b'{"priority": "\xff"}',
        b'{"a": ' + b"[" * 10**5,
        HIGH + b" " * (4 << 20),
    ],
    ids=["empty", "list", "no JSON", "object", "no UTF-8", "deep", "large"],
)
async def test_a_body_whose_priority_cannot_be_read_has_the_default_and_arrives_unchanged(body: bytes) -> None:
    busy = Busy(QueueRules(1, 0))
    asked = [await busy.ask(each) for each in (LOW, b"{}", body)]
    busy.free.set()
    await asked[0].end()
    assert busy.bodies[1:] == [b"{}", body, LOW]


async def test_a_request_leaves_the_queue_with_its_client_or_its_timeout() -> None:
    busy = Busy(QueueRules(), queue_timeout_secs=5)
    leaves, stays = await busy.ask(b"{}"), await busy.ask(b"{}")
    leaves.left.set()
    await asyncio.sleep(0.01)
    assert leaves.task.done() and busy.gauge == 1 and not busy.refusals
    await asyncio.sleep(5)
    assert stays.status == 408 and busy.gauge == 0
    busy.free.set()
    await busy.first.end()
    assert busy.bodies == [b"first"] and busy.limits._slots.free == 1


async def test_a_rejection_has_cors_headers() -> None:
    async def waits(request: Request) -> Response:
        while not await request.is_disconnected():
            await asyncio.sleep(0.01)
        return Response()

    others = [Middleware(GZipMiddleware), Middleware(CORSMiddleware, allow_origins=["*"])]
    app = Starlette(routes=[Route("/generate", waits, methods=["POST"])], middleware=others)
    install(app, args := KevlarArgs(request_timeout_secs=0.1), NoMetrics(), slots_for(args, NoMetrics()))
    refused = await Exchange(app, "POST", "/generate", headers={"origin": "http://page"}).end()
    assert (refused.status, refused.headers["access-control-allow-origin"]) == (504, "*")


@pytest.mark.parametrize(("origins", "allowed"), [((), None), (("http://page",), "true")])
async def test_only_a_listed_origin_may_send_cookies(origins: tuple[str, ...], allowed: str | None) -> None:
    as_in_sglang = Middleware(CORSMiddleware, allow_origins=["*"], allow_credentials=True)
    app = Starlette(routes=[Route("/generate", Response(), methods=["POST"])], middleware=[as_in_sglang])
    install(app, args := KevlarArgs(cors_allowed_origins=origins), NoMetrics(), slots_for(args, NoMetrics()))
    answer = await Exchange(app, "POST", "/generate", headers={"origin": "http://page", "cookie": "a=b"}).end()
    assert (answer.status, answer.headers.get("access-control-allow-credentials")) == (200, allowed)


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
