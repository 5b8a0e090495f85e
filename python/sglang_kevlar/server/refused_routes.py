"""Returns 501 on the admin routes of SGLang that would leave worker groups different from each other.

These are the routes that `upstream.state` lists as refused, and the admin routes of a newer release that it does not
list at all.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from fastapi import FastAPI, Request, Response
from fastapi.routing import APIRoute
from sglang.srt.utils.auth import AuthLevel

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.upstream import state
from sglang_kevlar.upstream.adapter import http_api


def install(app: FastAPI) -> None:
    for place, route in enumerate(app.router.routes):
        if not isinstance(route, APIRoute) or not route.endpoint.__module__.startswith("sglang."):
            continue
        is_admin = http_api.auth_level(route) is not AuthLevel.NORMAL
        if is_admin and (reason := state.why_refused("routes", route.path)) is not None:
            refuse = _refusal(f"{route.path} is not served: {reason}")
            app.router.routes[place] = APIRoute(route.path, refuse, methods=route.methods, name=route.name)


def _refusal(message: str) -> Callable[[Request], Awaitable[Response]]:
    async def refuse(request: Request) -> Response:
        return own_refusal(Failure(501, message, "invalid"))

    return refuse
