"""Runs a router without SGLang: opens its ports, serves, and drains its requests on SIGTERM."""

from __future__ import annotations

import asyncio
import gc
import logging
import resource
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import uvloop

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.http_common.access import Keys
from sglang_kevlar.http_common.graceful_shutdown import GracefulShutdown
from sglang_kevlar.observability.metrics import NoMetrics, PrometheusMetrics
from sglang_kevlar.router.relay.standalone.app import application
from sglang_kevlar.router.relay.standalone.flags import Settings
from sglang_kevlar.router.relay.standalone.ports import open_ports
from sglang_kevlar.router.relay.standalone.router import StandaloneRouter
from sglang_kevlar.router.workers import tls
from sglang_kevlar.router.workers.discovery.kubernetes_api import why_not_in_cluster
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.runtime.garbage import CollectAfterFailover
from sglang_kevlar.runtime.launcher.output import passing
from sglang_kevlar.runtime.launcher.signals import is_ignored
from sglang_kevlar.runtime.processes.shutdown import HOW_TO_CUT, Interrupts

logger = logging.getLogger(__name__)

#: A collection stalls all streams, and relayed requests leave little cyclic garbage.
GC_THRESHOLD = (50_000, 10, 100)
_HANDLED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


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
        logger.warning("%s", settings.ignored_note)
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
    keys = Keys.of_launch(http, args, secret_path=None)
    try:
        url, services = open_ports(application(router, settings, keys, metrics), settings)
    except OSError as error:
        raise StartError(str(error)) from error
    services.append(router.integrity)
    if args.service_discovery:
        from sglang_kevlar.router.workers.discovery.pod_watch import pod_watches  # aiohttp takes 0.2 s and 10 MiB

        services += pod_watches(args, router.registry)
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLD)
    router.failover.hooks.append(CollectAfterFailover())
    with _signals() as signals, launch_secret.offered(keys.secret):
        running = asyncio.create_task(router.run())
        stopping = asyncio.create_task(_drain_on_signal(router, signals, args.drain_timeout))
        for service in services:
            service.start()
        keys.announce()
        logger.info("The router serves at %s in relay mode, because %s.", url, why_relayed)
        try:
            await asyncio.wait([running, stopping], return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                running.result()
        finally:
            running.cancel()
            stopping.cancel()
            await asyncio.gather(*(service.close() for service in services))


@contextmanager
def _signals() -> Iterator[asyncio.Queue[int]]:
    """The signals that stop the router, as they arrive. Only the main thread can get any."""
    loop, received = asyncio.get_running_loop(), asyncio.Queue[int]()

    def on_signal(number: int) -> None:
        if not is_ignored(number):
            received.put_nowait(number)

    numbers = _HANDLED_SIGNALS if threading.current_thread() is threading.main_thread() else ()
    # Under nohup, SIGHUP is ignored and stays so.
    before = {number: handler for number in numbers if (handler := signal.getsignal(number)) is not signal.SIG_IGN}
    for number in before:
        loop.add_signal_handler(number, on_signal, number)
    try:
        yield received
    finally:
        for number, handler in before.items():  # the program that has called `launch_router` continues
            loop.remove_signal_handler(number)
            signal.signal(number, handler or signal.SIG_DFL)


async def _drain_on_signal(router: StandaloneRouter, signals: asyncio.Queue[int], timeout_s: float | None) -> None:
    """Returns when the requests in flight at the first signal have ended, or at a deliberate second Ctrl-C."""
    number, interrupts = await signals.get(), Interrupts()
    interrupts.is_repeated(number, clock.monotonic())
    limit = "" if timeout_s is None else f" for up to {timeout_s:g} s"
    logger.info("%s: draining requests%s; %s", signal.Signals(number).name, limit, HOW_TO_CUT)

    async def until_cut() -> None:
        while not interrupts.is_repeated(number := await signals.get(), clock.monotonic()):
            logger.info("%s: shutting down already", signal.Signals(number).name)

    router.is_draining = True
    shutdown = GracefulShutdown(router.failover, [], lambda: 0, timeout_s, [router.relay.responses])
    waits = [asyncio.create_task(shutdown.end()), asyncio.create_task(until_cut())]
    _, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    # Clients get an error event instead of a broken connection.
    router.relay.responses.cut(Failure(503, "the router was shut down: ask again", "shutdown", RETRY_AFTER_S))
