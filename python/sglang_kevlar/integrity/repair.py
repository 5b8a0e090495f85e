"""Repairs a server's own groups, as far as --on-corruption allows: discards KV, and restarts groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from fastapi import HTTPException

from sglang_kevlar.core import clock
from sglang_kevlar.core.feature_switches import DISTRUSTED, WEIGHT_DAEMONS
from sglang_kevlar.core.group_lifecycle import DrainOwner, KnownGroup
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.recovery import RESET
from sglang_kevlar.integrity import standing
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.memory import AuditMemory
from sglang_kevlar.integrity.report import Finding, IntegrityReport
from sglang_kevlar.integrity.shared_findings import SharedFindings
from sglang_kevlar.integrity.wrong_answers import Drains, NameRequests, WrongAnswer, WrongAnswers, warning_of
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.worker.messages import ReportCorruptionReq, SwitchFeaturesReq


class GroupActions(Drains, Protocol):
    async def restart_group(self, group: int, owner: DrainOwner) -> None: ...


class Repairs:
    """It is also the `Remedies` of its `WrongAnswers`."""

    def __init__(
        self,
        failover: SglangFailover,
        actions: GroupActions,
        report: IntegrityReport,
        name_requests: NameRequests,
        memory: AuditMemory,
        why_restart_harms: Callable[[], str],
    ) -> None:
        """
        Args:
            failover: has the groups.
            actions: drains and restarts them.
            report: records the findings.
            name_requests: lists and marks the affected requests.
            memory: has the restarts, also those of earlier frontends.
            why_restart_harms: `ControlRequests.why_restart_harms`.
        """
        self._failover = failover
        self._actions = actions
        self._report = report
        self._name_requests = name_requests
        self._memory = memory
        self._why_restart_harms = why_restart_harms
        self._args = failover.plan.kevlar
        self._restarted_at = memory.load_restarts()
        self.wrong_answers = WrongAnswers(failover, self._args, report, actions, name_requests, self)
        self._saved_reports = memory.load_reports()
        failover.hooks.append(SharedFindings(failover, self.wrong_answers, self._own_groups, self._publish))
        #: how many findings of corrupt KV wait for their discard
        self.discards = 0
        #: by group: the finding of corrupt KV that was not discarded. Its responses stay marked.
        self.undiscarded: dict[int, Finding] = {}

    def inherit(self, findings: Iterable[Finding]) -> None:
        """Take over the open findings of an earlier frontend. Its repairs have ended with it."""
        for finding in findings:
            finding.state = "reported" if finding.state == "repairing" else finding.state
            self._report.findings.append(finding)
        self.wrong_answers.inherit(each for each in reversed(self._report.findings) if each.is_proven_wrong_answer)

    def _own_groups(self) -> Iterator[KnownGroup]:
        return (known for known in self._failover.worker_groups.all_known() if known.exact and not known.is_borrowed)

    def _publish(self, channel: Channel, report: CorruptionReport | None) -> None:
        if channel.remote:
            if report != channel.lifecycle.known.corruption:
                self._failover.groups.send(channel, ReportCorruptionReq(report=report))
        elif report != self._saved_reports.get(channel.group):
            reports = self._saved_reports | {channel.group: report}
            self._saved_reports = {group: each for group, each in reports.items() if each is not None}
            self._memory.save_reports(self._saved_reports)

    def _require_new_processes(self, group: int) -> None:
        """If the group fails now, it must get new processes, which may cure it."""
        channel = self._failover.groups.channels.get(group)
        if channel is None:
            return
        if channel.lifecycle.knows_reset and RESET not in channel.lifecycle.features_off:
            self._failover.groups.send(channel, SwitchFeaturesReq(switches={RESET: DISTRUSTED}))
        if channel.lifecycle.has_weight_daemons:
            self._failover.groups.send(channel, SwitchFeaturesReq(switches={WEIGHT_DAEMONS: DISTRUSTED}))

    # ---- corrupt KV ----------------------------------------------------------------------------------------------

    def on_corrupt_kv(self, group: int, verdict: Verdict, since: float, first_block: int | None) -> None:
        """``since``: when the KV was last known to be good. ``first_block``: of the audited context."""
        finding = Finding(group, "kv", verdict)
        self._require_new_processes(group)
        if self._args.on_corruption == "report" or verdict.is_uncertain:
            self._report.found(finding, "POST /flush_cache discards the KV")
        else:
            finding.state = "repairing"
            self._report.found(finding, "The KV cache of all worker groups is discarded")
        self.discards += 1
        self._failover.spawn(self._discard(finding, since, first_block))

    async def _discard(self, finding: Finding, since: float, first_block: int | None) -> None:
        await self._name(finding, since, first_block, warning_of(finding))
        problem = None
        if finding.state == "repairing":
            self._failover.discards.request(finding.found_at, f"An audit has found that {finding.description}")
            problem = await self._failover.discards.result()
        is_discarded = finding.state == "repairing" and problem is None
        if is_discarded:
            self.undiscarded.pop(finding.group, None)
        elif not finding.verdict.is_uncertain:
            self.undiscarded[finding.group] = finding
        await self._name(finding, finding.found_at, first_block, self._warning_for(finding.group))
        if finding.state == "repairing":
            self._report.settle(finding, "repair failed" if problem else "repaired")
        self.discards -= 1

    def on_kv_replaced(self, group: int) -> None:
        """The group has flushed its cache, restarted or got other weights. Audits find any corrupt KV that is left."""
        if self.undiscarded.pop(group, None) is not None:
            self._failover.spawn(self._renew_mark(group))

    async def _renew_mark(self, group: int) -> None:
        await self._name_requests(group, clock.monotonic(), None, self._warning_for(group))

    def _warning_for(self, group: int) -> str:
        finding = self.undiscarded.get(group)
        return self.wrong_answers.warning_for(group) or ("" if finding is None else warning_of(finding))

    async def _name(self, finding: Finding, since: float, first_block: int | None, warning: str) -> None:
        finding.rids |= dict.fromkeys(await self._name_requests(finding.group, since, first_block, warning))

    # ---- wrong answers -------------------------------------------------------------------------------------------

    def on_wrong_answer(self, answer: WrongAnswer) -> None:
        self._require_new_processes(answer.group)
        self.wrong_answers.on_wrong_answer(answer)

    async def discard_kv(self, evidence: str) -> str | None:
        return await self._failover.discards.now(evidence)

    def why_no_restart(self, known: KnownGroup) -> str:
        if not standing.may_restart(self._restarted_at.get(known.key), clock.monotonic()):
            return "audits restart a group at most once a day"
        return self._why_restart_harms()

    async def restart(self, known: KnownGroup) -> None:
        """The restart is recorded first, so that no crash of this frontend allows another one."""
        now = clock.monotonic()
        recent = {key: at for key, at in self._restarted_at.items() if not standing.may_restart(at, now)}
        epoch = known.epoch
        self._record_restarts(recent | {known.key: now})
        try:
            await self._actions.restart_group(known.id, "audit")
        except HTTPException:
            if known.epoch == epoch and not known.lifecycle.is_over:  # it was refused
                self._record_restarts({key: at for key, at in self._restarted_at.items() if key != known.key})
            raise

    def _record_restarts(self, restarted_at: dict[str, float]) -> None:
        self._restarted_at = restarted_at
        self._memory.save_restarts(restarted_at)
