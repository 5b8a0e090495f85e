"""The HTTP application of a router without SGLang.

FastAPI serves only the router's own routes. A relayed request passes a few plain ASGI layers, in the same order as in a
router with SGLang.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fastapi import FastAPI, Response
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp

from sglang_kevlar.http_common import admin_routes, connection_limit, probe_paths
from sglang_kevlar.http_common.access import AccessCheck, Keys
from sglang_kevlar.http_common.admin_port import AdminGate
from sglang_kevlar.http_common.client_connection import ClientConnections
from sglang_kevlar.http_common.early_keep_alive import EarlyKeepAlive
from sglang_kevlar.http_common.error_formats import EXPOSED_HEADERS
from sglang_kevlar.http_common.limits import Limits, cors_options
from sglang_kevlar.http_common.messages_key import MessagesKey
from sglang_kevlar.http_common.request_ids import RequestIds
from sglang_kevlar.observability.dashboard import PageFiles
from sglang_kevlar.observability.metrics import MEDIA_TYPE, NoMetrics, PrometheusMetrics
from sglang_kevlar.router.relay.middleware import RelayMiddleware
from sglang_kevlar.router.relay.standalone import sglang_routes
from sglang_kevlar.router.relay.standalone.client_metrics import CountResponses
from sglang_kevlar.router.relay.standalone.flags import Settings
from sglang_kevlar.router.relay.standalone.idempotency import RESUMABLE_HEADER, NoResumableStreams
from sglang_kevlar.router.relay.standalone.keys import ADMIN_ROUTES, KeyCheck
from sglang_kevlar.router.relay.standalone.router import StandaloneRouter
from sglang_kevlar.router.workers.discovery import routes


def application(router: StandaloneRouter, settings: Settings, keys: Keys, metrics: NoMetrics) -> ASGIApp:
    """The layers are listed from the innermost to the outermost."""
    args = settings.kevlar
    app: ASGIApp = _own_routes(router, metrics)
    app = NoResumableStreams(RelayMiddleware(app, args, router.relay, sglang_routes.find_endpoint))
    if keys.api_key is not None:
        app = MessagesKey(KeyCheck(app, keys), keys.api_key)
    admin_paths = frozenset({routes.PATH, *sglang_routes.ADMIN_PATHS})
    connection_limit.configure(admin_paths, metrics.refused)
    connection_limit.count_worker_connections()
    if args.max_concurrent_requests > 0 or args.request_timeout_secs:
        app = Limits(app, args, admin_paths, metrics, router.failover.slots)
    app = CORSMiddleware(
        EarlyKeepAlive(app, args),
        **cors_options(args),
        allow_methods=["*"],
        allow_headers=["*"],
        expose_headers=[*EXPOSED_HEADERS, RESUMABLE_HEADER.decode()],
    )
    app = AccessCheck(app, ADMIN_ROUTES.need_of, keys)
    app = RequestIds(app, args.request_id_headers)
    if isinstance(metrics, PrometheusMetrics):
        metrics.collectors.append(router.client_metrics.collect)
        app = CountResponses(app, router.client_metrics)
    app = ClientConnections(app, args.stream_keep_alive)
    app = probe_paths.ProbePaths(PageFiles(app), probe_paths.ROUTER_ALIASES)
    return AdminGate(app) if args.admin_port else app


def _own_routes(router: StandaloneRouter, metrics: NoMetrics) -> FastAPI:
    app = FastAPI(openapi_url=None)
    admin_routes.install(app, router, lambda: not router.is_draining, _add_admin_route)
    routes.install(app, router.registry, _add_admin_route)
    router.integrity.add_routes(app, _add_admin_route)
    if isinstance(metrics, PrometheusMetrics):

        async def exposition() -> Response:
            return Response(metrics.exposition(), media_type=MEDIA_TYPE)

        for path in ("/metrics", "/metrics/"):
            app.add_api_route(path, exposition, methods=["GET"])
    return app


def _add_admin_route(app: Any, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
    app.add_api_route(path, endpoint, **options)  # `http_common.access` knows our admin routes by their paths
