"""The `ServerPlugin` of carried records. `ResumableStreamsPlugin` supplies the hooks that record and restore."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from fastapi import FastAPI
from starlette.middleware import Middleware
from starlette.routing import BaseRoute

from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD, VERSION
from sglang_kevlar.server.endpoints import wrap_routes
from sglang_kevlar.server.plugin import Frontend, ServerPlugin
from sglang_kevlar.streams.carried import draws
from sglang_kevlar.streams.carried.middleware import CarriedRecordMiddleware
from sglang_kevlar.streams.carried.record import AdapterIdentity
from sglang_kevlar.upstream import contract


class CarriedRecordsPlugin(ServerPlugin):
    def __init__(self, key: bytes, adapter_identity: AdapterIdentity) -> None:
        """``key``: the secret of the cluster key."""
        self._key = key
        self._adapter_identity = adapter_identity

    def attach(self, frontend: Frontend) -> None:
        self._failover = frontend.failover

    def response_middleware(self, routes: Sequence[BaseRoute]) -> Sequence[Middleware]:
        if not contract.holds_or_warn("carried-records"):
            return []
        draws.install()
        return [Middleware(CarriedRecordMiddleware, self._key, self._adapter_identity, self._failover, routes)]

    def add_routes(self, app: FastAPI) -> None:
        if contract.holds("carried-records"):
            wrap_routes(app, {"/server_info": "server_info"}, _offering)


def _offering(endpoint: Any) -> Any:
    @functools.wraps(endpoint)
    async def server_info(**arguments: Any) -> Any:
        return {**await endpoint(**arguments), OFFER_FIELD: VERSION}

    return server_info
