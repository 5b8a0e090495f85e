"""Turns SGLang's frontend into a router: one that has only external workers, and behaves as sglang-router does."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from fastapi import FastAPI
from sglang.srt.managers.tokenizer_manager import ServerStatus
from sglang.srt.server_args import ServerArgs
from starlette.middleware import Middleware

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common import certificates, connection_limit, probe_paths, request_ids
from sglang_kevlar.observability.metrics import PrometheusMetrics
from sglang_kevlar.router.relay.standalone.client_metrics import ClientMetrics, CountResponses
from sglang_kevlar.runtime.processes.port_probe import reach
from sglang_kevlar.server.calls import AdapterRegistry
from sglang_kevlar.server.plugin import Frontend, FrontendDuties, ServerPlugin


class TokenModePlugin(ServerPlugin):
    def __init__(self, args: KevlarArgs) -> None:
        self._args = args

    def duties(self) -> FrontendDuties:
        """The workers do all of these themselves, and a client gets what its worker has sent."""
        return FrontendDuties(
            warm_up=_wait_for_port,
            adapter_registry=RouterAdapterRegistry,
            refuses_unsafe_routes=False,
            refuses_invalid_streams=False,
            writes_crash_dumps=False,
            watches_starts=False,
        )

    def attach(self, frontend: Frontend) -> None:
        self._frontend = frontend

    def wrap_app(self, app: FastAPI) -> None:
        connection_limit.count_worker_connections()
        if self._args.frontend_name is None:  # peers know a frontend by its certificate
            certificates.renew_served()
        if not self._args.request_id_headers:  # with that flag, every frontend has the middleware
            request_ids.install(app)
        probe_paths.install(app, probe_paths.ROUTER_ALIASES)
        metrics = self._frontend.metrics
        if isinstance(metrics, PrometheusMetrics):
            # A router has one frontend (`config.frontend_count`), so this process has all counts.
            client_metrics = ClientMetrics(self._frontend.failover.outputs.stalls.latency)
            metrics.collectors.append(client_metrics.collect)
            app.user_middleware.insert(0, Middleware(CountResponses, metrics=client_metrics))


class RouterAdapterRegistry(AdapterRegistry):
    """A router's registry. The workers load the adapters, so every name is forwarded and serves as its own id."""

    #: `AdapterSync.look_for`; None until the HTTP application is built
    look_for: Callable[[Iterable[str]], Awaitable[None]] | None = None

    async def get_unregistered_loras(self, lora_name: Any) -> list[str]:
        if self.look_for is not None:
            await self.look_for(filter(None, lora_name))
        return []

    async def acquire(self, lora_name: Any) -> Any:
        return lora_name


def _wait_for_port(server_args: ServerArgs) -> bool:
    """Replaces SGLang's warm-up, because the workers are warm already."""
    from sglang.srt.entrypoints import http_server

    while not _is_listening(server_args):
        time.sleep(0.05)
    http_server.get_global_state().tokenizer_manager.server_status = ServerStatus.Up
    return True


def _is_listening(server_args: ServerArgs) -> bool:
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(server_args.host, server_args.host)
    try:
        reach(host, server_args.port, 5.0)
        return True
    except OSError:
        return False
