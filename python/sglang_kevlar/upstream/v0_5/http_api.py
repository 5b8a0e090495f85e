"""See `v1_0.http_api`. SGLang 0.5 notes the auth level on the endpoint function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sglang.srt.utils import auth
from sglang.srt.utils.auth import AuthLevel

from sglang_kevlar.upstream.v0_5.flags_api import IS_0_5_21

SERVER_INFO_MODULE = "sglang.srt.entrypoints.http_server" if IS_0_5_21 else "sglang.srt.utils.common"
HTTP_METRICS_MODULE = "sglang.srt.utils.common" if IS_0_5_21 else "sglang.srt.observability.http_request_metrics"
SAGEMAKER_ENDPOINT = "sagemaker_chat_completions"
#: A batch of embeddings needs a list of rids.
PATHS_WITHOUT_RID = ("/v1/messages", "/api/chat", "/api/generate")
SERVER_INFO_ROUTES = {"/server_info": "server_info", "/get_server_info": "get_server_info"}

_forced_paths: set[str] = set()


def auth_level(route: Any) -> AuthLevel:
    return getattr(getattr(route, "endpoint", None), "_auth_level", AuthLevel.NORMAL)


def add_admin_route(
    app: Any, path: str, endpoint: Callable[..., Any], *, changes_weights: bool = False, **options: Any
) -> None:
    if changes_weights:
        _forced_paths.add(path)
    app.add_api_route(path, auth.auth_level(AuthLevel.ADMIN_OPTIONAL)(endpoint), **options)


def take_over_admin_rule(app: Any) -> tuple[set[str], set[str]]:
    """SGLang 0.5 leaves its weight updates to clients unless it has an admin key."""
    admin_paths = {route.path for route in app.routes if auth_level(route) is not AuthLevel.NORMAL}
    return set(_forced_paths), admin_paths - _forced_paths


def keep_key_check_outermost(app: Any) -> None:
    """SGLang 0.5 adds the check last."""


def check_keys(app: Any, api_key: str | None, admin_api_key: str | None) -> None:
    auth.add_api_key_middleware(app, api_key=api_key, admin_api_key=admin_api_key)


def event_endpoints(events: Any) -> dict[str, str | None]:
    return {"kv_endpoint": events.endpoint, "replay_endpoint": events.replay_endpoint}
