"""The /kevlar endpoints, and replacements for SGLang's health endpoints that account for several worker groups."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Protocol, TypeAlias

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse, Response
from sglang.srt.environ import envs
from sglang.srt.managers.tokenizer_manager import ServerStatus

from sglang_kevlar.config.plan import DRAIN_GRACE_S
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.observability import dashboard
from sglang_kevlar.server.error_formats import own_refusal
from sglang_kevlar.server.probe_paths import FRONTEND_READY
from sglang_kevlar.upstream.adapter import http_api

logger = logging.getLogger(__name__)

#: longest grace period of a drain
MAX_GRACE_S = 86_400.0
#: SGLang's routes that we replace: path -> name of the endpoint function
HEALTH_ROUTES = {"/ready": "ready", "/health": "health_generate", "/health_generate": "health_generate"}

#: likewise for the routes that report the server's flags; and the flags that are secret
_SERVER_INFO_ROUTES = {"/server_info": "server_info", "/get_server_info": "get_server_info"}
_SECRET_FLAGS = ("api_key", "admin_api_key", "ssl_keyfile_password")


class AdminApi(Protocol):
    """What the endpoints need of the tokenizer manager. `server.admin_mixin` documents the methods."""

    gracefully_exit: bool
    server_status: ServerStatus

    def serves(self) -> bool: ...

    async def probe_groups(self, timeout: float) -> dict[int, bool]: ...

    def kevlar_status(self) -> dict[str, Any]: ...

    def kevlar_history(self, instance: str | None, after: int) -> dict[str, Any]: ...

    async def drain_group(self, group: int, grace: float) -> None: ...

    async def undrain_group(self, group: int) -> None: ...

    async def restart_group(self, group: int) -> None: ...


async def first_success(probes: Mapping[int, Awaitable[bool]], timeout: float) -> dict[int, bool]:
    """Run each group's probe until one returns True or ``timeout`` seconds pass, then cancel the rest.

    The result is False for a group whose probe failed, raised an exception or was cancelled. A hung group therefore
    does not delay the result while another group works.
    """
    tasks = {asyncio.ensure_future(probe): group for group, probe in probes.items()}
    succeeded = dict.fromkeys(probes, False)
    pending = set(tasks)
    deadline = asyncio.get_running_loop().time() + timeout
    try:
        while pending and not any(succeeded.values()):
            left = deadline - asyncio.get_running_loop().time()
            done, pending = await asyncio.wait(pending, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            for task in done:
                succeeded[tasks[task]] = task.exception() is None and task.result()
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
    return succeeded


class HealthCheck:
    """Decides the status of /ready, /ready/frontend, /health and /health_generate.

    ``timeout`` limits a generation check, in seconds. Concurrent requests share one check, so a burst of probes does
    not load the groups.
    """

    def __init__(self, source: AdminApi, timeout: float) -> None:
        self._source = source
        self._timeout = timeout
        self._probe: asyncio.Task[bool] | None = None

    def takes_requests(self) -> bool:
        """False during startup and shutdown. While no group serves, the frontend still accepts requests and holds
        them."""
        return not self._source.gracefully_exit and self._source.server_status != ServerStatus.Starting

    def serving(self) -> bool:
        """Whether this frontend takes requests and a group serves."""
        return self.takes_requests() and self._source.serves()

    async def generates(self) -> bool:
        """Whether any group generates a token within the timeout.

        Unlike SGLang's check, this does not set ``server_status``: once that is UnHealthy, SGLang drops all requests on
        SIGTERM.
        """
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._run_probe())
        return await asyncio.shield(self._probe)

    async def _run_probe(self) -> bool:
        try:
            # `probe_groups` enforces the timeout itself. The outer timeout is a safety net.
            results = await asyncio.wait_for(self._source.probe_groups(self._timeout), self._timeout + 1)
        except Exception as error:
            logger.error("health check failed: %s: %s", type(error).__name__, error)
            return False
        if not any(results.values()):
            logger.error("health check failed: no group generated a token within %.0f s: %s", self._timeout, results)
            return False
        return True


def install(app: FastAPI, source: AdminApi, health_timeout: float) -> None:
    """Add our routes to SGLang's app, and replace its health routes.

    ``health_timeout`` is SGLang's ``HEALTH_CHECK_TIMEOUT``. Raises RuntimeError if SGLang's health routes are not the
    expected ones. The routes are added individually and not as a router, because SGLang's key check reads the auth
    level only from the app's own routes.
    """
    remove_routes(app, HEALTH_ROUTES)
    check = HealthCheck(source, health_timeout)

    async def ready() -> Response:
        return Response(status_code=HTTPStatus.OK if check.serving() else HTTPStatus.SERVICE_UNAVAILABLE)

    async def frontend_ready() -> Response:
        return Response(status_code=HTTPStatus.OK if check.takes_requests() else HTTPStatus.SERVICE_UNAVAILABLE)

    async def health(request: Request) -> Response:
        if not check.serving():
            return Response(status_code=HTTPStatus.SERVICE_UNAVAILABLE)
        generate = request.url.path.endswith("/health_generate") or envs.SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION.get()
        if not generate or envs.SGLANG_DIAG_BYPASS_HEALTH_GENERATE.get():
            return Response(status_code=HTTPStatus.OK)
        healthy = await check.generates()
        return Response(status_code=HTTPStatus.OK if healthy else HTTPStatus.SERVICE_UNAVAILABLE)

    async def kevlar_status() -> Response:
        return JSONResponse(source.kevlar_status())

    async def kevlar_history(instance: str = "", after: int = -1) -> Response:
        return JSONResponse(source.kevlar_history(instance, after))

    for path in HEALTH_ROUTES:
        app.add_api_route(path, ready if path == "/ready" else health, methods=["GET"])
    app.add_api_route(FRONTEND_READY, frontend_ready, methods=["GET"])
    app.add_api_route("/kevlar/status", kevlar_status, methods=["GET"])
    app.add_api_route("/kevlar/history", kevlar_history, methods=["GET"])
    dashboard.install(app)

    async def drain(group: int, query: Mapping[str, str]) -> None:
        await source.drain_group(group, grace_of(query))

    async def undrain(group: int, query: Mapping[str, str]) -> None:
        await source.undrain_group(group)

    async def restart(group: int, query: Mapping[str, str]) -> None:
        await source.restart_group(group)

    for act in (drain, undrain, restart):
        maintain = _maintenance(act.__name__, act)
        http_api.add_admin_route(app, f"/kevlar/groups/{{group}}/{act.__name__}", maintain, methods=["POST"])


def patch_server_info(app: FastAPI, ranks: Callable[[], int]) -> None:
    """Redact secrets in /server_info, and report the total number of ``ranks`` in all worker groups.

    SGLang reports all flags, including the admin key, to any client that may call the route. Trainers size their
    process group for weight updates by ``num_gpus``; without that field they would count the ranks of only one group.
    """
    for path, name in _SERVER_INFO_ROUTES.items():
        endpoint = next(
            (getattr(route, "endpoint", None) for route in app.routes if getattr(route, "path", "") == path), None
        )
        remove_routes(app, {path: name})
        app.add_api_route(path, _redacting(endpoint, ranks), methods=["GET"])


def _redacting(endpoint: Any, ranks: Callable[[], int]) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(endpoint)
    async def redacted(**arguments: Any) -> Any:
        info = await endpoint(**arguments)
        hidden = _redacted(info, [key for name in _SECRET_FLAGS if (key := info.get(name))])
        return {**hidden, "num_gpus": ranks()}

    return redacted


def _redacted(info: Any, keys: list[str]) -> Any:
    """Redact recursively, as each group repeats the flags (``internal_states``). Other values that merely match a short
    key are left alone."""
    if isinstance(info, list):
        return [_redacted(each, keys) for each in info]
    if not isinstance(info, dict):
        return info
    result = {}
    for name, value in info.items():
        if value and (name in _SECRET_FLAGS or str(name).endswith("_KEY")):  # the latter are environment variables
            value = "***"
        elif name == "launch_command" and isinstance(value, str):
            for key in keys:
                value = value.replace(key, "***")
        result[name] = _redacted(value, keys)
    return result


def remove_routes(app: FastAPI, endpoints: Mapping[str, str]) -> None:
    """Remove the routes ``path -> name of the endpoint function`` from the app.

    Raises RuntimeError, and removes nothing, unless each of them is there exactly once.
    """
    routes = app.router.routes
    found = []
    for path, name in endpoints.items():
        matching = [route for route in routes if getattr(route, "path", None) == path]
        names = [getattr(route, "name", "") for route in matching]
        if names != [name]:
            raise RuntimeError(f"SGLang's HTTP app serves {path} by {names or 'nothing'}, expected {name!r}")
        found += matching
    for route in found:
        routes.remove(route)


def grace_of(given: Mapping[str, Any], default: float = DRAIN_GRACE_S) -> float:
    """The grace period in seconds, in which requests may finish on their group. ``deadline`` is a legacy name.

    Raises HTTPException.
    """
    value = given.get("grace", given.get("deadline"))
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
