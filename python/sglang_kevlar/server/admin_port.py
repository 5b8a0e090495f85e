"""--admin-port: operators and scrapers get a port of their own, and clients cannot reach the operators' paths.
--prometheus-port has the metrics and nothing else.

One HTTP application answers on all ports, so all have the same keys, page and endpoints. These ports mark each request
that comes in through them. Where there is an admin port, a request for an operator's path gets a 404 without that mark.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import uvicorn
from sglang.srt.environ import envs
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.config.plan import LaunchPlan

logger = logging.getLogger(__name__)

#: key in the ASGI scope of a request that came through the admin port
MARK = "kevlar.admin"
#: Clients need these paths to read on in a request with an Idempotency-Key.
_CLIENTS = "/kevlar/requests/"
_TLS = ("ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_keyfile_password")
_OPERATORS = ("/kevlar", "/metrics", "/workers")


def is_operators(path: str, root: str = "") -> bool:
    """Whether only operators may ask for ``path``. ``root`` is what --fastapi-root-path puts in front of each path."""
    return any(
        each.startswith(_OPERATORS) and not each.startswith(_CLIENTS) for each in (path, path.removeprefix(root))
    )


class AdminGate:
    """Middleware: 404 for the operator's paths, unless they were asked for at the operator's port."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and MARK not in scope and is_operators(scope["path"], scope.get("root_path", "")):
            # The same answer as for a path that does not exist, so that clients do not learn of the other port.
            await JSONResponse({"detail": "Not Found"}, 404)(scope, receive, send)
            return
        await self.app(scope, receive, send)


class _Server(uvicorn.Server):
    """A server that does not handle signals, because upstream's server does."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


class ExtraPort:
    """Answers for an application at another port than upstream's server."""

    def __init__(self, app: ASGIApp, marks: Sequence[str], sockets: list[socket.socket] | None, **config: Any) -> None:
        """``marks``: keys that requests which come here get in their ASGI scope. ``config``: for uvicorn, and where to
        listen without ``sockets``."""
        self._sockets = sockets

        async def marked(scope: Scope, receive: Receive, send: Send) -> None:
            scope.update(dict.fromkeys(marks, True))
            await app(scope, receive, send)

        self._server = _Server(uvicorn.Config(marked, interface="asgi3", lifespan="off", **config))
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to answer. To be called on the event loop."""
        self._task = asyncio.get_running_loop().create_task(self._server.serve(self._sockets))
        self._task.add_done_callback(_log_end)

    async def close(self) -> None:
        """Stop. Answers that are under way have one second to complete."""
        self._server.should_exit = True
        if self._task is not None:
            await asyncio.wait([self._task], timeout=1.0)
            self._task.cancel()
        for each in self._sockets or ():
            each.close()


def tls_of(server_args: Any) -> dict[str, Any]:
    """For `ExtraPort`, as upstream's server has it."""
    return {name: getattr(server_args, name) for name in _TLS}


class AdminPort(ExtraPort):
    """The server on the admin port.

    It is created before the application serves, so that the start fails when another program has the port. Raises
    OSError then.
    """

    def __init__(self, app: Any, plan: LaunchPlan, server_args: Any) -> None:
        bound = _bound("--admin-port", plan.kevlar.admin_host, plan.kevlar.admin_port, shared=plan.frontends > 1)
        # The gate goes around the whole stack, because the page is answered in front of all other middleware.
        build = app.build_middleware_stack
        app.build_middleware_stack = lambda: AdminGate(build())
        super().__init__(
            app,
            [MARK],
            [bound],
            log_level=server_args.log_level_http or server_args.log_level,
            **tls_of(server_args),
            timeout_keep_alive=envs.SGLANG_TIMEOUT_KEEP_ALIVE.get(),  # upstream sets the same on the clients' port
        )


class MetricsPort(ExtraPort):
    """The server on --prometheus-port. Raises OSError as `AdminPort` does."""

    def __init__(self, app: ASGIApp, plan: LaunchPlan, server_args: Any) -> None:
        host, port = plan.kevlar.prometheus_host, plan.kevlar.prometheus_port

        async def metrics(scope: Scope, receive: Receive, send: Send) -> None:
            found = scope["type"] == "http" and scope["path"].rstrip("/") == "/metrics"
            await (app if found else JSONResponse({"detail": "Not Found"}, 404))(scope, receive, send)

        super().__init__(
            metrics,
            [MARK],
            [_bound("--prometheus-port", host, port, shared=plan.frontends > 1)],
            log_level=server_args.log_level_http or server_args.log_level,
        )


def _bound(flag: str, host: str, port: int, shared: bool) -> socket.socket:
    """``shared``: other frontends of this launch listen there, too."""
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


def _log_end(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("a port beside the clients' serves no more: %s: %s", type(error).__name__, error)
