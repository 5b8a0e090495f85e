"""Joins the audits to a frontend with SGLang. Of several frontends on one port, only the first sends probes."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Any

from fastapi import FastAPI

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.integrity import known_answer
from sglang_kevlar.integrity.auditor import Auditor
from sglang_kevlar.integrity.memory import AuditMemory
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.integrity.report import log_affected
from sglang_kevlar.integrity.scores import floor_for
from sglang_kevlar.integrity.service import IntegrityService
from sglang_kevlar.integrity.sglang_probes import SglangProbes
from sglang_kevlar.integrity.shared_findings import report_to_routers
from sglang_kevlar.integrity.traffic import Traffic
from sglang_kevlar.integrity.wrong_answers import mark_group
from sglang_kevlar.pod_protocol.corruption_report import CORRUPTION_FIELD, CorruptionReport
from sglang_kevlar.server import middleware
from sglang_kevlar.server.loads_reports import ReportInLoads
from sglang_kevlar.server.plugin import Frontend, ServerPlugin
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import http_api

#: the longest known-answer prompt; a tokenizer of bytes would make it four times as expensive
MAX_PROMPT_TOKENS = 64


class IntegrityPlugin(ServerPlugin):
    #: exists from `attach` on
    service: IntegrityService

    def __init__(self, plan: LaunchPlan, paths: Paths) -> None:
        #: None unless this frontend sends probes to worker groups
        self._repairs: Repairs | None = None
        self._auditor: Auditor | None = None
        #: None unless worker groups are audited
        self._traffic: Traffic | None = None
        self._is_first = paths.frontend == 0
        self._memory = AuditMemory(paths.audits, plan.kevlar.worker_groups)
        self._only_reports = plan.kevlar.on_corruption == "report"
        self._audits_groups = plan.kevlar.audit_share > 0 and not plan.kevlar.only_routes

    def attach(self, frontend: Frontend) -> None:
        self._manager, self._failover = manager, failover = frontend.manager, frontend.failover
        self.service = IntegrityService(frontend.metrics)
        if not self._audits_groups:
            return
        if not manager.is_generation or failover.model.is_diffusion or failover.model.has_encoder:
            self.service.why_off = "audits need a decoder-only model that generates text"
            return
        if not contract.holds_or_warn("audits"):
            self.service.why_off = "this SGLang release does not support audits"
            return
        self._traffic = Traffic(failover, frontend.control.may_have_stale_kv())
        failover.hooks.append(self._traffic)
        if self._is_first:
            # Without the memory saver, a release leaves the weights in place.
            discards = manager.server_args.enable_memory_saver and not manager.server_args.enable_weights_cpu_backup
            failover.hooks.append(SglangProbes(failover, frontend.control, bool(discards)))
            report, why_restart_harms = self.service.report, frontend.control.why_restart_harms
            self._repairs = Repairs(failover, manager, report, self.name_requests, self._memory, why_restart_harms)
            floor = floor_for(manager.model_config.dtype)
            self._auditor = Auditor(failover, report, self._repairs, floor, self._prompt(), self._memory)
            self.service.audits.append(self._auditor)

    def _prompt(self) -> array[int]:
        tokenizer, config = self._manager.tokenizer, self._manager.model_config
        # With --skip-tokenizer-init the bytes stand for tokens.
        tokens = known_answer.PROMPT.encode() if tokenizer is None else tokenizer.encode(known_answer.PROMPT)
        length = min(MAX_PROMPT_TOKENS, config.context_len // 2)
        return array("q", (token % config.vocab_size for token in tokens[:length]))

    async def name_affected_requests(self, group: int, since: float, first_block: int | None, warning: str) -> None:
        self._name_own_requests(group, since, first_block, warning)

    def _name_own_requests(self, group: int, since: float, first_block: int | None, warning: str) -> list[str]:
        if self._traffic is None:
            mark_group(self._failover, group, warning)
            return []
        rids, is_complete = self._traffic.affected(group, since, first_block, warning)
        log_affected(group, rids, is_complete)
        return rids

    async def name_requests(self, group: int, since: float, first_block: int | None, warning: str) -> list[str]:
        """See `wrong_answers.NameRequests`."""
        rids = self._name_own_requests(group, since, first_block, warning)
        if self._manager.others is not None:
            await self._manager.others.too("name_affected_requests", group, since, first_block, warning)
        return rids

    async def start(self) -> None:
        if self._is_first and self.service.audits and self._manager.others is not None:
            self._failover.spawn(self._renew_warnings())

    async def _renew_warnings(self) -> None:
        """The other frontends may still mark responses for a finding that has ended with this one's predecessor."""
        for group in self._failover.worker_groups.ids():
            warning = "" if self._repairs is None else self._repairs.wrong_answers.warning_for(group)
            await self._manager.others.too("name_affected_requests", group, clock.monotonic(), None, warning)

    def serve_as_peer(self, sibling: str) -> bool:
        return self._auditor is not None and self._auditor.serve_as_peer(sibling)

    async def _report_to_routers(self) -> CorruptionReport | None:
        groups = (known for known in self._failover.worker_groups.all_known() if not known.is_borrowed)
        return report_to_routers(groups, self._memory.load_reports())

    def wrap_app(self, app: FastAPI) -> None:
        if self._audits_groups and not self._only_reports:
            middleware.add_outermost(app, ReportInLoads, CORRUPTION_FIELD, self._report_to_routers)

    def add_routes(self, app: FastAPI) -> None:
        self.service.add_routes(app, http_api.add_admin_route)

    def services(self) -> Sequence[Service]:
        return [self.service] if self._is_first else []

    def status(self) -> dict[str, Any]:
        return self.service.status() if self._is_first else {}
