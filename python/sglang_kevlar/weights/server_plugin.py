"""The frontend's plugin for runtime updates: weights, LoRA adapters, pauses and released memory."""

from __future__ import annotations

import functools
import logging
from collections.abc import Sequence
from typing import Any

from fastapi import FastAPI, Request
from sglang.srt.runtime_context import get_lora, get_serving

from sglang_kevlar.config.load_records import LoadRecords
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.pod_protocol.weights_report import WEIGHTS_ID_FIELD
from sglang_kevlar.server.control_requests import ControlRequests, FlushStoredKv
from sglang_kevlar.server.endpoints import wrap_routes
from sglang_kevlar.server.failover import MakeHooks, SglangFailover
from sglang_kevlar.server.plugin import CallConstraint, Frontend, Rollout, ServerPlugin
from sglang_kevlar.weights import control_calls, control_guards, trainer_routes
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.control_replay import ReplayingControlRequests
from sglang_kevlar.weights.kept_changes import KeptChangesHooks
from sglang_kevlar.weights.published import PublishedWeights
from sglang_kevlar.weights.rank import adapter_copies
from sglang_kevlar.weights.served_adapters import ServedAdapters
from sglang_kevlar.weights.spanned_updates import SpannedUpdateHooks
from sglang_kevlar.weights.update_lock import UpdateLock
from sglang_kevlar.weights.update_log import UpdateLog
from sglang_kevlar.weights.version_gate import AdmittedCall

logger = logging.getLogger(__name__)


class WeightsPlugin(ServerPlugin):
    #: exists from `attach` on
    admin: WeightsAdmin

    def __init__(self, plan: LaunchPlan, paths: Paths) -> None:
        self._plan = plan
        self._paths = paths
        #: None without --published-weights, and in all frontends but the first
        self._published: PublishedWeights | None = None
        #: None without LoRA, and in a router
        self._adapters: ServedAdapters | None = None

    def adapter_identity(self, lora_id: str) -> str | None:
        return adapter_copies.adapter_identity(self._paths.adapters, lora_id)

    def request_hooks(self) -> Sequence[MakeHooks]:
        return [lambda _: KeptChangesHooks(), lambda failover: SpannedUpdateHooks(failover.journal)]

    def make_control_requests(
        self, failover: SglangFailover, metrics: NoMetrics, flush_stored_kv: FlushStoredKv
    ) -> ControlRequests:
        plan = self._plan
        start_adapters = frozenset(ref.lora_name for ref in get_lora().lora_paths or ())
        loads = LoadRecords(self._paths.loads)
        self._changes = UpdateLog(start_adapters, self._paths.changes, loads, get_serving().weight_version)
        self._control = ReplayingControlRequests(
            failover,
            flush_stored_kv,
            self._changes,
            plan.tp_size,
            plan.kevlar.control_timeout,
            metrics,
            plan.attn_dp_size,
            plan.pp_size,
        )
        self._control.kept_changes = failover.hook(KeptChangesHooks).by_group
        failover.journal.weights = self._changes.content
        return self._control

    def attach(self, frontend: Frontend) -> None:
        manager, in_flight = frontend.manager, frontend.failover.dispatcher.in_flight
        if self._changes.content != AT_START:
            # With --checkpoint-engine-wait-weights-before-ready, only the first frontend has to wait for the weights.
            manager.initial_weights_loaded = True
        manager.model_update_lock = UpdateLock(
            frontend.current_call, in_flight, self._control.weights_are_lost, lambda: self._changes.paused
        )
        self.admin = WeightsAdmin(self._plan, self._paths, frontend, self._control, self._changes)
        control_calls.install(manager, self.admin)
        if manager.enable_lora and not self._plan.kevlar.only_routes:
            self._adapters = ServedAdapters(self.admin, self._paths)

    def rollout(self) -> Rollout:
        return self.admin.rolling

    def add_routes(self, app: FastAPI) -> None:
        trainer_routes.install(app, self.admin, for_trainers=not self._plan.kevlar.only_routes)
        if self._adapters is not None:
            self._adapters.add_routes(app)
        if not self._plan.kevlar.only_routes:
            wrap_routes(app, {"/model_info": "model_info"}, self._with_weights_id)

    def _with_weights_id(self, endpoint: Any) -> Any:
        @functools.wraps(endpoint)
        async def model_info(**arguments: Any) -> Any:
            return {**await endpoint(**arguments), WEIGHTS_ID_FIELD: self.admin.weights_id()}

        return model_info

    def services(self) -> Sequence[Service]:
        if (folder := self._plan.kevlar.published_weights) is None or self._paths.frontend != 0:
            return ()
        self._published = PublishedWeights(folder, self.admin)
        return [self._published]

    async def restore(self) -> None:
        if self._changes.inherited:
            logger.info("restoring the runtime updates of the previous frontend")
            await self.admin.take_over_changes()
            self.admin.manager.is_pause = self._changes.holds_new_requests
        if self._adapters is not None:
            self._adapters.restore()

    def check_call(self, obj: Any) -> None:
        control_guards.refuse_while_released(self._changes)

    async def admit_call(self, request: Request | None) -> CallConstraint | None:
        if self._adapters is not None:
            self._adapters.note_caller(request)
        versions = self.admin.policy_versions
        constraint = await versions.admit(request)
        return None if constraint is None or request is None else AdmittedCall(versions, constraint, request)

    def status(self) -> dict[str, Any]:
        published = None if self._published is None else self._published.status()
        return {"weights": self.admin.rolling.status(), "published": published}
