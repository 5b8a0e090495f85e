"""The middleware that relays to external workers the requests that the frontend cannot serve itself."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from starlette.middleware import Middleware
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core.failure import Failure, RefusedError
from sglang_kevlar.observability.metrics import NoMetrics, Unprotected
from sglang_kevlar.router.external.http import parsed
from sglang_kevlar.router.external.pd_pairs import PdPairs
from sglang_kevlar.router.external.table import ExternalWorker
from sglang_kevlar.router.relay import crash_guards
from sglang_kevlar.router.relay.compatibility import WorkerCompatibility
from sglang_kevlar.router.relay.first_try import FirstTry
from sglang_kevlar.router.relay.proxy import Relay
from sglang_kevlar.router.relay.route_table import Endpoint, Handling, RouteTable, unread_field
from sglang_kevlar.router.relay.targets import RelayTarget, RelayTargets
from sglang_kevlar.server.body_limit import BodyBudget, again
from sglang_kevlar.server.error_formats import refusal
from sglang_kevlar.server.middleware import in_openai_form
from sglang_kevlar.server.routing_hints import chosen_group, routing_key

_KEY = b"x-smg-routing-key"


class PassThrough:
    def __init__(
        self, app: ASGIApp, ways: RouteTable, relay: Relay, bodies: BodyBudget, side: WorkerCompatibility
    ) -> None:
        self.app = app
        self._side = side
        self._bodies = bodies
        self._ways = ways
        self._relay = relay

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] == "OPTIONS":  # a browser's CORS preflight
            await self.app(scope, receive, send)
            return
        routing_key.set(next((value.decode("latin-1") for name, value in scope["headers"] if name == _KEY), None))
        chosen_group.set(None)  # an earlier request on this connection may have left a value
        endpoint = self._ways.endpoint(scope)
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path == "/get_loads":
            await self._loads()(scope, receive, send)
            return
        decision = self._ways.of(endpoint, path)
        telling = self._ways.telling_fields(endpoint, path) if decision.way is Handling.HERE else {}
        known = _with_endpoint(scope, endpoint)
        try:
            if decision.way is Handling.HERE and not telling:
                await self._here(scope, path, endpoint, receive, send)
                return
            if decision.way is Handling.REFUSED:
                await self._refuse(known, receive, send)
                return
            async with self._bodies.read(receive) as body:
                if decision.way is Handling.ALL and endpoint is not None and endpoint.name == "abort_request":
                    await self._abort(known, body, receive, send, endpoint)
                elif decision.way is Handling.ALL:
                    await self._at_all(scope, body, receive, send, endpoint)
                elif (why := decision.unprotected or unread_field(body, telling)) == "settings":
                    await self._as_its_worker(scope, path, endpoint, body, receive, send)
                elif why is not None or decision.way is Handling.ONE:
                    await self._to_one(known, path, body, receive, send, why)
                else:
                    await self._here(scope, path, endpoint, again(body, receive), send)
        except RefusedError as full:
            await refusal(known, full.failure)(known, receive, send)

    async def _as_its_worker(
        self, scope: Scope, path: str, endpoint: Endpoint | None, body: bytes, receive: Receive, send: Send
    ) -> None:
        """Choose the worker first, because workers differ. The frontend parses the request if their settings match."""
        workers = self._relay.servers.in_order(routing_key.get())
        if workers and self._side.has_same_settings(workers[0]):
            chosen_group.set(workers[0].server.id)
            await self._here(scope, path, endpoint, again(body, receive), send)
        else:
            await self._to_one(_with_endpoint(scope, endpoint), path, body, receive, send, "settings", workers)

    async def _here(self, scope: Scope, path: str, endpoint: Endpoint | None, receive: Receive, send: Send) -> None:
        """Serve the request in the frontend. If the frontend's SGLang refuses it, a worker decides."""
        is_resumable = any(name == b"idempotency-key" for name, _ in scope["headers"])
        if not self._ways.asks_worker_after_refusal(path) or is_resumable:
            await self.app(scope, receive, send)
            return
        first = FirstTry(receive, send, self._side.response_headers)
        await first.run(self.app, scope)
        if not first.refusal:
            return
        body = None
        if first.body is not None and not self._ways.has_own_limits and self._relay.servers.in_order():
            with suppress(RefusedError):
                body = self._made_safe(path, first.body)
        if body is None:
            await first.release()
            return
        known = _with_endpoint(scope, endpoint)
        await self._relay.to_one(known, body, receive, _with_errors_in_openai_form(send), "refused")

    async def _to_one(
        self,
        scope: Scope,
        path: str,
        body: bytes,
        receive: Receive,
        send: Send,
        why: Unprotected | None,
        chosen: Sequence[RelayTarget] = (),
    ) -> None:
        await self._relay.to_one(scope, self._made_safe(path, body), receive, send, why, chosen)

    def _made_safe(self, path: str, body: bytes) -> bytes:
        """The body for a worker. Raises RefusedError if the request is known to crash a worker and cannot be
        repaired."""
        if path not in crash_guards.PATHS:
            return body
        request = parsed(body)
        if (problem := crash_guards.problem(request, self._side.vocab_size)) is not None:
            raise RefusedError(400, problem)
        return json.dumps(request).encode() if crash_guards.repair(request) else body

    def _loads(self) -> JSONResponse:
        """The response to /get_loads, in sglang-router's format."""
        servers = self._relay.servers.all
        return JSONResponse({"workers": [{"worker": server.url, "load": server.load} for server in servers]})

    async def _refuse(self, scope: Scope, receive: Receive, send: Send) -> None:
        urls = ", ".join(server.url for server in self._relay.servers.all)
        text = f"{scope['path']} concerns one server: send it to each of {urls}"
        await refusal(scope, Failure(400, text, "invalid"))(scope, receive, send)

    async def _abort(self, scope: Scope, body: bytes, receive: Receive, send: Send, endpoint: Endpoint) -> None:
        """Abort this router's requests, but none that other routers have sent to the same workers."""
        everything = not _named(body)
        relayed = any(server.running for server in self._relay.servers.all)
        if self._ways.concerns_frontend(endpoint) and (everything or not relayed):
            await self.app(scope, again(body, receive), send)
        elif everything:
            await self._refuse(scope, receive, send)
        else:
            await self._at_all(scope, body, receive, send, endpoint)

    async def _at_all(self, scope: Scope, body: bytes, receive: Receive, send: Send, endpoint: Endpoint | None) -> None:
        problems = await self._relay.to_all(scope, body)
        if problems:
            text = "".join(f"{url}: {problem}\n" for url, problem in problems.items())
            await PlainTextResponse(f"Not done by all servers.\n{text}", 500)(scope, receive, send)
        elif self._ways.concerns_frontend(endpoint):
            await self.app(scope, again(body, receive), send)
        else:
            await PlainTextResponse("Done by all servers.\n")(scope, receive, send)


