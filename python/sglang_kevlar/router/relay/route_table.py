"""Classifies the routes of SGLang's API by what a router does with them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias

from starlette.types import Scope


class RouteKind(Enum):
    #: served by the router itself
    OWN = auto()
    #: runs the model or its tokenizer, and may be sent twice
    INFERENCE = auto()
    #: describes a worker; one of them responds
    WORKER_INFO = auto()
    #: every worker must execute it
    BROADCAST = auto()
    #: loads or unloads a LoRA adapter on all workers, also on later ones
    ADAPTER_CHANGE = auto()
    #: would change one worker and not the others, and is refused
    SINGLE_WORKER_ADMIN = auto()
    #: a route of a later SGLang release or of a plugin
    UNKNOWN = auto()


@dataclass(frozen=True)
class Endpoint:
    """One of SGLang's endpoints. It is identified by its function's name, because settings can change the paths."""

    name: str
    is_admin: bool = False

    @property
    def __name__(self) -> str:
        """So that it can stand for the function in ``scope["endpoint"]`` (`http_common.error_formats.framing_of`)."""
        return self.name


#: returns the endpoint of a request, or None if it is unknown
FindEndpoint: TypeAlias = Callable[[Scope], Endpoint | None]

WORKER_INFO_ENDPOINTS = (
    "server_info",
    "get_server_info",
    "model_info",
    "get_model_info",
    "available_models",
    "retrieve_model",
    "ollama_tags",
    "ollama_show",
    "get_loads",
    "health_of_worker",
)
BROADCAST_ENDPOINTS = ("flush_cache", "abort_request")
ADAPTER_ENDPOINTS = ("load_lora_adapter", "unload_lora_adapter")
#: the admin endpoints that apply to a frontend with SGLang itself
FRONTEND_ADMIN_ENDPOINTS = ("configure_logging", "freeze_gc_async", "set_trace_level")
#: Admin routes of later SGLang releases. They pause a worker or change its weights.
LATER_ADMIN_PREFIXES = ("/checkpoint/", "/plugin_weight_update", "/unified-cache/")
_OWN_PREFIXES = ("/kevlar", "/metrics", "/workers", "/ready", "/docs", "/redoc", "/openapi.json")
#: SGLang asks for no key on any path that begins with one of these.
KEYLESS_PREFIXES = ("/health", "/liveness", "/ready", "/metrics")


def kind_of(endpoint: Endpoint | None, path: str, only_routes: bool) -> RouteKind:
    """``only_routes``: all worker groups are external workers."""
    if path.startswith(_OWN_PREFIXES):
        return RouteKind.OWN
    if path.startswith(LATER_ADMIN_PREFIXES):
        return RouteKind.SINGLE_WORKER_ADMIN
    if endpoint is None:
        return RouteKind.OWN if path.startswith(KEYLESS_PREFIXES) else RouteKind.UNKNOWN
    if endpoint.name in BROADCAST_ENDPOINTS:
        # With a trailing slash, SGLang's key check sees no admin route, and a worker would only redirect.
        return RouteKind.OWN if path.endswith("/") else RouteKind.BROADCAST
    if endpoint.name in ADAPTER_ENDPOINTS and only_routes and not path.endswith("/"):
        return RouteKind.ADAPTER_CHANGE
    if endpoint.is_admin:
        return RouteKind.OWN if endpoint.name in FRONTEND_ADMIN_ENDPOINTS else RouteKind.SINGLE_WORKER_ADMIN
    if not only_routes:
        return RouteKind.OWN
    return RouteKind.WORKER_INFO if endpoint.name in WORKER_INFO_ENDPOINTS else RouteKind.INFERENCE
