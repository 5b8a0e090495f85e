"""Makes external workers (--worker-urls, /workers) worker groups of this frontend, and relays requests to them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from fastapi import FastAPI
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_source import Channel, GroupSource
from sglang_kevlar.core.membership import Event
from sglang_kevlar.http_common.midstream_errors import RelayedResponses
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.integrity.server_plugin import IntegrityPlugin
from sglang_kevlar.router.relay.service import Relay
from sglang_kevlar.router.token_mode import middleware
from sglang_kevlar.router.token_mode.compatibility import WorkerCompatibility
from sglang_kevlar.router.token_mode.frontend import client_request_of, model_of, source_of, take_over
from sglang_kevlar.router.token_mode.resume.channel import TokenModeChannels
from sglang_kevlar.router.token_mode.resume.hooks import ExternalWorkerHooks
from sglang_kevlar.router.token_mode.resume.messages import REFUSED_AT_ONCE
from sglang_kevlar.router.workers import tls
from sglang_kevlar.router.workers.discovery import routes
from sglang_kevlar.router.workers.discovery.failover_registry import FailoverWorkerRegistry
from sglang_kevlar.router.workers.discovery.pod_watch import pod_watches
from sglang_kevlar.router.workers.known_answers import follow_audits
from sglang_kevlar.router.workers.probe import FirstWorkerProbe
from sglang_kevlar.server.failover import MakeHooks
from sglang_kevlar.server.plugin import Frontend, ServerPlugin, StartupWatch
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import http_api


class RouterPlugin(ServerPlugin):
    def __init__(self, plan: LaunchPlan, paths: Paths, integrity: IntegrityPlugin) -> None:
        """``integrity`` must come before this plugin in the list."""
        self._integrity = integrity
        self._plan = plan
        self._paths = paths
        #: None until the HTTP application is built, and in an Engine
        self._compatibility: WorkerCompatibility | None = None
        self._pod_watches: Sequence[Service] = ()

    def before_launch(self, server_args: ServerArgs) -> None:
        tls.use(self._plan.kevlar)

    def startup_watch(self, server_args: ServerArgs) -> StartupWatch | None:
        args = self._plan.kevlar
        key = args.worker_api_key or server_args.api_key
        return FirstWorkerProbe(args.worker_urls, key) if args.worker_urls else None

    def group_source(self, server_args: ServerArgs, on_event: Callable[[Event], None]) -> GroupSource:
        args = self._plan.kevlar
        self._channels = TokenModeChannels(
            lambda: model_of(self._manager),
            lambda wire_rid: client_request_of(wire_rid, self._failover.dispatcher, self._manager.rid_to_state),
            lambda channel, wire_rid: self._failover.token_sink(channel, wire_rid),
            args.moved_answers == "exact",
            self._has_kv,
        )
        self._workers = source_of(args, self._paths, server_args, on_event, self._channels)
        return self._workers

    def request_hooks(self) -> Sequence[MakeHooks]:
        return [ExternalWorkerHooks]

    def _has_kv(self, channel: Channel, wire_rid: str) -> bool:
        request = self._failover.dispatcher.find(wire_rid, channel)
        return request is not None and request.kv_holder == channel.group

    def attach(self, frontend: Frontend) -> None:
        self._manager, self._failover = frontend.manager, frontend.failover
        self._calls, self._metrics = frontend.calls, frontend.metrics
        self._workers.drainer = frontend.failover.drainer
        failover, workers = frontend.failover, self._workers
        self._relay = Relay(
            self._plan.kevlar, failover, workers, failover.events, failover.outputs.stalls, frontend.metrics
        )
        integrity = self._integrity
        follow_audits(integrity.service, failover, self._plan.kevlar, frontend.manager, integrity.name_requests)

    def add_routes(self, app: FastAPI) -> None:
        plan, manager, workers = self._plan, self._manager, self._workers
        compatibility = self._compatibility = middleware.install(app, plan, self._relay)
        manager.has_worker_meta = True
        workers.on_other_model = partial(take_over, self._failover, compatibility, app)
        if not plan.kevlar.only_routes:
            return
        manager.lora_registry.look_for = workers.adapter_sync.look_for
        workers.on_join, workers.on_change = compatibility.joins, compatibility.follow_workers
        if not plan.unread.all:
            compatibility.vocab_size = manager.model_config.vocab_size
            compatibility.architectures = manager.model_config.hf_config.architectures or ()
            compatibility.sampling_defaults = manager.model_config.get_default_sampling_params()
        if not plan.unread.all and contract.holds_or_warn("settings-reload"):
            from sglang_kevlar.router.token_mode.reload import reload_settings

            compatibility.reload = partial(reload_settings, manager, self._calls, app, self._channels)
        registry = FailoverWorkerRegistry(self._failover, workers, self._paths.servers, manager.server_args.api_key)
        routes.install(app, registry, http_api.add_admin_route)
        self._pod_watches = pod_watches(plan.kevlar, registry)

    def services(self) -> Sequence[Service]:
        return self._pod_watches

    async def on_app_started(self, app: FastAPI) -> None:
        assert self._compatibility is not None
        await self._compatibility.compare(app)

    def is_immediate_refusal(self, finish_reason: dict[str, Any]) -> bool:
        """A router's client gets a refusal in the form in which the worker has sent it."""
        return finish_reason.pop(REFUSED_AT_ONCE, False) and self._plan.kevlar.only_routes

    def status(self) -> dict[str, Any]:
        modes = {} if self._compatibility is None else self._compatibility.status(self._relay.modes)
        return modes | self._workers.adapter_sync.status()

    def update_metrics(self) -> None:
        self._workers.report_weights(self._metrics)

    def relayed_responses(self) -> RelayedResponses | None:
        return self._relay.responses

    async def close(self) -> None:
        if self._compatibility is not None:
            self._compatibility.close()