def _with_endpoint(scope: Scope, endpoint: Endpoint | None) -> Scope:
    """Errors are written in the form of this endpoint (`framing_of`)."""
    return {**scope, "endpoint": None if endpoint is None else endpoint.function}


def _with_errors_in_openai_form(send: Send) -> Send:
    """Rewrite a worker's refusal into the format of the frontend's own errors."""
    held: list[Message] = []

    async def send_or_hold(message: Message) -> None:
        if not held and message.get("status", 0) < 400:
            await send(message)
            return
        held.append(message)
        if message["type"] == "http.response.body" and not message.get("more_body", False):
            for each in in_openai_form(held):
                await send(each)

    return send_or_hold


def _named(body: bytes) -> bool:
    """Whether this abort call names a request. SGLang treats an empty rid as all requests."""
    try:
        order = json.loads(body)
    except ValueError:
        return False
    return isinstance(order, dict) and bool(order.get("rid")) and not order.get("abort_all")


def install(
    app: Any,
    plan: LaunchPlan,
    metrics: NoMetrics,
    known: Mapping[int, ExternalWorker],
    load: Callable[[int], int],
    choose: Callable[[str | None], int | None] = lambda key: None,
    pairs: PdPairs | None = None,
) -> WorkerCompatibility:
    """Add the middleware to SGLang's application, after all routes have been added.

    ``known``, ``load``, ``choose``, ``pairs``: see `RelayTargets`.

    The middleware goes inside SGLang's API key check, and outside everything that reads or changes responses.
    """
    kevlar = plan.kevlar
    deaths = min(kevlar.poison_deaths, kevlar.max_redirects + 1)
    relay = Relay(RelayTargets(known, load, choose, pairs), kevlar.hold_timeout, kevlar.hold_queue, deaths, metrics)
    ways = RouteTable(app.router.routes, plan.unread, kevlar.only_routes, plan.has_own_limits)
    bodies = BodyBudget(kevlar.max_payload_size)
    side = WorkerCompatibility(ways, relay, plan.worker_settings)
    app.user_middleware.insert(0, Middleware(PassThrough, ways=ways, relay=relay, bodies=bodies, side=side))
    return side
