"""The frontend process, which serves clients.

It runs SGLang's HTTP application, and holds the client connections and the journal. It uses no GPU and loads no model.
The launcher starts it next to the worker groups, so clients stay connected when a group crashes, and when the frontend
crashes, its replacement finds the groups still running.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.runtime.bootstrap import check_upstream, describe, import_upstream, name_semaphores
from sglang_kevlar.runtime.processes.linux import raised_oom_score
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.server.thread_pools import replace_stuck_threads
from sglang_kevlar.upstream import hub

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.http_common.service import Service
    from sglang_kevlar.server.plugin import ServerPlugin
    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager

#: With Python's default threshold, nearly every decode step of 4,000 streams triggers a collection, which takes a third
#: of the CPU time. The second number keeps each collection small, because all streams stall meanwhile: 0.3 s for a
#: million objects. Thousands of requests pass between two collections, so a request must leave no reference cycle.
GC_THRESHOLD = (200_000, 1, 2000)

#: Size of the default executor, whose threads wait for trainers, network disks and DNS. Python's default is 6 on two
#: cores, so 6 absent trainers would block the name resolution of workers.
EXECUTOR_THREADS = 200


def main(make_plugins: Callable[[LaunchPlan, Paths], Sequence[ServerPlugin]]) -> None:
    """``make_plugins`` is called after SGLang has been imported and checked."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--status-fd", type=int, required=True)
    parser.add_argument("--sockets", type=int, nargs="*", default=[], help="descriptors of inherited listening sockets")
    parser.add_argument("--number", type=int, default=0, help="index of this frontend in its launch")
    parser.add_argument("--turn-fd", type=int, help="stay a standby until a byte arrives on this descriptor")
    args = parser.parse_args()
    gc.disable()  # `serve` enables the garbage collector again when everything is imported
    paths, status = Paths(args.run_dir, args.number), StatusWriter(args.status_fd)
    plan = read_json(paths.plan, LaunchPlan)
    if plan.hides_gpus_from_frontends:  # before torch is imported
        os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["HIP_VISIBLE_DEVICES"] = ""
    from sglang_kevlar.upstream.releases import UpstreamMismatchError

    try:
        server_args = load_upstream(plan)
        if plan.model_files:  # the preparation has pinned the model
            hub.install(paths.hub)
        on_ready, wait = partial(status.send, {"status": "ready"}), partial(wait_for_promotion, args.turn_fd)
        serve(plan, paths, server_args, make_plugins(plan, paths), on_ready, args.sockets, wait)
    except UpstreamMismatchError as mismatch:
        # This status tells the launcher not to try again, since the installed SGLang will not change.
        print(f"sglang-kevlar: error: {mismatch}", file=sys.stderr, flush=True)
        sys.exit(EXIT_CONFIG)
    except Exception as error:
        status.send({"status": "failed", "cause": describe(error)})
        raise


def load_upstream(plan: LaunchPlan) -> ServerArgs:
    """Import SGLang, check its release and our patches, and load the launcher's arguments."""
    name_semaphores(f"kevlar-{plan.launch_id}-frontend")
    server_args = import_upstream(plan, computes=False)
    check_upstream("frontend")
    return server_args


def wait_for_promotion(turn_fd: int | None) -> None:
    """In a standby frontend, block until the launcher promotes it (`runtime.launcher.standby_frontend`)."""
    if turn_fd is None:
        return
    with raised_oom_score():  # the OOM killer should prefer the standby to the active frontend
        may_serve = os.read(turn_fd, 1)
    if not may_serve:
        os._exit(0)  # the launcher has exited
    os.close(turn_fd)


