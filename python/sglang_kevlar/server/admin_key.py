"""Decides whether weight updates, pause and the like need ``--admin-api-key``.

SGLang 1.0 refuses these routes unless the server has an admin key. That protects a server that others can reach. A
server on loopback keeps the rule of SGLang 0.5, where a key is needed only if the server has one, so that local
trainers and scripts keep working.

A server that has started in place of SGLang's (`config.drop_in`) lets no client do more than SGLang would. It follows
SGLang's rule on loopback too, where a sidecar proxy may forward anybody's requests. Its own routes that change state
need the admin key on both release lines.
"""

from __future__ import annotations

import logging
from http import HTTPStatus
from typing import Any

from starlette.responses import JSONResponse

from sglang_kevlar.config import drop_in
from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan

logger = logging.getLogger(__name__)

_REMEDY = "Start the server with --admin-api-key KEY, or with --admin-key-optional to allow them without a key."


def is_required(host: str, args: KevlarArgs, is_drop_in: bool = False) -> bool:
    """Whether admin routes are refused while the server has no admin key. ``host`` is the value of ``--host``."""
    hosts = [host, args.admin_host] if args.admin_port else [host]
    is_local = all(map(is_loopback, hosts)) and not is_drop_in
    return not (args.admin_key_optional or is_local)


def close_own_routes(app: Any, refusal: str) -> None:
    """Let the admin routes that SGLang does not have answer 403, unless they only read."""
    from sglang.srt.utils.auth import AuthLevel

    from sglang_kevlar.upstream.adapter import http_api

    for route in app.routes:
        is_ours = getattr(getattr(route, "endpoint", None), "__module__", "").startswith("sglang_kevlar.")
        is_admin_route = http_api.auth_level(route) is not AuthLevel.NORMAL
        if is_ours and is_admin_route and route.methods != {"GET"}:
            route.app = JSONResponse({"error": refusal}, HTTPStatus.FORBIDDEN)


def install(app: Any, plan: LaunchPlan, server_args: Any, announce: bool) -> None:
    """Call once the application has all its routes. ``announce``: log a warning if routes will be refused."""
    from sglang_kevlar.upstream.adapter import http_api

    http_api.keep_key_check_outermost(app)
    is_drop_in = drop_in.is_active()
    required = is_required(server_args.host, plan.kevlar, is_drop_in)
    why = "this server has no admin key" if is_drop_in else "other hosts can reach this server, and it has no admin key"
    refusal = f"Admin routes are off: {why}. {_REMEDY}"
    in_force = http_api.set_admin_key_rule(required, refusal)
    if server_args.admin_api_key:
        return
    if is_drop_in and required:
        close_own_routes(app, refusal)
    if in_force and announce and not plan.kevlar.only_routes:
        logger.warning("Weight updates, pause, adapter loading and other admin routes answer 403. %s", _REMEDY)
