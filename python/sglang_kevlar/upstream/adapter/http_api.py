"""Who may call which route of SGLang's HTTP application.

SGLang keeps the auth level of each route in a table of paths. A path that is missing there is open to every client.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sglang.srt.utils import auth
from sglang.srt.utils.auth import AuthLevel

from sglang_kevlar.upstream.adapter import is_1_0_1
from sglang_kevlar.upstream.releases import UpstreamMismatchError, how_to_install

#: the name of the endpoint function of ``/invocations``
SAGEMAKER_ENDPOINT = "sagemaker_invocations"
#: the routes that report the server's flags: path -> name of the endpoint function
SERVER_INFO_ROUTES = {"/server_info": "server_info"}

if is_1_0_1():
    SERVER_INFO_ROUTES["/get_server_info"] = "get_server_info"
else:
    # Probes send no key. SGLang 1.0.1 needs none below /ready, and later releases list each path.
    auth.PROBE_PATHS |= {"/ready/frontend"}

#: the paths that were ``ADMIN_FORCE`` before `take_over_admin_rule`
_forced_paths: set[str] = set()


def auth_level(route: Any) -> AuthLevel:
    """The auth level of a route of the application. An included router has no path, and counts as a client's."""
    return auth.AUTH_LEVELS.get(getattr(route, "path", ""), AuthLevel.NORMAL)


def add_admin_route(
    app: Any, path: str, endpoint: Callable[..., Any], *, changes_weights: bool = False, **options: Any
) -> None:
    """Add a route on which SGLang's key check takes the admin key, and not the API key.

    ``changes_weights``: the route needs an admin, as SGLang's weight updates do. ``options`` are those of FastAPI's
    ``add_api_route``.
    """
    auth.AUTH_LEVELS[path] = AuthLevel.ADMIN_FORCE if changes_weights else AuthLevel.ADMIN_OPTIONAL
    app.add_api_route(path, endpoint, **options)


def take_over_admin_rule(app: Any) -> tuple[set[str], set[str]]:
    """Return the paths that need an admin, and those that need the admin key only if there is one.

    From now on SGLang treats the former like the latter, so the caller must refuse those who are no admin. Call this
    when the application has all its routes.
    """
    _forced_paths.update(path for path, level in auth.AUTH_LEVELS.items() if level is AuthLevel.ADMIN_FORCE)
    auth.AUTH_LEVELS.update(dict.fromkeys(_forced_paths, AuthLevel.ADMIN_OPTIONAL))
    admin_paths = {path for path, level in auth.AUTH_LEVELS.items() if level is not AuthLevel.NORMAL}
    return set(_forced_paths), admin_paths - _forced_paths


def keep_key_check_outermost(app: Any) -> None:
    """Let the key check run before all other middleware, also before what is added to ``app`` later.

    SGLang adds the check when its application is imported, so our middleware would otherwise respond without a key.
    """
    build = app.build_middleware_stack

    def build_in_order() -> Any:
        app.user_middleware.sort(key=lambda middleware: middleware.cls.__module__ != auth.__name__)
        if app.user_middleware[0].cls.__module__ != auth.__name__:
            raise UpstreamMismatchError(
                f"SGLang's application has no key check from {auth.__name__}.\n{how_to_install()}"
            )
        return build()

    app.build_middleware_stack = build_in_order


def check_keys(app: Any, api_key: str | None, admin_api_key: str | None) -> None:
    """Add SGLang's key check to an application that is not SGLang's own."""
    auth.add_api_key_middleware(app, get_keys=lambda: (api_key, admin_api_key))


def event_endpoints(events: Any) -> dict[str, str | None]:
    """The addresses in a ``KVEventsConfig`` that the load's ports avoid, as arguments of ``resolve_load_pub_range``."""
    endpoints = {"kv_endpoint": events.endpoint, "replay_endpoint": events.replay_endpoint}
    return endpoints if is_1_0_1() else {**endpoints, "snapshot_endpoint": events.snapshot_endpoint}
