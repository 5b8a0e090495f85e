"""Runs a router without SGLang: opens its ports, serves, and drains its requests on SIGTERM."""

from __future__ import annotations

import asyncio
import gc
import logging
import resource
import signal
import threading
from contextlib import suppress
from typing import Any

import uvloop
from starlette.types import ASGIApp

from sglang_kevlar.observability.metrics import NoMetrics, PrometheusMetrics
from sglang_kevlar.router.discovery.kubernetes_api import why_not_in_cluster
from sglang_kevlar.router.external import tls
from sglang_kevlar.router.standalone.app import application
from sglang_kevlar.router.standalone.flags import Settings
from sglang_kevlar.router.standalone.router import StandaloneRouter
from sglang_kevlar.runtime.launcher.output import passing
from sglang_kevlar.server import admin_port, connections
from sglang_kevlar.server.graceful_shutdown import GracefulShutdown
from sglang_kevlar.server.plugin import Service

logger = logging.getLogger(__name__)

#: A collection stalls all streams, and relayed requests leave little cyclic garbage.
GC_THRESHOLD = (50_000, 10, 100)
#: as in SGLang (``SGLANG_TIMEOUT_KEEP_ALIVE``)
KEEP_ALIVE_TIMEOUT_S = 5
_TERMINATING = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)


class StartError(Exception):
    """The router cannot start. The message names the flag."""


class _NonBlockingLog(logging.Handler):
    """A log that is not being read must not stall the streams."""

    def emit(self, record: logging.LogRecord) -> None:
        passing(2).write(f"{self.format(record)}\n".encode(errors="replace"))


def serve(settings: Settings, why_relayed: str) -> None:
    """Serve until a signal stops the router. ``why_relayed``: why there is no token mode. Raises StartError."""
    args = settings.kevlar
    logging.basicConfig(
        level=settings.http.log_level.upper(),
        format="[%(asctime)s] %(message)s",
        datefmt="%Y-%m-%d %H:%M:%S",
        handlers=[_NonBlockingLog()],
    )
    if settings.ignored:
        logger.warning("No effect in relay mode, where the workers parse requests: %s", ", ".join(settings.ignored))
    if args.service_discovery and (problem := why_not_in_cluster()):
        raise StartError(problem)
    tls.use(args)
    if problem := tls.problem(args):
        raise StartError(problem)
    _raise_open_files_limit()
    uvloop.run(_serve(settings, why_relayed))


def _raise_open_files_limit() -> None:
    """Each stream has two connections, and the usual soft limit is 1,024."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def _serve(settings: Settings, why_relayed: str) -> None:
    args, http = settings.kevlar, settings.http
    metrics = PrometheusMetrics((), is_shared=False) if http.enable_metrics else NoMetrics()
    router = StandaloneRouter(args, http.api_key, metrics, why_relayed)
    services = _ports(application(router, settings, metrics), settings)
    if args.service_discovery:
        from sglang_kevlar.router.discovery.pod_watch import pod_watches  # aiohttp takes 0.2 s and 10 MiB

        services += pod_watches(args, router.registry)
    signals = _signals()
    running = asyncio.create_task(router.run())
    for service in services:
        service.start()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLD)
    scheme, host = "https" if http.ssl_certfile else "http", f"[{http.host}]" if ":" in http.host else http.host
    logger.info("The router serves at %s://%s:%d in relay mode, because %s.", scheme, host, http.port, why_relayed)
    stopping = asyncio.create_task(_drain_on_signal(router, signals, args.drain_timeout))
    try:
        await asyncio.wait([running, stopping], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
    finally:
        running.cancel()
        stopping.cancel()
        await asyncio.gather(*(service.close() for service in services))


def _ports(app: ASGIApp, settings: Settings) -> list[Service]:
    args, http = settings.kevlar, settings.http
    options: dict[str, Any] = {"timeout_keep_alive": KEEP_ALIVE_TIMEOUT_S, "log_config": None, "ws": "none"}
    try:
        ports: list[Service] = [
            admin_port.ExtraPort(
                app,
                [],
                [admin_port.bind("--port", http.host, http.port)],
                http=connections.PacedConnection,
                root_path=http.fastapi_root_path,
                log_level=http.log_level_http or "warning",  # a line for each request would cost as much as the request
                access_log=http.log_level_http in ("info", "debug"),
                **admin_port.tls_of(http),
                **options,
            )
        ]
        if args.admin_port:
            ports.append(admin_port.admin_server(app, args, http, log_level="warning", **options))
        if args.prometheus_port:
            ports.append(admin_port.metrics_server(app, args, log_level="warning", **options))
    except OSError as error:
        raise StartError(str(error)) from error
    return ports


def _signals() -> asyncio.Queue[int]:
    """The terminating signals that this process gets. Only the main thread can get any."""
    received: asyncio.Queue[int] = asyncio.Queue()
    for number in _TERMINATING if threading.current_thread() is threading.main_thread() else ():
        asyncio.get_running_loop().add_signal_handler(number, received.put_nowait, number)
    return received


async def _drain_on_signal(router: StandaloneRouter, signals: asyncio.Queue[int], timeout_s: float) -> None:
    """Returns when the requests in flight at the first signal have ended, or at a second signal."""
    name = signal.Signals(await signals.get()).name
    logger.info("%s: draining requests for up to %g s; a second signal stops the router at once", name, timeout_s)
    router.is_draining = True
    shutdown = GracefulShutdown(router.failover, [], lambda: 0, timeout_s, [router.relay.responses])
    waits = [asyncio.create_task(shutdown.end()), asyncio.create_task(signals.get())]
    _, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
