"""The frontend process, which answers clients.

It runs upstream's HTTP application, and keeps the client connections and the journal. It uses no GPU and has no model.
The launcher starts it beside the worker groups: so clients stay connected when a group dies, and when the frontend
dies, the next one finds its groups running.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths
from sglang_kevlar.runtime.bootstrap import check_upstream, describe, import_upstream, more_expendable, name_semaphores
from sglang_kevlar.runtime.processes.port_probe import reach
from sglang_kevlar.runtime.processes.status import StatusWriter

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager

#: Python's own threshold makes a collection of nearly every step of 4,000 streams, which takes a third of the CPU time.
#: The second number lets each collection look at few objects, because all streams stand still meanwhile: 0.3 s for a
#: million.
GC_THRESHOLD = (200_000, 1, 2000)

#: So many things may wait in threads at the same time, such as for trainers, network disks and names of hosts. Python's
#: own number is 6 on two cores, and addresses of servers would not be found while 6 trainers do not come.
THREADS = 200


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--status-fd", type=int, required=True)
    parser.add_argument("--sockets", type=int, nargs="*", default=[], help="where clients wait already")
    parser.add_argument("--number", type=int, default=0, help="which of the launch's frontends this is")
    parser.add_argument("--turn-fd", type=int, help="another frontend serves until a byte comes from here")
    args = parser.parse_args()
    gc.disable()  # `serve` enables the garbage collector again when everything is imported
    paths, status = Paths(args.run_dir, args.number), StatusWriter(args.status_fd)
    plan = read_json(paths.plan, LaunchPlan)
    if plan.hides_gpus_from_frontends:  # before torch is imported
        os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["HIP_VISIBLE_DEVICES"] = ""
    from sglang_kevlar.upstream.releases import UpstreamMismatchError

    try:
        turn = partial(wait_for_turn, args.turn_fd)
        serve(plan, paths, load_upstream(plan), lambda: status.send({"status": "ready"}), args.sockets, turn)
    except UpstreamMismatchError as mismatch:
        # This status tells the launcher not to try again, since the installed SGLang will not change.
        print(f"sglang-kevlar: error: {mismatch}", file=sys.stderr, flush=True)
        sys.exit(EXIT_CONFIG)
    except Exception as error:
        status.send({"status": "failed", "cause": describe(error)})
        raise


def load_upstream(plan: LaunchPlan) -> ServerArgs:
    """Import SGLang, check that it and our changes to it are as expected, and load the arguments of the launcher."""
    name_semaphores(f"kevlar-{plan.launch_id}-frontend")
    server_args = import_upstream(plan, computes=False)
    check_upstream("frontend")
    return server_args


def wait_for_turn(turn_fd: int | None) -> None:
    """See `runtime.launcher.standby_frontend`."""
    if turn_fd is None:
        return
    with more_expendable():  # than the frontend that serves
        may_serve = os.read(turn_fd, 1)
    if not may_serve:
        os._exit(0)  # the launcher has gone
    os.close(turn_fd)


def serve(
    plan: LaunchPlan,
    paths: Paths,
    server_args: ServerArgs,
    on_ready: Callable[[], None],
    inherited: Sequence[int] = (),
    turn: Callable[[], None] = lambda: None,
) -> None:
    """Serve until the HTTP server was told to stop and all requests have ended.

    ``on_ready`` is called after the server's warm-up. ``inherited``: sockets that listen already. ``turn`` returns when
    this process may serve.
    """
    from sglang.srt.entrypoints import http_server

    from sglang_kevlar.router import frontend
    from sglang_kevlar.router.discovery import routes
    from sglang_kevlar.router.discovery.pod_watch import watches_of
    from sglang_kevlar.router.external import tls
    from sglang_kevlar.router.relay import middleware as pass_through
    from sglang_kevlar.runtime.monitor.loop_heartbeat import Repeated, beats
    from sglang_kevlar.server import (
        admin_key,
        connections,
        endpoints,
        event_publishers,
        limits,
        middleware,
        probe_paths,
        refused_routes,
        request_ids,
    )
    from sglang_kevlar.server.admin_port import AdminPort, MetricsPort
    from sglang_kevlar.server.engine_launch import GroupsEngine
    from sglang_kevlar.server.fast_path import ClientConnections
    from sglang_kevlar.server.startup_banner import log_startup_banner
    from sglang_kevlar.streams.resumable import endpoints as kept_endpoints
    from sglang_kevlar.streams.shared_port import forwarding as passing
    from sglang_kevlar.streams.shared_port import ports
    from sglang_kevlar.upstream import contract
    from sglang_kevlar.weights import trainer_routes
    from sglang_kevlar.weights.published import PublishedWeights

    turn()
    tls.use(plan.kevlar)
    manager, templates, port_args, init_result, watchdog = GroupsEngine.launch(server_args, plan, paths)
    app = manager.app = http_server.app
    connections.install()
    ClientConnections.install(app, plan.kevlar.stream_keep_alive)
    if contract.holds_or_warn("stream-fast-path"):
        from sglang_kevlar.server import fast_path_hooks

        fast_path_hooks.install()
    middleware.install(app, manager.kept)
    endpoints.install(app, manager, http_server.HEALTH_CHECK_TIMEOUT)
    endpoints.tell_of_server(app, manager.groups.ranks)
    if not plan.kevlar.only_routes:
        trainer_routes.install(app, manager)
        refused_routes.install(app)
    kept_endpoints.install(app, manager.kept)
    pods: list[Any] = []
    if (servers := manager.groups.plain) is not None:
        choose = manager.failover.groups.router.for_unread
        known, pairs = servers.table.groups, servers.pairs
        manager.plain = pass_through.install(app, plan, manager.metrics, known, manager.load, choose, pairs)
        servers.on_other_model = partial(frontend.take_over, manager, app)
        if plan.kevlar.only_routes:
            servers.on_join, servers.on_change = manager.plain.joins, manager.plain.follow_workers
            if not plan.unread.all:
                manager.plain.vocab_size = manager.model_config.vocab_size
            if not plan.unread.all and contract.holds_or_warn("settings-reload"):
                from sglang_kevlar.router.relay.reload import reload_settings

                manager.plain.reload = partial(reload_settings, manager)
            coming = frontend.FrontendWorkerRegistry(manager, servers, manager.plain.relay.servers)
            routes.install(app, coming)
            pods = watches_of(plan.kevlar, coming)
    admin_key.install(app, plan, server_args, announce=paths.frontend == 0)
    limits.install(app, plan.kevlar, manager.metrics)
    request_ids.install(app, plan.kevlar)
    probe_paths.install(app, plan.kevlar.only_routes)
    event_publishers.install(plan.kevlar.worker_groups * plan.attention_parts)
    passed_on: ports.PrivatePort | None = None
    if manager.others is not None:
        stores_responses = bool(server_args.enable_response_store)
        passing.install(app, manager.others, paths.sessions, stores_responses, plan.kevlar.max_payload_size)
        passed_on = ports.PrivatePort(app, paths.passed_on)
    if manager.others is not None or inherited:
        ports.share_port([socket.socket(fileno=each) for each in inherited])
    admin_port = AdminPort(app, plan, server_args) if plan.kevlar.admin_port else None
    metrics_port = MetricsPort(app, plan, server_args) if plan.kevlar.prometheus_port else None
    if (folder := plan.kevlar.published_weights) is not None and paths.frontend == 0:
        manager.published = PublishedWeights(folder, manager)
    requests = Repeated(1.0, lambda: count_requests(manager)) if server_args.enable_metrics else None
    maybe = (passed_on, admin_port, metrics_port, manager.published, requests, *pods, beats(paths))
    beside = [each for each in maybe if each is not None]
    app.router.lifespan_context = lifespan_with(app.router.lifespan_context, manager, beside)
    collect_garbage(server_args.gc_threshold)

    def ready() -> None:
        if paths.frontend == 0:
            log_startup_banner(server_args, plan.kevlar, manager, templates)
        on_ready()

    others_warm_up = {"execute_warmup_func": without_warm_up} if plan.kevlar.only_routes else {}
    http_server._setup_and_run_http_server(
        server_args,
        manager,
        templates,
        port_args,
        init_result.scheduler_infos,
        watchdog,
        launch_callback=ready,
        **others_warm_up,
    )


def count_requests(manager: KevlarTokenizerManager) -> None:
    """Bring the metric up to date that says how many requests each group has."""
    servers, passing = manager.groups.plain, manager.plain
    count = {group: manager.load(group) for group, *_ in manager.groups.states()}
    if servers is not None and passing is not None:
        for group in count.keys() & servers.table.groups.keys():
            count[group] += passing.relay.servers.running(servers.table.groups[group])
    manager.metrics.requests(count)


def without_warm_up(server_args: ServerArgs) -> bool:
    """Upstream's warm-up, without the requests that make a server ready: others have served for long."""
    from sglang.srt.entrypoints import http_server
    from sglang.srt.managers.tokenizer_manager import ServerStatus

    while not is_listening(server_args):
        time.sleep(0.05)
    http_server.get_global_state().tokenizer_manager.server_status = ServerStatus.Up
    return True


