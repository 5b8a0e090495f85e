"""Our endpoints, and upstream's health endpoints replaced by ones that tell the truth about several groups."""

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

#: the most seconds that a drained group's requests may have to end
MAX_GRACE = 86_400.0
#: upstream's routes that we replace: path -> name of the endpoint function
HEALTH_ROUTES = {"/ready": "ready", "/health": "health_generate", "/health_generate": "health_generate"}

#: the same of those that tell the server's flags, and which of these are secret
_TELLING = {"/server_info": "server_info", "/get_server_info": "get_server_info"}
_KEYS = ("api_key", "admin_api_key", "ssl_keyfile_password")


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


async def first_answer(probes: Mapping[int, Awaitable[bool]], timeout: float) -> dict[int, bool]:
    """Run one probe for each group until one returns True, for at most `timeout` seconds, and cancel the others.

    The result is False for a group whose probe failed, raised an exception or was cancelled. So a group that hangs does
    not delay the answer when another one works.
    """
    tasks = {asyncio.ensure_future(probe): group for group, probe in probes.items()}
    answered = dict.fromkeys(probes, False)
    pending = set(tasks)
    deadline = asyncio.get_running_loop().time() + timeout
    try:
        while pending and not any(answered.values()):
            left = deadline - asyncio.get_running_loop().time()
            done, pending = await asyncio.wait(pending, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            for task in done:
                answered[tasks[task]] = task.exception() is None and task.result()
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
    return answered


class HealthCheck:
    """Decides what /ready, /ready/frontend, /health and /health_generate answer.

    ``timeout`` is how many seconds a check may take that lets a group generate. Requests that come during such a check
    share its result, so many probes at once do not load the groups.
    """

    def __init__(self, source: AdminApi, timeout: float) -> None:
        self._source = source
        self._timeout = timeout
        self._probe: asyncio.Task[bool] | None = None

    def takes_requests(self) -> bool:
        """False while this frontend starts or shuts down. While no group serves, it takes requests and holds them."""
        return not self._source.gracefully_exit and self._source.server_status != ServerStatus.Starting

    def serving(self) -> bool:
        """Whether this frontend takes requests and a group serves."""
        return self.takes_requests() and self._source.serves()

    async def generates(self) -> bool:
        """Whether a group makes a token within the timeout.

        Unlike upstream, this does not set ``server_status``: once it is UnHealthy, upstream drops all requests at
        SIGTERM.
        """
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._run_probe())
        return await asyncio.shield(self._probe)

    async def _run_probe(self) -> bool:
        try:
            # `probe_groups` keeps the timeout itself. The outer one is there in case it fails to.
            answers = await asyncio.wait_for(self._source.probe_groups(self._timeout), self._timeout + 1)
        except Exception as error:
            logger.error("health check failed: %s: %s", type(error).__name__, error)
            return False
        if not any(answers.values()):
            logger.error("health check failed: no group made a token within %.0f s: %s", self._timeout, answers)
            return False
        return True


def install(app: FastAPI, source: AdminApi, health_timeout: float) -> None:
    """Add our routes to upstream's app, and replace upstream's health routes.

    ``health_timeout`` is upstream's ``HEALTH_CHECK_TIMEOUT``. Raises RuntimeError when upstream's health routes are not
    those that we know. The routes are added one by one and not as a router, because upstream's key check looks for the
    auth level on the app's own routes only.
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


def tell_of_server(app: FastAPI, ranks: Callable[[], int]) -> None:
    """Hide keys in what upstream tells of the server, and add to it how many ``ranks`` all worker groups have.

    Upstream tells all flags to whoever may ask for them, the operator's key among them. Trainers make a process group
    with ``num_gpus`` ranks to send weights. Without it they would count those of one group.
    """
    for path, name in _TELLING.items():
        endpoint = next(
            (getattr(route, "endpoint", None) for route in app.routes if getattr(route, "path", "") == path), None
        )
        remove_routes(app, {path: name})
        app.add_api_route(path, _told(endpoint, ranks), methods=["GET"])


def _told(endpoint: Any, ranks: Callable[[], int]) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(endpoint)
    async def told(**arguments: Any) -> Any:
        info = await endpoint(**arguments)
        hidden = _hidden(info, [key for name in _KEYS if (key := info.get(name))])
        return {**hidden, "num_gpus": ranks()}

    return told


def _hidden(info: Any, keys: list[str]) -> Any:
    """Each group tells the flags once more (``internal_states``). Other values may look like a short key, and stay."""
    if isinstance(info, list):
        return [_hidden(each, keys) for each in info]
    if not isinstance(info, dict):
        return info
    told = {}
    for name, value in info.items():
        if value and (name in _KEYS or str(name).endswith("_KEY")):  # the latter are environment variables
            value = "***"
        elif name == "launch_command" and isinstance(value, str):
            for key in keys:
                value = value.replace(key, "***")
        told[name] = _hidden(value, keys)
    return told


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
            raise RuntimeError(f"upstream's HTTP app serves {path} by {names or 'nothing'}, expected {name!r}")
        found += matching
    for route in found:
        routes.remove(route)


def grace_of(given: Mapping[str, Any], default: float = DRAIN_GRACE_S) -> float:
    """How many seconds requests may end where they are. ``deadline`` is an older name. Raises HTTPException."""
    value = given.get("grace", given.get("deadline"))
    try:
        seconds = default if value is None else float(value)
    except (TypeError, ValueError):
        seconds = -1.0
    if not 0 <= seconds <= MAX_GRACE:
        raise HTTPException(400, f"grace: must be 0 to {MAX_GRACE:g} seconds, got {str(value)[:64]!r}")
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