def serve(
    plan: LaunchPlan,
    paths: Paths,
    server_args: ServerArgs,
    plugins: Sequence[ServerPlugin],
    on_ready: Callable[[], None],
    inherited: Sequence[int] = (),
    wait_until_active: Callable[[], None] = lambda: None,
) -> None:
    """Serve until the HTTP server was told to stop and all requests have ended.

    ``on_ready`` is called after the server's warm-up. ``inherited``: descriptors of sockets that listen already.
    ``wait_until_active`` is called after the slow imports, and returns when this process may serve.
    """
    from sglang.srt.entrypoints import http_server

    from sglang_kevlar.http_common import (
        access,
        admin_port,
        certificates,
        connections,
        early_keep_alive,
        http_protocol,
        messages_key,
        probe_paths,
        request_ids,
        routing_hints,
    )
    from sglang_kevlar.http_common.client_connection import ClientConnections
    from sglang_kevlar.observability.metrics import PrometheusMetrics
    from sglang_kevlar.runtime.garbage import CollectAfterFailover
    from sglang_kevlar.runtime.monitor.loop_heartbeat import Repeated, beats
    from sglang_kevlar.server import (
        app_limits,
        endpoints,
        event_publishers,
        listen_sockets,
        middleware,
        path_check,
        present_limits,
        refused_routes,
        warmup,
    )
    from sglang_kevlar.server.engine_launch import GroupsEngine
    from sglang_kevlar.server.metrics_page import MetricsPage
    from sglang_kevlar.server.startup_banner import log_startup_banner
    from sglang_kevlar.upstream.adapter import http_api

    wait_until_active()
    args = plan.kevlar
    manager, templates, port_args, init_result, watchdog = GroupsEngine.launch(server_args, plan, paths, plugins)
    app = http_server.app
    connections.install()
    http_protocol.lengthen_idle_timeout()
    if server_args.enable_ssl_refresh:
        certificates.renew_served()
    middleware.add_outermost(app, ClientConnections, args.stream_keep_alive)
    _install_optional_patches()
    middleware.install(app, plugins)
    routing_hints.install(app, args)
    if isinstance(manager.metrics, PrometheusMetrics):
        app.add_middleware(MetricsPage, metrics=manager.metrics)
    endpoints.install(app, manager, http_server.HEALTH_CHECK_TIMEOUT)
    endpoints.patch_server_info(app, manager.count_ranks, manager.failover.groups.limits)
    present_limits.patch_model_cards(app, manager.failover.groups.limits)
    if manager.duties.refuses_unsafe_routes:
        refused_routes.install(app)
    for plugin in plugins:
        plugin.add_routes(app)
    http_api.keep_key_check_outermost(app)
    keys = access.Keys.of_launch(server_args, args, paths.secret)
    access.install(app, keys)
    app_limits.install(app, args, manager.metrics, manager.failover.slots)
    early_keep_alive.install(app, args)
    if args.request_id_headers:
        request_ids.install(app, args.request_id_headers)
    probe_paths.install(app, probe_paths.ALIASES)
    event_publishers.install(args.worker_groups * plan.attn_dp_size)
    for plugin in plugins:
        plugin.wrap_app(app)
    if server_args.api_key:
        middleware.add_outermost(app, messages_key.MessagesKey, server_args.api_key)
    middleware.add_outermost(app, path_check.PathCheck)
    if plan.frontends > 1 or inherited:
        listen_sockets.share_port([socket.socket(fileno=each) for each in inherited])
    optional = (
        warmup.install(manager, server_args),
        *(listener for plugin in plugins for listener in plugin.listeners(app)),
        *admin_port.install(app, plan, server_args),
        *(service for plugin in plugins for service in plugin.services()),
        Repeated(1.0, lambda: count_requests(manager)) if server_args.enable_metrics else None,
        beats(paths),
    )
    services = [each for each in optional if each is not None]
    app.router.lifespan_context = lifespan_with(app.router.lifespan_context, manager, services, plugins)
    collect_garbage(server_args.gc_threshold)
    manager.failover.hooks.append(CollectAfterFailover())

    def ready() -> None:
        if paths.frontend == 0:
            keys.announce()
            log_startup_banner(server_args, plan.kevlar, manager, templates)
        on_ready()

    options = {} if manager.duties.warm_up is None else {"execute_warmup_func": manager.duties.warm_up}
    with launch_secret.offered(keys.secret):
        http_server._setup_and_run_http_server(
            server_args,
            manager,
            templates,
            port_args,
            init_result.scheduler_infos,
            watchdog,
            launch_callback=ready,
            **options,
        )


def _install_optional_patches() -> None:
    """Those changes to SGLang's endpoints that the installed release allows."""
    from sglang_kevlar.server import path_labels, tool_call_text
    from sglang_kevlar.upstream import contract

    if contract.holds_or_warn("stream-fast-path"):
        from sglang_kevlar.server import fast_path_hooks

        fast_path_hooks.install()
    if contract.holds_or_warn("path-labels"):
        path_labels.install()
    if contract.holds_or_warn("tool-call-text"):
        tool_call_text.install()


def count_requests(manager: KevlarTokenizerManager) -> None:
    """Update the gauges of how many requests each worker group has, and how many wait in this frontend."""
    router = manager.failover.groups.router
    manager.metrics.requests({group: router.requests_on(group) for group in manager.groups.ids()})
    manager.metrics.frontend_queue(manager.served_model_name, manager.count_held(), manager.paths.frontend)


def collect_garbage(threshold: list[int] | None) -> None:
    """Enable the garbage collector. ``threshold`` is the user's (--gc-threshold), or None."""
    # Nothing that exists now is garbage. Scanning all of it would take so long that streams would stall and the leases
    # of other hosts would expire.
    gc.freeze()
    gc.set_threshold(*(threshold or GC_THRESHOLD))
    gc.enable()


def lifespan_with(
    inner: Callable[[Any], Any], manager: Any, services: Sequence[Service], plugins: Sequence[ServerPlugin] = ()
) -> Callable[[Any], Any]:
    """Wrap SGLang's lifespan ``inner``. ``services`` run as long as the main port is open."""

    @contextlib.asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[Any]:
        executor = _NonBlockingExecutor(EXECUTOR_THREADS, "default")
        replace_stuck_threads(executor)
        asyncio.get_running_loop().set_default_executor(executor)
        # SGLang starts this loop at the first request. Ours also tracks the worker groups, so it has to start now.
        manager.auto_create_handle_loop()
        async with inner(app) as state:
            for plugin in plugins:
                await plugin.on_app_started(app)
            for service in services:
                service.start()
            yield state
            for service in services:
                await service.close()
        for plugin in reversed(plugins):
            await plugin.close()

    return lifespan


class _NonBlockingExecutor(ThreadPoolExecutor):
    """Does not delay shutdown for a thread that waits for an absent trainer or copies a checkpoint."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=True)