def is_listening(server_args: ServerArgs) -> bool:
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(server_args.host, server_args.host)
    try:
        reach(host, server_args.port, 5.0)
        return True
    except OSError:
        return False


def collect_garbage(threshold: list[int] | None) -> None:
    """Enable the garbage collector. ``threshold`` is the user's (--gc-threshold), or None."""
    # Nothing that exists now is garbage. The collector would need so long to look at all of it that streams would stall
    # and leases of other hosts would run out.
    gc.freeze()
    gc.set_threshold(*(threshold or GC_THRESHOLD))
    gc.enable()


def lifespan_with(upstreams: Callable[[Any], Any], manager: Any, beside: Sequence[Any]) -> Callable[[Any], Any]:
    """The application's lifespan: upstream's, and ours around it. ``beside``: what runs as long as the first port."""
    from sglang.srt.entrypoints import http_server

    @contextlib.asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[Any]:
        asyncio.get_running_loop().set_default_executor(_EndsAtOnce(THREADS))
        # Upstream starts this loop at the first request. Ours also follows the groups, so it has to start at once.
        manager.auto_create_handle_loop()
        async with upstreams(app) as state:
            if manager.plain is not None:
                await manager.plain.compare(app)
            for each in beside:
                each.start()
            yield state
            http_server.requests = _EndsThread()
            for each in beside:
                await each.close()
        if manager.plain is not None:
            await manager.plain.close()
        if manager.peers is not None:
            await manager.peers.close()
        if manager.others is not None:
            await manager.others.close()

    return lifespan


class _EndsAtOnce(ThreadPoolExecutor):
    """Does not hold up the end of the event loop, as for a trainer that never comes, or a copy of a checkpoint."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=True)


class _EndsThread:
    """Replaces the name ``requests`` in upstream's module while the server ends.

    Upstream waits for the thread of its warm-up, which goes on asking a server that has just started. That took up to
    two minutes.
    """

    def __getattr__(self, name: str) -> Any:
        raise SystemExit
