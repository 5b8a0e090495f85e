"""Replicates resumable streams to other frontends: those of --peers, or those of the same launch."""

from __future__ import annotations

from typing import Any

from fastapi import FastAPI
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.cluster.server_plugin import ClusterPlugin
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.http_common.midstream_errors import RelayedResponses
from sglang_kevlar.server.plugin import ServerPlugin
from sglang_kevlar.streams.peers import startup
from sglang_kevlar.streams.peers.takeover import PeerTakeover
from sglang_kevlar.streams.resumable.registry import ResumableStreams


class PeersPlugin(ServerPlugin):
    def __init__(self, plan: LaunchPlan, paths: Paths, runs: ResumableStreams, cluster: ClusterPlugin | None) -> None:
        """``cluster`` has the listener that peers on other hosts dial; None without --listen."""
        self._plan = plan
        self._paths = paths
        self._runs = runs
        self._cluster = cluster
        #: None in an offline Engine, which has no HTTP application.
        self._app: FastAPI | None = None
        #: None before `start`
        self._peers: PeerTakeover | None = None

    def before_launch(self, server_args: ServerArgs) -> None:
        if self._cluster is not None:
            self._cluster.identity = startup.identity_of(self._plan, server_args)

    def add_routes(self, app: FastAPI) -> None:
        self._app = app

    async def start(self) -> None:
        cluster = self._cluster
        if self._plan.frontends > 1:
            self._peers = startup.start_on_shared_port(self._plan, self._paths, self._runs, self._app)
        elif cluster is not None and cluster.identity is not None:
            self._peers = startup.start(self._plan, cluster.identity, cluster.sessions, self._runs, self._app)

    def status(self) -> dict[str, Any]:
        return {} if self._peers is None else {"frontends": self._peers.records.status()}

    def relayed_responses(self) -> RelayedResponses | None:
        return None if self._peers is None else self._peers.relayed

    async def end_drain(self) -> None:
        await self.close()

    async def close(self) -> None:
        if self._peers is not None:
            await self._peers.close()
