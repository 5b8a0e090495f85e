"""Serves the port of a router that has no worker yet, and so does not know the model.

It registers workers through `/workers`, and responds to clients with 503. Once the first worker is ready, the frontend
takes over the same sockets, and finds the workers in a file.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Mapping, Sequence
from typing import Any

from fastapi import FastAPI, Request, Response
from sglang.srt.environ import envs

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.http_common import access, certificates, probe_paths
from sglang_kevlar.http_common.admin_port import ExtraPort, tls_of
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.http_common.http_protocol import HttpProtocol, lengthen_idle_timeout
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.router.workers.discovery import routes
from sglang_kevlar.router.workers.discovery.pod_watch import pod_watches
from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry
from sglang_kevlar.router.workers.probe import ServerInfo
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.upstream.adapter import http_api

logger = logging.getLogger(__name__)

RETRY_AFTER_S = 5
#: time for a client that has just connected to send its request
CLOSE_GRACE_S = 0.2


class Waiting(WorkerRegistry):
    def __init__(self, args: KevlarArgs, paths: Paths, key: str | None) -> None:
        super().__init__(ExternalWorkers(args, 0, [], self._on_event), paths.servers, key)
        #: the server info of the first worker that responds, by its URL
        self.first: asyncio.Future[Mapping[str, ServerInfo]] = asyncio.get_running_loop().create_future()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, GroupReady) and not self.first.done():
            known = event.lifecycle.known
            assert isinstance(known, ExternalWorker)
            self.first.set_result({known.url: self.source.facts(known).info})


def application(servers: WorkerRegistry, keys: access.Keys) -> FastAPI:
    app = FastAPI()
    routes.install(app, servers, http_api.add_admin_route)

    async def alive() -> Response:
        return Response()

    async def no_worker(request: Request) -> Response:
        text = f"no worker is registered yet: add one by POST {routes.PATH}"
        return own_refusal(Failure(503, text, "no_group", RETRY_AFTER_S))

    app.add_api_route(FRONTEND_READY, alive, methods=["GET"])
    app.add_api_route("/{path:path}", no_worker, methods=["GET", "POST", "PUT", "DELETE"])
    http_api.check_keys(app, keys.api_key, keys.admin_key)
    access.install(app, keys)
    probe_paths.install(app, probe_paths.ROUTER_ALIASES)  # frameworks ask for /health before they add a server
    return app


class _Port(ExtraPort):
    async def close(self) -> None:
        for server in self._server.servers:
            server.close()
        await asyncio.sleep(CLOSE_GRACE_S)
        await super().close()


def first_server(args: KevlarArgs, paths: Paths, sockets: Sequence[int], server_args: Any) -> Mapping[str, ServerInfo]:
    """Wait for the first worker. Returns its server info, by its URL."""
    keys = access.Keys.of_launch(server_args, args, paths.secret)

    async def wait() -> Mapping[str, ServerInfo]:
        servers = Waiting(args, paths, server_args.api_key)
        app = application(servers, keys)
        level = server_args.log_level_http or server_args.log_level
        listening = [socket.socket(fileno=each) for each in sockets]
        lengthen_idle_timeout()
        certificates.renew_served()
        options = {"timeout_keep_alive": envs.SGLANG_TIMEOUT_KEEP_ALIVE.get(), **tls_of(server_args)}
        port = _Port(app, [], listening, http=HttpProtocol, log_level=level, **options)
        found = pod_watches(args, servers)
        servers.source.start()
        port.start()
        for each in found:
            each.start()
        how = "".join(f"a pod with {each.labels}, or " for each in found) + "one that is added"
        logger.info("The router waits at port %d for a server: %s by POST %s.", server_args.port, how, routes.PATH)
        try:
            return await servers.first
        finally:
            await port.close()
            for each in found:
                await each.close()
            servers.source.close()
            await asyncio.sleep(0)

    with launch_secret.offered(keys.secret):
        return asyncio.run(wait())
