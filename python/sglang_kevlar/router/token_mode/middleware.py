"""Sends each request of a frontend with external workers to SGLang's application, or to the relay."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from sglang.srt.utils.auth import AuthLevel
from starlette.middleware import Middleware
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common.body_limit import again
from sglang_kevlar.http_common.routing_hints import chosen_group
from sglang_kevlar.router.relay import worker_secrets
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.middleware import RelayMiddleware, aborts_all
from sglang_kevlar.router.relay.route_table import Endpoint, FindEndpoint
from sglang_kevlar.router.relay.service import Relay
from sglang_kevlar.router.relay.standalone import sglang_routes
from sglang_kevlar.router.token_mode.compatibility import WorkerCompatibility
from sglang_kevlar.router.token_mode.first_try import FirstTry
from sglang_kevlar.router.token_mode.mode_rules import (
    ModeRules,
    field_reason,
    is_better_relayed,
    may_have_field,
    needs_record,
)
from sglang_kevlar.router.workers.http import parsed
from sglang_kevlar.server.middleware import in_openai_form
from sglang_kevlar.upstream.adapter import http_api


class TokenModeMiddleware(RelayMiddleware):
    def __init__(
        self, app: ASGIApp, args: KevlarArgs, relay: Relay, find_endpoint: FindEndpoint, workers: WorkerCompatibility
    ) -> None:
        super().__init__(app, args, relay, find_endpoint)
        self._compatibility = workers
        self._rules = workers.rules

    @property
    def _vocab_size(self) -> int | None:
        return self._compatibility.vocab_size

    async def _serve_inference(self, scope: Scope, path: str, body: bytes, receive: Receive, send: Send) -> None:
        rules, endpoint = self._rules, scope["endpoint"].name
        reason, relay_fields = rules.route_reason(endpoint), rules.relay_fields(endpoint, path)
        may_need_record = self._may_need_record(path, body)
        if reason is None and not (relay_fields or rules.prefers_relay or may_need_record):
            await self._parse_here(scope, again(body, receive), send)
            return
        needs_fields = (
            reason is not None or rules.prefers_relay or may_need_record or may_have_field(body, relay_fields)
        )
        request = HttpRequest.of(scope, body, parsed(body) if needs_fields else None)
        reason, group = reason or field_reason(request.fields, relay_fields), None
        if reason == "settings" and (worker := self._relay.choose()) is not None:
            # The workers differ, so the mode depends on the worker.
            group = worker.group
            reason = None if self._compatibility.has_same_settings(worker.http.url) else reason
        if reason is None and rules.prefers_relay and self._is_better_relayed(request):
            reason = "release"
        if reason is None and may_need_record and self._needs_record(request):
            reason = "record"
        if reason is None:
            chosen_group.set(group)
            await self._parse_here(scope, again(body, receive), send)
        else:
            await self._relay.to_one(self._job(scope, body, request.fields, reason, group), scope, receive, send)

    def _may_need_record(self, path: str, body: bytes) -> bool:
        may_relay = self._rules.may_relay_for_record and self._only_routes
        if not (may_relay and self._relay.settings.all_write_records()):
            return False
        return path.startswith("/api/") or may_have_field(body, ["stream"])  # Ollama's routes stream by default

    def _needs_record(self, request: HttpRequest) -> bool:
        facts = next((channel.server for channel in self._relay.serving()), None)
        return needs_record(request, facts, self._compatibility.sampling_defaults)

    def _is_better_relayed(self, request: HttpRequest) -> bool:
        facts = self._compatibility.other_release_facts
        if facts is not None:
            # Only the facts of a channel have the fields of the worker's routes.
            serving = (channel.server for channel in self._relay.serving())
            facts = next((one for one in serving if one.version == facts.version), facts)
        return facts is not None and is_better_relayed(request, facts, self._relay.settings)

    async def _parse_here(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the request in token mode. If the router's SGLang refuses it, a worker decides."""
        first = FirstTry(receive, send, self._response_headers)
        endpoint = scope["endpoint"]
        if any(name == b"idempotency-key" for name, _ in scope["headers"]):
            await self.app(scope, receive, first.send_with_headers)
            return
        await first.run(self.app, scope)
        if not first.refusal:
            return
        job = None
        if first.body is not None and not self._rules.has_own_limits and self._relay.serving():
            with suppress(RefusedError):
                job = self._job(scope, first.body, parsed(first.body), "refused")
        if job is None:
            await first.release()
        else:
            await self._relay.to_one(job, {**scope, "endpoint": endpoint}, receive, _with_errors_in_openai_form(send))

    def _response_headers(self) -> Sequence[tuple[bytes, bytes]]:
        return [*self._relay.modes.parsed(), *self._compatibility.response_headers]

    async def _abort(self, request: HttpRequest, scope: Scope, receive: Receive, send: Send) -> None:
        """Abort this router's requests, but none that other routers have sent to the same workers."""
        if not self._rules.unread.all and (aborts_all(request) or not self._relay.responses):
            await self.app(scope, again(request.body, receive), send)
        else:
            await super()._abort(request, scope, receive, send)

    async def _after_broadcast(self, request: HttpRequest, scope: Scope, receive: Receive, send: Send) -> None:
        is_abort = scope["endpoint"].name == "abort_request"
        concerns_frontend = not self._rules.unread.all if is_abort else not self._only_routes
        if concerns_frontend:
            await self.app(scope, again(request.body, receive), send)
        else:
            await super()._after_broadcast(request, scope, receive, send)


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


class ApplicationEndpoints:
    """Finds a request's endpoint among the routes of SGLang's application."""

    def __init__(self, routes: Sequence[BaseRoute]) -> None:
        self._routes = routes
        self._found: dict[tuple[str, str], Endpoint] = {}

    def find(self, scope: Scope) -> Endpoint | None:
        key = (scope["method"], scope["path"])
        if (known := self._found.get(key)) is not None:
            return known
        for route in self._routes:
            match, child = route.matches(scope)
            if match is Match.FULL:
                is_admin = http_api.auth_level(route) is not AuthLevel.NORMAL
                found = Endpoint(getattr(child.get("endpoint"), "__name__", ""), is_admin)
                if getattr(route, "path", None) == scope["path"]:  # bounds the cache by the number of routes
                    self._found[key] = found
                return found
        # Starlette redirects to the path without the trailing slash.
        bare = scope["path"].rstrip("/")
        if bare not in ("", scope["path"]):
            return self.find({**scope, "path": bare})
        # A worker may have routes that this application lacks: admin routes, for which no admin key was asked, and
        # routes whose responses have its keys.
        path = bare.removeprefix(scope.get("root_path", ""))
        if sglang_routes.is_admin_path(path):
            return Endpoint("", is_admin=True)
        of_worker = sglang_routes.endpoint_of(path)
        has_secrets = of_worker is not None and of_worker.name in worker_secrets.ENDPOINTS
        return of_worker if has_secrets and scope["method"] == "GET" else None


def install(app: Any, plan: LaunchPlan, relay: Relay) -> WorkerCompatibility:
    """Add the middleware to SGLang's application, after all routes have been added."""
    args = plan.kevlar
    rules = ModeRules(
        plan.unread, plan.has_own_limits, plan.has_own_settings, is_token_forced=args.router_mode == "token"
    )
    compatibility = WorkerCompatibility(rules, relay.workers, plan.worker_settings, args.only_routes)
    find = ApplicationEndpoints(app.router.routes).find
    app.user_middleware.insert(
        0, Middleware(TokenModeMiddleware, args=args, relay=relay, find_endpoint=find, workers=compatibility)
    )
    return compatibility
