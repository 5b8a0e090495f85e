"""Decides which requests the frontend serves itself, and which it relays to external workers."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

import msgspec
from sglang.srt.utils.auth import AuthLevel
from starlette.routing import BaseRoute, Match
from starlette.types import Scope

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.observability.metrics import Unprotected
from sglang_kevlar.router.external.server_info import Fields
from sglang_kevlar.upstream.adapter import http_api

#: SGLang's endpoints are identified by their function names, because settings can change the paths.
_CHAT = """
    openai_v1_chat_completions v1_responses_request anthropic_v1_messages anthropic_v1_count_tokens ollama_chat
    v1_decisions_request systemone_decisions openai_v1_tokenize
""".split()  # noqa: SIM905 - a list literal would be longer
_CHAT_ENDPOINTS = (*_CHAT, http_api.SAGEMAKER_ENDPOINT)
#: Endpoints that describe a worker. The frontend's own response would not be what their users want to know.
_WORKER_INFO = """
    server_info get_server_info model_info get_model_info available_models retrieve_model ollama_tags ollama_show
    get_loads
""".split()  # noqa: SIM905
_PROBES = ("health_generate",)
#: endpoints that every worker must execute
_BROADCAST = ("flush_cache", "abort_request")
#: the admin endpoints that apply to the frontend itself
_FRONTEND_ADMIN = ("configure_logging", "freeze_gc_async", "set_trace_level")
#: Admin routes of later SGLang releases. They pause a worker or change its weights.
_SINGLE_WORKER_ADMIN = ("/checkpoint/", "/plugin_weight_update", "/unified-cache/")
#: The frontend knows these fields, but cannot include them in the requests that it builds for a worker.
_NOT_SENT = ("return_sampling_mask", "positional_embed_overrides", "embed_overrides")
_OWN_PATHS = ("/kevlar", "/metrics", "/workers", "/ready", "/docs", "/redoc", "/openapi.json")


class Handling(Enum):
    HERE = auto()
    #: relayed unchanged to one worker
    ONE = auto()
    #: broadcast to all workers
    ALL = auto()
    #: The request would change one worker and not the others.
    REFUSED = auto()


class RouteDecision(msgspec.Struct, frozen=True):
    handling: Handling
    #: why the request has no failover; None if it needs none
    unprotected: Unprotected | None = None


HERE = RouteDecision(Handling.HERE)


class Endpoint(msgspec.Struct, frozen=True):
    #: the endpoint's handler
    function: Any
    level: AuthLevel

    @property
    def name(self) -> str:
        return getattr(self.function, "__name__", "")


class RouteTable:
    def __init__(
        self, routes: Sequence[BaseRoute], unread: Unparsed, only_routes: bool, has_own_limits: bool = False
    ) -> None:
        """``routes``: of the frontend's application. ``unread``: the request types that the frontend cannot parse.
        ``only_routes``: all worker groups are external workers."""
        self._routes = routes
        self.unread = unread
        #: the request types that the frontend parses with different settings than some worker
        self.outdated = Unparsed()
        #: the request fields that only the workers know, by path
        self.new_fields: Fields = {}
        self.only_routes = only_routes
        #: whether the frontend's refusals are final, because they may come from the operator's limits
        self.has_own_limits = has_own_limits
        self._found: dict[tuple[str, str], Endpoint] = {}

    def endpoint(self, scope: Scope) -> Endpoint | None:
        """The frontend's endpoint for this request, or None if there is none."""
        key = (scope["method"], scope["path"])
        if (known := self._found.get(key)) is not None:
            return known
        for route in self._routes:
            match, child = route.matches(scope)
            if match is Match.FULL:
                function = child.get("endpoint")
                found = Endpoint(function, http_api.auth_level(route))
                if getattr(route, "path", None) == scope["path"]:  # bounds the cache by the number of routes
                    self._found[key] = found
                return found
        # Starlette redirects to the path without the trailing slash.
        bare = scope["path"].rstrip("/")
        return self.endpoint({**scope, "path": bare}) if bare not in ("", scope["path"]) else None

    def of(self, endpoint: Endpoint | None, path: str) -> RouteDecision:
        """How a request is handled, judging by its route alone."""
        if path.startswith(_OWN_PATHS):
            return HERE
        if path.startswith(_SINGLE_WORKER_ADMIN):
            return RouteDecision(Handling.REFUSED)
        if endpoint is None:
            return RouteDecision(Handling.ONE, "route")
        name = endpoint.name
        if name in _BROADCAST:
            return RouteDecision(Handling.ALL)
        if endpoint.level is not AuthLevel.NORMAL:
            return HERE if name in _FRONTEND_ADMIN else RouteDecision(Handling.REFUSED)
        if name in _WORKER_INFO and self.only_routes:
            return RouteDecision(Handling.ONE)
        if self.unread.all:
            return RouteDecision(Handling.ONE, "files")
        if self.unread.chat and name in _CHAT_ENDPOINTS:
            return RouteDecision(Handling.ONE, "chat")
        if name not in _PROBES and (self.outdated.all or (self.outdated.chat and name in _CHAT_ENDPOINTS)):
            return RouteDecision(Handling.ONE, "settings")
        return HERE

    def asks_worker_after_refusal(self, path: str) -> bool:
        """Whether a request that the frontend's own SGLang refuses is relayed to a worker."""
        return self.only_routes and not path.startswith(_OWN_PATHS)

    def concerns_frontend(self, endpoint: Endpoint | None) -> bool:
        """Whether the frontend must execute a broadcast request too, after all workers have."""
        if endpoint is not None and endpoint.name == "abort_request":
            return not self.unread.all
        return not self.only_routes

    def relay_fields(self, endpoint: Endpoint | None, path: str) -> Mapping[str, Unprotected]:
        """The body fields that the frontend cannot parse, each with its reason. See `relay_reason`."""
        if endpoint is None:
            return {}
        relay_fields: dict[str, Unprotected] = dict.fromkeys(self.new_fields.get(path, ()), "field")
        if self.only_routes and path in ("/generate", "/encode"):
            relay_fields |= dict.fromkeys(_NOT_SENT, "field")
        if (self.unread.tools or self.outdated.tools) and endpoint.name in _CHAT_ENDPOINTS:
            relay_fields["tools"] = "tools" if self.unread.tools else "settings"
        return relay_fields


def relay_reason(body: bytes, relay_fields: Mapping[str, Unprotected]) -> Unprotected | None:
    """Why the frontend cannot parse this body; None if it can."""
    if not any(f'"{field}"'.encode() in body for field in relay_fields):
        return None
    try:
        request = json.loads(body)
    except ValueError:
        return None  # the frontend's endpoint reports the invalid JSON
    if not isinstance(request, dict):
        return None
    used = {field for field in relay_fields if request.get(field) not in (None, [])}
    used -= {field for field in _NOT_SENT if not request.get(field)}
    return next((why for field, why in relay_fields.items() if field in used), None)
