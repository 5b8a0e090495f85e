"""Makes this process one of several frontends that share a port (--tokenizer-worker-num)."""

from __future__ import annotations

from collections.abc import Sequence

from fastapi import FastAPI

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.http_common.admin_port import MARK, ExtraPort
from sglang_kevlar.http_common.body_limit import BodyBudget
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.middleware import add_outermost
from sglang_kevlar.server.plugin import Frontend, OtherFrontends, ServerPlugin
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.forwarding import FORWARDED_BY_FRONTEND, Forwarding, RouteTable
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends
from sglang_kevlar.streams.shared_port.metrics import SharedMetrics
from sglang_kevlar.streams.shared_port.poison import FileTrialLock, PoisonBroadcast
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
        self._others = SharedPortFrontends(self._plan, self._paths, frontend.manager, admin, failover.dispatcher)
        failover.dispatcher.trials.lock = FileTrialLock(self._paths.trial_lock)
        failover.hooks.append(PoisonBroadcast(self._others, failover.spawn))
        if not self._others.is_first:
            self._follower = Follower(failover, admin, self._others.first.calls)
        admin.share_with(self._others, self._follower)

    def other_frontends(self) -> OtherFrontends:
        return self._others

    def wrap_app(self, app: FastAPI) -> None:
        routes = RouteTable(app.router.routes, self._stores_responses)
        bodies = BodyBudget(self._plan.kevlar.max_payload_size)
        add_outermost(app, Forwarding, self._others, routes, self._paths.sessions, bodies)

    def listeners(self, app: FastAPI) -> Sequence[Service]:
        """The private socket for forwarded requests. They count as admin requests: the forwarding frontend has already
        checked whether the client's port allows admin routes."""
        marks = [MARK, FORWARDED_BY_FRONTEND]
        return [ExtraPort(app, marks, None, uds=self._paths.passed_on, log_level="error", access_log=False)]

    async def start(self) -> None:
        await self._others.start()

    async def prepare_group(self, channel: Channel) -> None:
        if self._follower is not None:
            await self._follower.prepare(channel)

    async def close(self) -> None:
        await self._others.close()
