"""Serves the admin paths on a separate port (--admin-port), out of reach of clients.

--prometheus-port serves only the metrics.

All ports share one HTTP application, and so its API keys, dashboard and endpoints. The extra ports mark each request
that they receive. If there is an admin port, an unmarked request for an admin path gets 404.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import uvicorn
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.core import clock
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.http_common.access_log import shorten_stream_ids
from sglang_kevlar.pod_protocol import adapter_report, handover

logger = logging.getLogger(__name__)

#: key in the ASGI scope of a request that came through the admin port
MARK = "kevlar.admin"
#: Clients reconnect to a request with an Idempotency-Key, and our router knows only the clients' port.
_CLIENT_PREFIXES = ("/kevlar/requests/", handover.PATH, adapter_report.REPORT_PATH)
_TLS = ("ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_keyfile_password")
_ADMIN_PREFIXES = ("/kevlar", "/metrics", "/workers")


def is_admin_path(path: str, root: str = "") -> bool:
    """Whether ``path`` is an admin path. ``root`` is the prefix from --fastapi-root-path."""
    return any(
        each.startswith(_ADMIN_PREFIXES) and not each.startswith(_CLIENT_PREFIXES)
        for each in (path, path.removeprefix(root))
    )


class AdminGate:
    """Middleware that returns 404 for admin paths, unless the request came through the admin port."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and MARK not in scope and is_admin_path(scope["path"], scope.get("root_path", "")):
            # The same response as for an unknown path, so that clients do not learn of the admin port.
            await JSONResponse({"detail": "Not Found"}, 404)(scope, receive, send)
            return
        await self.app(scope, receive, send)


class _Server(uvicorn.Server):
    """A server that does not handle signals, because the process does."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.closing = asyncio.Event()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def main_loop(self) -> None:
        """Renew the ``date`` header every second. Uvicorn's loop wakes up ten times as often, to poll for its exit."""
        while not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_next(clock.monotonic(), 1.0)):
                    await self.closing.wait()


class ExtraPort:
    """Serves an application on a port that SGLang's server does not open."""

    def __init__(self, app: ASGIApp, marks: Sequence[str], sockets: list[socket.socket] | None, **config: Any) -> None:
        """``marks``: keys to set in the ASGI scope of each request on this port. ``config``: uvicorn's settings,
        including the address if ``sockets`` is None."""
        self._sockets = sockets
        shorten_stream_ids()

        async def marked(scope: Scope, receive: Receive, send: Send) -> None:
            scope.update(dict.fromkeys(marks, True))
            await app(scope, receive, send)

        self._server = _Server(uvicorn.Config(marked, interface="asgi3", lifespan="off", **config))
        self._server.config.load()  # so that an unusable certificate raises OSError here
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start serving. Call on the event loop."""
        self._task = asyncio.get_running_loop().create_task(self._server.serve(self._sockets))
        self._task.add_done_callback(_log_crash)

    async def close(self) -> None:
        """Stop serving. Responses in progress have one second to complete."""
        self._server.should_exit = True
        self._server.closing.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=1.0)
            self._task.cancel()
        for each in self._sockets or ():
            each.close()


def tls_of(server_args: Any) -> dict[str, Any]:
    """The TLS settings of SGLang's server, as arguments for `ExtraPort`."""
    return {name: getattr(server_args, name) for name in _TLS}


def install(app: Any, plan: LaunchPlan, server_args: Any) -> list[ExtraPort]:
    """The servers beside SGLang's own. Call before the application serves, so that startup fails with OSError if a port
    is in use."""
    from sglang.srt.environ import envs

    args, shared, ports = plan.kevlar, plan.frontends > 1, []
    level = server_args.log_level_http or server_args.log_level
    if args.admin_port:
        keep_alive_s = envs.SGLANG_TIMEOUT_KEEP_ALIVE.get()  # SGLang sets the same on the clients' port
        ports.append(admin_server(app, args, server_args, shared, log_level=level, timeout_keep_alive=keep_alive_s))
        # The gate wraps the whole stack, because the dashboard is served ahead of all other middleware.
        build = app.build_middleware_stack
        app.build_middleware_stack = lambda: AdminGate(build())
    if args.prometheus_port:
        ports.append(metrics_server(app, args, shared, log_level=level))
    return ports


def admin_server(app: ASGIApp, args: KevlarArgs, server_args: Any, shared: bool = False, **config: Any) -> ExtraPort:
    """The server on --admin-port. ``app`` needs an `AdminGate`. See `bind` and `ExtraPort` for the rest."""
    bound = bind("--admin-port", args.admin_host, args.admin_port, shared)
    return ExtraPort(app, [MARK], [bound], **tls_of(server_args), **config)


def metrics_server(app: ASGIApp, args: KevlarArgs, shared: bool = False, **config: Any) -> ExtraPort:
    """The server on --prometheus-port."""

    async def metrics(scope: Scope, receive: Receive, send: Send) -> None:
        found = scope["type"] == "http" and scope["path"].rstrip("/") == "/metrics"
        await (app if found else JSONResponse({"detail": "Not Found"}, 404))(scope, receive, send)

    bound = bind("--prometheus-port", args.prometheus_host, args.prometheus_port, shared)
    return ExtraPort(metrics, [MARK], [bound], **config)


def bind(flag: str, host: str, port: int, shared: bool = False) -> socket.socket:
    """``shared``: other frontends of this launch listen on the same port. Raises OSError."""
    bound = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        bound.bind((host, port))
    except OSError as error:
        bound.close()
        raise OSError(f"{flag}: cannot listen on {host} port {port}: {error.strerror or error}") from error
    return bound


def _log_crash(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("An HTTP server of this process has stopped: %s: %s", type(error).__name__, error)
