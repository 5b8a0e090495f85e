"""The ASGI middleware that relays requests to external workers. Requests for the router itself pass on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common import model_cards
from sglang_kevlar.http_common.body_limit import BodyBudget, again, declared_length, memory_for_bodies
from sglang_kevlar.http_common.error_formats import refusal
from sglang_kevlar.http_common.routing_hints import chosen_group, routing_key, routing_key_in
from sglang_kevlar.observability.metrics import RelayReason
from sglang_kevlar.router.relay import (
    adapter_routes,
    crash_guards,
    load_report,
    paths,
    version_constraint,
    worker_secrets,
)
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.request import RelayJob
from sglang_kevlar.router.relay.route_table import KEYLESS_PREFIXES, FindEndpoint, RouteKind, kind_of
from sglang_kevlar.router.relay.service import Relay
from sglang_kevlar.router.workers.http import parsed

#: A health checker may send a small body, which is ignored.
MAX_IGNORED_BODY_BYTES = 64 << 10
_AMBIGUOUS_PATH = (
    "the request's path has an empty segment, a dot segment or a special character, so a worker or its proxy could "
    "take it for another route: send the route's plain path"
)


class RelayMiddleware:
    """It goes inside the key check, and outside everything that reads or changes responses.

    `token_mode.middleware` overrides the methods that decide whether SGLang's application serves a request instead.
    """

    def __init__(self, app: ASGIApp, args: KevlarArgs, relay: Relay, find_endpoint: FindEndpoint) -> None:
        self.app = app
        self._only_routes = args.only_routes
        self._bodies = BodyBudget(args.max_payload_size, memory_for_bodies() if args.only_routes else None)
        if args.relay_memory is None:
            relay.settings.budget.share_with(self._bodies)
        self._relay = relay
        self._find_endpoint = find_endpoint

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] == "OPTIONS":  # a browser's CORS preflight
            await self.app(scope, receive, send)
            return
        routing_key.set(routing_key_in(scope["headers"]))
        chosen_group.set(None)  # an earlier request on this connection may have left a value
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path == "/get_loads":
            await self._loads()(scope, receive, send)
            return
        endpoint = scope["endpoint"] = self._find_endpoint(scope)  # errors are written in the format of the endpoint
        kind = kind_of(endpoint, path, self._only_routes)
        try:
            if kind is not RouteKind.OWN and not paths.is_unambiguous(path):
                raise RefusedError(400, _AMBIGUOUS_PATH)
            if kind is RouteKind.SINGLE_WORKER_ADMIN:
                raise self._applies_to_one_worker(path)
            if kind is RouteKind.OWN and not self._only_routes:  # a server's own routes may take weights
                await self.app(scope, receive, send)
            elif path.startswith(KEYLESS_PREFIXES):  # anybody may call these, and none has a use for a body
                if (declared_length(scope) or 0) > MAX_IGNORED_BODY_BYTES:
                    raise RefusedError(413, f"{path} takes no request body")
                await self._serve(kind, scope, path, b"", receive, send)
            else:
                async with self._bodies.read(receive, declared_length(scope)) as body:
                    await self._serve(kind, scope, path, body, receive, send)
        except RefusedError as refused:
            await refusal(scope, refused.failure)(scope, receive, send)

    async def _serve(self, kind: RouteKind, scope: Scope, path: str, body: bytes, receive: Receive, send: Send) -> None:
        if kind is RouteKind.OWN:
            await self.app(scope, again(body, receive), send)
        elif kind is RouteKind.INFERENCE:
            await self._serve_inference(scope, path, body, receive, send)
        else:
            await self._serve_other(kind, HttpRequest.of(scope, body, parsed(body)), scope, receive, send)

    async def _serve_other(
        self, kind: RouteKind, request: HttpRequest, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if kind is RouteKind.WORKER_INFO:
            if scope["endpoint"].name in worker_secrets.ENDPOINTS:
                send = _rewriting(send, worker_secrets.redacted)
            elif scope["endpoint"].name == "get_loads" and (held := self._relay.held):
                if not self._relay.serving():
                    report, media_type = load_report.without_workers(held, request.target)
                    return await Response(report, media_type=media_type)(scope, receive, send)
                send = _rewriting(send, partial(load_report.with_held, held=held))
            elif scope["endpoint"].name in model_cards.ROUTES.values():
                send = _rewriting(send, partial(model_cards.with_present_limit, limits=self._relay.limits))
            if scope["endpoint"].name == "available_models":
                send = _rewriting(send, partial(adapter_routes.with_fleet_adapters, adapters=self._relay.adapters))
            elif scope["endpoint"].name == "retrieve_model" and (card := self._adapter_card(request)) is not None:
                return await card(scope, receive, send)
            has_limits = scope["endpoint"].name in (*worker_secrets.ENDPOINTS, *model_cards.ROUTES.values())
            await self._relay.to_one(RelayJob(request, None, wants_largest=has_limits), scope, receive, send)
        elif kind is RouteKind.ADAPTER_CHANGE:
            is_load = scope["endpoint"].name == "load_lora_adapter"
            response = await adapter_routes.change(self._relay.adapters, request, is_load)
            await response(scope, receive, send)
        elif kind is RouteKind.UNKNOWN:
            job = RelayJob(request, "route", is_idempotent=request.method in (b"GET", b"HEAD"))
            await self._relay.to_one(job, scope, receive, send)
        elif scope["endpoint"].name == "abort_request":
            await self._abort(request, scope, receive, send)
        else:
            await self._broadcast(request, scope, receive, send)

    # ---- what token mode overrides -------------------------------------------------------------------------------

    @property
    def _vocab_size(self) -> int | None:
        """Of the workers' model; None if it is unknown."""
        return None

    async def _serve_inference(self, scope: Scope, path: str, body: bytes, receive: Receive, send: Send) -> None:
        await self._relay.to_one(self._job(scope, body, parsed(body), "standalone"), scope, receive, send)

    async def _abort(self, request: HttpRequest, scope: Scope, receive: Receive, send: Send) -> None:
        """Abort a request by its id. An abort of all would also end those that other routers have sent."""
        if aborts_all(request):
            raise self._applies_to_one_worker(request.path)
        await self._broadcast(request, scope, receive, send)

    async def _after_broadcast(self, request: HttpRequest, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond to a request that all workers have executed."""
        await PlainTextResponse("Done by all workers.\n")(scope, receive, send)

    # ---- shared --------------------------------------------------------------------------------------------------

    def _job(
        self, scope: Scope, body: bytes, fields: object, reason: RelayReason, group: int | None = None
    ) -> RelayJob:
        """``fields``: ``body``, parsed. Raises RefusedError for a request that would crash a worker, or whose version
        constraint no worker would enforce."""
        request = HttpRequest.of(scope, body, fields)
        if request.path in crash_guards.PATHS:
            if (problem := crash_guards.problem(fields, self._vocab_size)) is not None:
                raise RefusedError(400, problem)
            if crash_guards.repair(fields):
                request.body = msgspec.json.encode(fields)
        if not version_constraint.has_constraint(request.fields):
            return RelayJob(request, reason, group=group)
        self._relay.enforcing_workers.require_one()
        return RelayJob(request, reason, group=group, constraint=self._relay.enforcing_workers)

    async def _broadcast(self, request: HttpRequest, scope: Scope, receive: Receive, send: Send) -> None:
        if problems := await self._relay.to_all(request):
            text = "".join(f"{url}: {problem}\n" for url, problem in problems.items())
            await PlainTextResponse(f"Failed on some workers.\n{text}", 500)(scope, receive, send)
        else:
            await self._after_broadcast(request, scope, receive, send)

    def _adapter_card(self, request: HttpRequest) -> JSONResponse | None:
        if request.method != b"GET" or not (serving := self._relay.serving()):
            return None
        name = request.path.removeprefix("/v1/models/")
        return adapter_routes.card_of(name, self._relay.adapters, serving[0].server.served_name)

    def _loads(self) -> JSONResponse:
        """The response to /get_loads, in sglang-router's format."""
        workers = self._relay.workers.values()
        return JSONResponse({"workers": [{"worker": each.url, "load": self._relay.load(each)} for each in workers]})

    def _applies_to_one_worker(self, path: str) -> RefusedError:
        urls = ", ".join(worker.url for worker in self._relay.workers.values())
        return RefusedError(400, f"{path} applies to a single worker: send it to each of {urls}")


def aborts_all(request: HttpRequest) -> bool:
    """SGLang treats an empty rid as all requests."""
    return not request.fields.get("rid") or bool(request.fields.get("abort_all"))


def _rewriting(send: Send, rewrite: Callable[[bytes], bytes]) -> Send:
    """Wrap ``send``. The relay sends a response that is no stream as one message, after its start."""
    held: list[Message] = []

    async def send_rewritten(message: Message) -> None:
        if message["type"] == "http.response.start":
            held.append(message)
            return
        if held:
            start, body = held.pop(), message.get("body", b"")
            if (changed := rewrite(body)) != body:
                start = {**start, "headers": [each for each in start["headers"] if each[0] != b"content-length"]}
                message = {**message, "body": changed}
            await send(start)
        await send(message)

    return send_rewritten
