"""The routes that every frontend has, with SGLang or without: readiness, status, the dashboard and maintenance."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Protocol, TypeAlias

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse, Response

from sglang_kevlar.config.plan import DRAIN_GRACE_S
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.group_lifecycle import DrainOwner
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.observability import dashboard

#: longest grace period of a drain
MAX_GRACE_S = 86_400.0


class AdminApi(Protocol):
    """What the routes need of a frontend. `http_common.group_admin` documents the methods."""

    #: SGLang's name for whether an operator has paused generation
    is_pause: bool

    def serves(self) -> bool: ...

    def kevlar_status(self) -> dict[str, Any]: ...

    def kevlar_history(self, instance: str | None, after: int) -> dict[str, Any]: ...

    async def drain_group(self, group: int, grace: float) -> None: ...

    async def undrain_group(self, group: int, owner: DrainOwner) -> None: ...

    async def restart_group(self, group: int) -> None: ...


class AddAdminRoute(Protocol):
    def __call__(self, app: Any, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        """Add a route that needs the admin key if there is one. ``options``: of FastAPI's ``add_api_route``."""


def install(app: FastAPI, source: AdminApi, takes_requests: Callable[[], bool], add_admin_route: AddAdminRoute) -> None:
    """``takes_requests``: false during startup and shutdown.

    The routes are added individually and not as a router, because SGLang's key check reads the auth level only from
    the app's own routes.
    """

    async def ready() -> Response:
        return status_response(takes_requests() and source.serves() and not source.is_pause)

    async def frontend_ready() -> Response:
        return status_response(takes_requests())

    async def kevlar_status() -> Response:
        return JSONResponse(source.kevlar_status())

    async def kevlar_history(instance: str = "", after: int = -1) -> Response:
        return JSONResponse(source.kevlar_history(instance, after))

    app.add_api_route("/ready", ready, methods=["GET"])
    app.add_api_route(FRONTEND_READY, frontend_ready, methods=["GET"])
    app.add_api_route("/kevlar/status", kevlar_status, methods=["GET"])
    app.add_api_route("/kevlar/history", kevlar_history, methods=["GET"])
    dashboard.install(app)

    async def drain(group: int, query: Mapping[str, str]) -> None:
        if unknown := sorted(query.keys() - {"grace"}):
            raise HTTPException(400, f"{unknown[0][:64]!r} is not known; there is only grace")
        await source.drain_group(group, grace_of(query))

    async def undrain(group: int, query: Mapping[str, str]) -> None:
        if (owner := query.get("owner", "operator")) not in ("operator", "audit"):
            raise HTTPException(400, f"owner: must be operator or audit, got {owner[:64]!r}")
        await source.undrain_group(group, "audit" if owner == "audit" else "operator")

    async def restart(group: int, query: Mapping[str, str]) -> None:
        await source.restart_group(group)

    for act in (drain, undrain, restart):
        maintain = _maintenance(act.__name__, act)
        add_admin_route(app, f"/kevlar/groups/{{group}}/{act.__name__}", maintain, methods=["POST"])


def status_response(is_ok: bool) -> Response:
    return Response(status_code=HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE)


def grace_of(given: Mapping[str, Any], default: float = DRAIN_GRACE_S) -> float:
    """The grace period in seconds, in which requests may finish on their group. Raises HTTPException."""
    value = given.get("grace")
    try:
        seconds = default if value is None else float(value)
    except (TypeError, ValueError):
        seconds = -1.0
    if not 0 <= seconds <= MAX_GRACE_S:
        raise HTTPException(400, f"grace: must be 0 to {MAX_GRACE_S:g} seconds, got {str(value)[:64]!r}")
    return seconds


_Act: TypeAlias = Callable[[int, Mapping[str, str]], Awaitable[None]]


def _maintenance(action: str, act: _Act) -> Callable[[str, Request], Awaitable[Response]]:
    async def maintain(group: str, request: Request) -> Response:
        try:
            if not (group.isascii() and group.isdigit() and len(group) < 10):
                raise HTTPException(404, f"there is no worker group {group[:64]!r}")
            await act(int(group), request.query_params)
        except HTTPException as error:
            return error_response(error)
        return JSONResponse({"group": int(group), "action": action}, HTTPStatus.ACCEPTED)

    return maintain


def error_response(error: HTTPException) -> Response:
    return own_refusal(Failure(error.status_code, str(error.detail), "invalid"))
