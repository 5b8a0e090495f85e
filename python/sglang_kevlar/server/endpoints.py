"""Adds `http_common.admin_routes` to SGLang's application, and makes its health routes account for several groups."""

from __future__ import annotations

import asyncio
import functools
import logging
import warnings
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol

from fastapi import FastAPI, Request
from fastapi.responses import Response
from sglang.srt.environ import envs
from sglang.srt.managers.tokenizer_manager import ServerStatus

from sglang_kevlar.core.context_limits import ContextLimits
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.http_common import admin_routes
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD
from sglang_kevlar.upstream.adapter import http_api

logger = logging.getLogger(__name__)

#: SGLang's routes that we replace: path -> name of the endpoint function
HEALTH_ROUTES = {"/ready": "ready", "/health": "health_generate", "/health_generate": "health_generate"}

#: the flags that /server_info must not show
_SECRET_FLAGS = ("api_key", "admin_api_key", "ssl_keyfile_password")


class HealthApi(admin_routes.AdminApi, Protocol):
    """What the endpoints need of the tokenizer manager. `server.admin_mixin` documents the methods."""

    gracefully_exit: bool
    server_status: ServerStatus

    async def probe_groups(self, timeout: float) -> dict[int, bool]: ...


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

    def __init__(self, source: HealthApi, timeout: float) -> None:
        self._source = source
        self._timeout = timeout
        self._probe: asyncio.Task[bool] | None = None

    def takes_requests(self) -> bool:
        """False during startup and shutdown. While no group serves, the frontend still accepts requests and holds
        them."""
        return not self._source.gracefully_exit and self._source.server_status != ServerStatus.Starting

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


def install(app: FastAPI, source: HealthApi, health_timeout: float) -> None:
    """Add our routes to SGLang's app, and replace its health routes.

    ``health_timeout`` is SGLang's ``HEALTH_CHECK_TIMEOUT``. Raises RuntimeError if SGLang's health routes are not the
    expected ones.
    """
    # A router reads /openapi.json, and FastAPI would warn of each route that SGLang serves for several methods.
    warnings.filterwarnings("ignore", "Duplicate Operation ID", UserWarning)
    remove_routes(app, HEALTH_ROUTES)
    check = HealthCheck(source, health_timeout)
    admin_routes.install(app, source, check.takes_requests, http_api.add_admin_route)

    async def health(request: Request) -> Response:
        generate = request.url.path.endswith("/health_generate") or envs.SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION.get()
        generate = generate and not envs.SGLANG_DIAG_BYPASS_HEALTH_GENERATE.get()
        serves = check.takes_requests() and source.serves()
        return admin_routes.status_response(serves and (not generate or await check.generates()))

    for path in ("/health", "/health_generate"):
        app.add_api_route(path, health, methods=["GET"])


def patch_server_info(app: FastAPI, ranks: Callable[[], int], limits: ContextLimits) -> None:
    """Redact secrets in /server_info, and report the present ``limits`` and the ``ranks`` of all worker groups.

    SGLang reports all flags, including the admin key, to any client that may call the route. Trainers size their
    process group for weight updates by ``num_gpus``; without that field they would count the ranks of only one group.
    Our router knows the server by `OFFER_FIELD`, to which `streams.carried` gives a value.
    """
    wrap_routes(app, http_api.SERVER_INFO_ROUTES, lambda endpoint: _redacting(endpoint, ranks, limits))


def _redacting(endpoint: Any, ranks: Callable[[], int], limits: ContextLimits) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(endpoint)
    async def redacted(**arguments: Any) -> Any:
        info = await endpoint(**arguments)
        hidden = _redacted(info, [key for name in _SECRET_FLAGS if (key := info.get(name))])
        if limits.present != UNLIMITED:
            hidden |= {name: limit for name, limit in limits.present._asdict().items() if name in hidden}
        return {OFFER_FIELD: None, **hidden, "num_gpus": ranks()}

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


def wrap_routes(app: FastAPI, endpoints: Mapping[str, str], wrap: Callable[[Any], Callable[..., Any]]) -> None:
    """Serve these GET routes (see `remove_routes`) by what ``wrap`` makes of their endpoint functions."""
    for route in remove_routes(app, endpoints):
        app.add_api_route(route.path, wrap(route.endpoint), methods=["GET"])


def remove_routes(app: FastAPI, endpoints: Mapping[str, str]) -> list[Any]:
    """Remove the routes ``path -> name of the endpoint function`` from the app, and return them.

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
    return found
