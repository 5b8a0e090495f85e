"""Makes this process one of several frontends that share a port (--tokenizer-worker-num)."""

from __future__ import annotations

from collections.abc import Sequence

from fastapi import FastAPI

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.plugin import Frontend, ServerPlugin, Service, Siblings
from sglang_kevlar.streams.shared_port import forwarding
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.metrics import SharedMetrics
from sglang_kevlar.streams.shared_port.poison import FileTrialLock, PoisonBroadcast
from sglang_kevlar.streams.shared_port.ports import PrivatePort
from sglang_kevlar.streams.shared_port.siblings import SiblingFrontends
from sglang_kevlar.weights.server_plugin import WeightsPlugin


class SharedPortPlugin(ServerPlugin):
    def __init__(self, plan: LaunchPlan, paths: Paths, weights: WeightsPlugin) -> None:
        """``weights`` must come before this plugin in the list."""
        self._plan = plan
        self._paths = paths
        self._weights = weights
        #: None in the first frontend
        self._follower: Follower | None = None

    def make_metrics(self, groups: range) -> NoMetrics:
        return SharedMetrics(groups, self._paths)

    def attach(self, frontend: Frontend) -> None:
        failover, admin = frontend.failover, self._weights.admin
        self._stores_responses = bool(frontend.manager.server_args.enable_response_store)
        self._others = SiblingFrontends(self._plan, self._paths, frontend.manager, admin, failover.dispatcher)
        failover.dispatcher.trials.lock = FileTrialLock(self._paths.trial_lock)
        failover.hooks.append(PoisonBroadcast(self._others, failover.spawn))
        if not self._others.is_first:
            self._follower = Follower(failover, admin, self._others.first.calls)
        admin.share_with(self._others, self._follower)

    def siblings(self) -> Siblings:
        return self._others

    def wrap_app(self, app: FastAPI) -> None:
        max_bytes = self._plan.kevlar.max_payload_size
        forwarding.install(app, self._others, self._paths.sessions, self._stores_responses, max_bytes)

    def listeners(self, app: FastAPI) -> Sequence[Service]:
        return [PrivatePort(app, self._paths.passed_on)]

    async def start(self) -> None:
        await self._others.start()

    async def prepare_group(self, channel: Channel) -> None:
        if self._follower is not None:
            await self._follower.prepare(channel)

    async def close(self) -> None:
        await self._others.close()
