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
from sglang_kevlar.router.relay.route_table import Endpoint, Handling, RouteTable, relay_reason
from sglang_kevlar.router.relay.targets import RelayTarget, RelayTargets
from sglang_kevlar.server.body_limit import BodyBudget, again
from sglang_kevlar.server.error_formats import refusal
from sglang_kevlar.server.middleware import in_openai_form
from sglang_kevlar.server.routing_hints import chosen_group, routing_key

_KEY = b"x-smg-routing-key"


class RelayMiddleware:
    def __init__(
        self,
        app: ASGIApp,
        route_table: RouteTable,
        relay: Relay,
        bodies: BodyBudget,
        compatibility: WorkerCompatibility,
    ) -> None:
        self.app = app
        self._compatibility = compatibility
        self._bodies = bodies
        self._route_table = route_table
        self._relay = relay

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] == "OPTIONS":  # a browser's CORS preflight
            await self.app(scope, receive, send)
            return
        routing_key.set(next((value.decode("latin-1") for name, value in scope["headers"] if name == _KEY), None))
        chosen_group.set(None)  # an earlier request on this connection may have left a value
        endpoint = self._route_table.endpoint(scope)
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path == "/get_loads":
            await self._loads()(scope, receive, send)
            return
        decision = self._route_table.of(endpoint, path)
        relay_fields = self._route_table.relay_fields(endpoint, path) if decision.handling is Handling.HERE else {}
        known = _with_endpoint(scope, endpoint)
        try:
            if decision.handling is Handling.HERE and not relay_fields:
                await self._serve_locally(scope, path, endpoint, receive, send)
                return
            if decision.handling is Handling.REFUSED:
                await self._refuse(known, receive, send)
                return
            async with self._bodies.read(receive) as body:
                if decision.handling is Handling.ALL and endpoint is not None and endpoint.name == "abort_request":
                    await self._abort(known, body, receive, send, endpoint)
                elif decision.handling is Handling.ALL:
                    await self._broadcast(scope, body, receive, send, endpoint)
                elif (why := decision.unprotected or relay_reason(body, relay_fields)) == "settings":
                    await self._serve_or_relay_by_worker(scope, path, endpoint, body, receive, send)
                elif why is not None or decision.handling is Handling.ONE:
                    await self._to_one(known, path, body, receive, send, why)
                else:
                    await self._serve_locally(scope, path, endpoint, again(body, receive), send)
        except RefusedError as full:
            await refusal(known, full.failure)(known, receive, send)

    async def _serve_or_relay_by_worker(
        self, scope: Scope, path: str, endpoint: Endpoint | None, body: bytes, receive: Receive, send: Send
    ) -> None:
        """Choose the worker first, because workers differ. The frontend parses the request if their settings match."""
        workers = self._relay.servers.in_order(routing_key.get())
        if workers and self._compatibility.has_same_settings(workers[0]):
            chosen_group.set(workers[0].server.id)
            await self._serve_locally(scope, path, endpoint, again(body, receive), send)
        else:
            await self._to_one(_with_endpoint(scope, endpoint), path, body, receive, send, "settings", workers)

    async def _serve_locally(
        self, scope: Scope, path: str, endpoint: Endpoint | None, receive: Receive, send: Send
    ) -> None:
        """Serve the request in the frontend. If the frontend's SGLang refuses it, a worker decides."""
        is_resumable = any(name == b"idempotency-key" for name, _ in scope["headers"])
        if not self._route_table.asks_worker_after_refusal(path) or is_resumable:
            await self.app(scope, receive, send)
            return
        first = FirstTry(receive, send, self._compatibility.response_headers)
        await first.run(self.app, scope)
        if not first.refusal:
            return
        body = None
        if first.body is not None and not self._route_table.has_own_limits and self._relay.servers.in_order():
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
        if (problem := crash_guards.problem(request, self._compatibility.vocab_size)) is not None:
            raise RefusedError(400, problem)
        return json.dumps(request).encode() if crash_guards.repair(request) else body

    def _loads(self) -> JSONResponse:
        """The response to /get_loads, in sglang-router's format."""
        servers = self._relay.servers.all
        return JSONResponse({"workers": [{"worker": server.url, "load": server.load} for server in servers]})

    async def _refuse(self, scope: Scope, receive: Receive, send: Send) -> None:
        urls = ", ".join(server.url for server in self._relay.servers.all)
        text = f"{scope['path']} applies to a single worker: send it to each of {urls}"
        await refusal(scope, Failure(400, text, "invalid"))(scope, receive, send)

    async def _abort(self, scope: Scope, body: bytes, receive: Receive, send: Send, endpoint: Endpoint) -> None:
        """Abort this router's requests, but none that other routers have sent to the same workers."""
        everything = not _names_request(body)
        relayed = any(server.running for server in self._relay.servers.all)
        if self._route_table.concerns_frontend(endpoint) and (everything or not relayed):
            await self.app(scope, again(body, receive), send)
        elif everything:
            await self._refuse(scope, receive, send)
        else:
            await self._broadcast(scope, body, receive, send, endpoint)

    async def _broadcast(
        self, scope: Scope, body: bytes, receive: Receive, send: Send, endpoint: Endpoint | None
    ) -> None:
        problems = await self._relay.to_all(scope, body)
        if problems:
            text = "".join(f"{url}: {problem}\n" for url, problem in problems.items())
            await PlainTextResponse(f"Failed on some workers.\n{text}", 500)(scope, receive, send)
        elif self._route_table.concerns_frontend(endpoint):
            await self.app(scope, again(body, receive), send)
        else:
            await PlainTextResponse("Done by all workers.\n")(scope, receive, send)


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


def _names_request(body: bytes) -> bool:
    """Whether this abort call names a request. SGLang treats an empty rid as all requests."""
    try:
        fields = json.loads(body)
    except ValueError:
        return False
    return isinstance(fields, dict) and bool(fields.get("rid")) and not fields.get("abort_all")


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
    max_crashes = min(kevlar.poison_deaths, kevlar.max_redirects + 1)
    relay = Relay(
        RelayTargets(known, load, choose, pairs), kevlar.hold_timeout, kevlar.hold_queue, max_crashes, metrics
    )
    route_table = RouteTable(app.router.routes, plan.unread, kevlar.only_routes, plan.has_own_limits)
    bodies = BodyBudget(kevlar.max_payload_size)
    compatibility = WorkerCompatibility(route_table, relay, plan.worker_settings)
    app.user_middleware.insert(
        0, Middleware(RelayMiddleware, route_table=route_table, relay=relay, bodies=bodies, compatibility=compatibility)
    )
    return compatibility
