"""Decides whether weight updates, pause and the like need ``--admin-api-key``.

SGLang 1.0 refuses these routes unless the server has an admin key. That protects a server that others can reach. A
server on loopback keeps the rule of SGLang 0.5, where a key is needed only if the server has one, so that local
trainers and scripts keep working.
"""

from __future__ import annotations

import logging
from typing import Any

from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan

logger = logging.getLogger(__name__)

_REMEDY = "Start the server with --admin-api-key KEY, or with --admin-key-optional to allow them without a key."


def is_required(host: str, args: KevlarArgs) -> bool:
    """Whether admin routes are refused while the server has no admin key. ``host`` is the value of ``--host``."""
    hosts = [host, args.admin_host] if args.admin_port else [host]
    return not (args.admin_key_optional or all(map(is_loopback, hosts)))


def install(app: Any, plan: LaunchPlan, server_args: Any, announce: bool) -> None:
    """Call once the application has all its routes. ``announce``: log a warning if routes will be refused."""
    from sglang_kevlar.upstream.adapter import http_api

    http_api.keep_key_check_outermost(app)
    refusal = f"Admin routes are off: other hosts can reach this server, and it has no admin key. {_REMEDY}"
    in_force = http_api.set_admin_key_rule(is_required(server_args.host, plan.kevlar), refusal)
    if in_force and announce and not server_args.admin_api_key and not plan.kevlar.only_routes:
        logger.warning("Weight updates, pause, adapter loading and other admin routes answer 403. %s", _REMEDY)
