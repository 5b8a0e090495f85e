"""Acts on failed known-answer audits: marks a group's responses, takes it out of service, and restarts it.

`integrity.standing` has the rules. They are applied at every poll, because a group is out only while a peer passes, and
peers come and go. Nothing here imports SGLang.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias
from weakref import WeakKeyDictionary

from fastapi import HTTPException

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import DrainOwner, KnownGroup
from sglang_kevlar.integrity import standing
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.report import MAX_SHOWN_DIFFERENCE, Finding, FindingState, IntegrityReport
from sglang_kevlar.integrity.standing import Relapses, Standing
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
#: Without a passing peer, a group stays out for this long. A reset or a warm standby brings the peer back sooner.
PEER_GRACE_S = 5.0
#: how long a restart waits for the requests that cannot migrate
MAX_DRAIN_S = 300.0

#: Takes the arguments of `Traffic.affected`, applies them in all frontends, and returns this frontend's ids.
NameRequests: TypeAlias = Callable[[int, float, int | None, str], Awaitable[list[str]]]


class Drains(Protocol):
    """These reach all frontends of the launch (`server.admin_mixin`), and may raise HTTPException."""

    async def drain_group(self, group: int, grace: float, owner: DrainOwner) -> None: ...

    async def undrain_group(self, group: int, owner: DrainOwner) -> None: ...


class Remedies(Protocol):
    """What a server can do for its own groups, and a router cannot for external workers (`integrity.repair`)."""

    async def discard_kv(self, evidence: str) -> str | None:
        """Returns why that failed, or None."""

    def why_no_restart(self, known: KnownGroup) -> str:
        """A clause; empty if audits may restart the group now."""

    async def restart(self, known: KnownGroup) -> None:
        """May raise HTTPException."""


@dataclass(frozen=True)
class WrongAnswer:
    group: int
    epoch: int
    verdict: Verdict
    #: when the audit began
    asked_at: float
    #: whether nothing but a fault explains the difference, so that no further audit has to confirm it
    is_gross: bool = False


@dataclass
class _Failing:
    """A group from a failed audit until it has recovered."""

    known: KnownGroup
    finding: Finding
    standing: Standing
    #: Only a peer that has passed since then shows that the fault is this group's.
    began_at: float
    #: whether another frontend has found it, and whether that one has since reported its end
    is_reported: bool = False
    is_cleared: bool = False
    #: since when audits keep it out of service; None while it may serve
    out_since: float | None = None
    #: when it last had a reason to be out
    justified_at: float = -math.inf
    #: whether an operator has ended its drain, which holds until the finding ends
    is_readmitted: bool = False
    #: whether the KV from before the finding was discarded
    has_discarded: bool = False
    #: the epoch that audits have restarted, and when; None once the next one has answered
    restart: tuple[int, float] | None = None
    #: what the log has said about it, so that no poll repeats that
    logged: set[str] = field(default_factory=set)

    @property
    def is_out(self) -> bool:
        """Its auditor may have taken a reported group out of service too."""
        lifecycle = self.known.lifecycle
        is_unready = bool(lifecycle.suspicions) or not lifecycle.is_up_to_date
        return self.out_since is not None or (self.is_reported and is_unready)


def mark_group(failover: Failover[Any], group: int, warning: str) -> None:
    """Mark the requests that run on a group, now or later. An empty ``warning`` ends that for later ones."""
    if (known := failover.worker_groups.known(group)) is None:
        return
    if warning:
        known.marks["corruption"] = warning
        for entry in failover.journal.running_on(group, known.epoch):
            failover.journal.add_mark(entry, "corruption", warning)
    else:
        known.marks.pop("corruption", None)
    failover.groups.notify_hooks()  # a marked group replicates no KV to others


def warning_of(finding: Finding) -> str:
    return "" if finding.verdict.is_uncertain else f"{finding.description}, so tokens of this response may be wrong"


class WrongAnswers:
    def __init__(
        self,
        failover: Failover[Any],
        args: KevlarArgs,
        report: IntegrityReport,
        drains: Drains,
        name_requests: NameRequests,
        remedies: Remedies | None,
    ) -> None:
        """
        Args:
            failover: has the groups.
            args: has --on-corruption.
            report: records the findings.
            drains: takes groups out of service.
            name_requests: lists and marks the affected requests.
            remedies: None for external workers.
        """
        self._failover = failover
        self._args = args
        self._report = report
        self._drains = drains
        self._name_requests = name_requests
        self._acts = args.on_corruption != "report"
        self._remedies = remedies if self._acts else None
        self._failing: dict[int, _Failing] = {}
        self._inherited: list[_Failing] = []
        self._relapses: defaultdict[int, Relapses] = defaultdict(Relapses)
        #: when the last audit that each group has passed began
        self._passed_at: dict[int, float] = {}
        #: see `set_disputed`
        self._disputed: frozenset[int] = frozenset()
        #: of the groups that other frontends audit
        self._reports: WeakKeyDictionary[KnownGroup, CorruptionReport] = WeakKeyDictionary()

    # ---- results of audits ---------------------------------------------------------------------------------------

    def is_wrong(self, group: int) -> bool:
        return group in self._failing

    def warning_for(self, group: int) -> str:
        """What the group's responses are marked with; empty if they are not."""
        if group in self._failing:
            return warning_of(self._failing[group].finding)
        if group in self._disputed:
            return f"worker group {group} and another give different answers to a fixed probe, and either may be wrong"
        if self._failover.worker_groups.known(group) in self._reports:
            return f"another frontend's audit suggests that worker group {group} is corrupt"
        return ""

    def is_sound_since(self, since: float) -> bool:
        """Whether no group fails, and one that serves has passed an audit since then."""
        serving = self._failover.groups.router.groups
        return not self._failing and any(self._has_passed_since(group, since) for group in serving)

    def needs_answer_of(self, peer: int, group: int) -> bool:
        """Whether it is unknown if ``peer`` has the fault that ``group`` has just shown."""
        began_at = self._failing[group].began_at if group in self._failing else math.inf
        return peer != group and not (self.is_wrong(peer) or self._has_passed_since(peer, began_at))

    def on_wrong_answer(self, answer: WrongAnswer) -> None:
        group, known = answer.group, self._failover.worker_groups.known(answer.group)
        if known is None:
            return
        failing = self._failing.get(group)
        if failing is None:
            finding = Finding(group, "known_answer", answer.verdict)
            acts = self._acts and not answer.verdict.is_uncertain
            advice = "If it keeps failing, it leaves service while another passes" if acts else "It keeps serving"
            self._report.found(finding, advice)
            failing = self._begin(known, finding, answer.asked_at)
            self._failover.spawn(self._follow(failing))
        elif failing.finding.verdict.is_uncertain and not answer.verdict.is_uncertain:
            failing.finding.verdict = answer.verdict
            self._failover.spawn(self._name(failing, self._passed_at.get(group, 0.0)))
        if failing.restart is not None and answer.epoch != failing.restart[0]:
            failing.restart = None
            self._report.settle(failing.finding, "repair failed")
            logger.error("A restart has not repaired worker group %d. Check its GPUs", group)
        failing.standing.fail(answer.epoch, answer.is_gross, answer.verdict.is_uncertain)

    def on_right_answer(self, group: int, epoch: int, asked_at: float) -> None:
        self._passed_at[group] = asked_at
        known = self._failover.worker_groups.known(group)
        if group in self._failing:
            self._failing[group].standing.succeed(epoch)
        elif known is not None and "audit" in known.drains:
            self._failover.spawn(self._end_inherited_drain(group))

    def set_disputed(self, groups: Collection[int]) -> None:
        """These groups contradict each other, and no majority says which is wrong. All serve, with marked responses."""
        changed, self._disputed = self._disputed ^ frozenset(groups), frozenset(groups)
        for group in changed - self._failing.keys():
            self._failover.spawn(self._renew_mark(group))

    def inherit(self, findings: Iterable[Finding]) -> None:
        """Take over the open findings of an earlier frontend. They hold until their groups have answered again."""
        for finding in findings:
            known = self._failover.worker_groups.known(finding.group)
            if known is not None and finding.group not in self._failing:
                self._inherited.append(self._begin(known, finding, clock.monotonic()))
                mark_group(self._failover, known.id, warning_of(finding))

    def follow_inherited(self) -> None:
        """Call this once the event loop runs."""
        while self._inherited:
            self._failover.spawn(self._follow(self._inherited.pop()))

    def _begin(self, known: KnownGroup, finding: Finding, began_at: float) -> _Failing:
        now = clock.monotonic()
        failing = _Failing(known, finding, Standing(self._relapses[known.id].passes_to_return(now)), began_at)
        if "audit" in known.drains:  # by an earlier frontend
            failing.standing.keeps_failing = True
            failing.out_since = failing.justified_at = now
        self._failing[known.id] = failing
        return failing

    # ---- findings of other frontends (`integrity.shared_findings`) -----------------------------------------------

    def report_on(self, known: KnownGroup) -> CorruptionReport | None:
        failing = self._failing.get(known.id)
        if failing is None or not (self._acts and failing.standing.keeps_failing):
            return CorruptionReport() if "corruption" in known.marks else None
        verdict = failing.finding.verdict
        return CorruptionReport(True, min(verdict.difference, MAX_SHOWN_DIFFERENCE), verdict.threshold)

    def on_report(self, known: KnownGroup) -> None:
        """Follow `KnownGroup.corruption`. The group's auditor restarts it, and decides when it has recovered."""
        report, before = known.corruption, self._reports.get(known)
        if report == before:
            return
        failing = self._failing.get(known.id)
        if report is None:
            del self._reports[known]
        else:
            self._reports[known] = report
        if report is not None and report.keeps_failing:
            failing = failing or self._begin_reported(known, report)
            failing.standing.keeps_failing = True
            failing.is_cleared = False
        elif failing is not None and before is not None:
            failing.is_cleared = report is None or before.keeps_failing
        self._failover.spawn(self._renew_mark(known.id))

    def _begin_reported(self, known: KnownGroup, report: CorruptionReport) -> _Failing:
        finding = Finding(known.id, "known_answer", Verdict(report.difference, report.threshold, is_corrupt=True))
        self._report.findings.append(finding)
        failing = self._begin(known, finding, clock.monotonic())
        failing.is_reported = True
        self._failover.spawn(self._follow(failing))
        return failing

    def take_over(self, known: KnownGroup) -> None:
        """This frontend audits the group. A reported finding holds until the group passes here."""
        if self._reports.pop(known, None) is not None:
            self._failover.spawn(self._renew_mark(known.id))

    def end_stale_drain(self, known: KnownGroup) -> None:
        """An earlier frontend may have drained the group for a report that has ended since."""
        awaits_own_audit = self._args.audit_workers and not known.exact
        if "audit" in known.drains and not (known.id in self._failing or awaits_own_audit):
            self._failover.spawn(self._undrain_if_sound(known.id))

    # ---- from a finding to its end -------------------------------------------------------------------------------

    async def _follow(self, failing: _Failing) -> None:
        group = failing.known.id
        await self._name(failing, self._passed_at.get(group, 0.0))
        while self._failover.worker_groups.known(group) is failing.known:
            if failing.is_cleared:
                return await self._end(failing, "repaired")
            if failing.standing.has_recovered and await self._recover(failing):
                return
            if failing.standing.failed_epoch is not None:
                self._discard_kv_if_due(failing)
            if self._acts and failing.standing.keeps_failing:
                await self._apply_rules(failing)
            await asyncio.sleep(POLL_INTERVAL_S)
        del self._failing[group]  # it has left for good
        self._relapses.pop(group, None)
        self._passed_at.pop(group, None)

    async def _apply_rules(self, failing: _Failing) -> None:
        known, now = failing.known, clock.monotonic()
        if failing.out_since is not None and "audit" not in known.drains:
            failing.out_since = None
            failing.is_readmitted = True
        has_peer = self._has_passing_peer(failing)
        is_justified = (has_peer or self._insists_on_restart(failing)) and not failing.is_readmitted
        if is_justified:
            failing.justified_at = now
        if failing.out_since is None:
            if is_justified:
                await self._take_out(failing)
            elif not failing.is_readmitted:
                self._log_once(failing, "keeps serving, with marked responses, because too few others pass theirs")
        elif is_justified:
            await self._restart_if_due(failing, may_wait=has_peer)
        elif now - failing.justified_at >= PEER_GRACE_S:
            failing.out_since = None
            logger.error("Worker group %d serves again, with marked responses: too few others pass", known.id)
            await self._try(failing, self._drains.undrain_group(known.id, "audit"))

    def _has_passing_peer(self, failing: _Failing) -> bool:
        """To leave, a group needs proof that its peers pass. It stays out unless they keep failing too."""
        passing = peers_out = 0
        for known in self._failover.worker_groups.all_known():
            other = self._failing.get(known.id)
            if known is failing.known or known.is_borrowed or known.worker_type != failing.known.worker_type:
                continue
            if other is not None and other.is_out:
                peers_out += 1
                continue
            if failing.out_since is None and not failing.is_reported:
                passes = other is None and self._has_passed_since(known.id, failing.began_at)
            else:
                passes = other is None or not other.standing.keeps_failing
            if passes and known.lifecycle.is_up_to_date and not known.lifecycle.is_cordoned:
                passing += 1
        if standing.may_be_out(passing, peers_out):
            return True
        may_use_sibling = standing.may_be_out(passing + 1, peers_out) and not failing.is_readmitted
        return may_use_sibling and self._failover.groups.borrowing.ask_for_peer()

    def _has_passed_since(self, group: int, since: float) -> bool:
        return self._passed_at.get(group, -math.inf) >= since

    def _insists_on_restart(self, failing: _Failing) -> bool:
        """With ``--on-corruption restart``, requests wait for the restart of a group that has no passing peer."""
        if self._args.on_corruption != "restart" or self._remedies is None:
            return False
        if failing.restart is not None:
            return clock.monotonic() - failing.restart[1] < self._args.start_timeout
        return failing.standing.is_failing_in(failing.known.epoch) and not self._remedies.why_no_restart(failing.known)

    async def _take_out(self, failing: _Failing) -> None:
        known = failing.known
        failing.out_since = clock.monotonic()  # at once, so that no other group counts on the same peer
        await self._try(failing, self._drains.drain_group(known.id, 0.0, "audit"))
        if "audit" not in known.drains:
            failing.out_since = None
            return
        logger.error("Worker group %d leaves service, because it keeps failing its known-answer audit", known.id)

    def _discard_kv_if_due(self, failing: _Failing) -> None:
        """Its peers may have copies of its KV. A group's repeated findings cost a discard only if it keeps failing."""
        results, now = failing.standing, clock.monotonic()
        is_first_today = results.failures > 0 and not self._relapses[failing.known.id].had_finding(now)
        if self._remedies is not None and not failing.has_discarded and (results.keeps_failing or is_first_today):
            failing.has_discarded = True
            self._failover.spawn(self._discard_kv(self._remedies, failing.finding))

    @staticmethod
    async def _discard_kv(remedies: Remedies, finding: Finding) -> None:
        await remedies.discard_kv(f"An audit has found that {finding.description}")

    async def _restart_if_due(self, failing: _Failing, may_wait: bool) -> None:
        known, now = failing.known, clock.monotonic()
        assert failing.out_since is not None
        if not (failing.standing.is_failing_in(known.epoch) and known.lifecycle.is_up_to_date):
            return
        if self._remedies is None:
            return self._log_once(failing, "gets no requests until it passes its audits. Restart it")
        if why := self._remedies.why_no_restart(known):
            return self._log_once(failing, f"is not restarted now, because {why}")
        has_requests = bool(self._failover.journal.running_on(known.id, known.epoch))
        if has_requests and may_wait and now - failing.out_since < MAX_DRAIN_S:
            return
        epoch = known.epoch
        if await self._try(failing, self._remedies.restart(known)):
            failing.restart = epoch, now
            failing.finding.state = "repairing"
            logger.error("Worker group %d is restarted, because it keeps failing its known-answer audit", known.id)

    async def _recover(self, failing: _Failing) -> bool:
        """Returns False if the group has failed again meanwhile."""
        group, results, problem = failing.known.id, failing.standing, None
        if results.keeps_failing or results.has_new_processes or failing.has_discarded:
            problem = await self._discard_kv_of(group)
        if not results.has_recovered:
            return False
        self._relapses[group].on_recovery(clock.monotonic(), results.keeps_failing)
        await self._end(failing, "repair failed" if problem else "repaired")
        return True

    async def _end(self, failing: _Failing, state: FindingState) -> None:
        group = failing.known.id
        del self._failing[group]
        await self._name(failing, failing.finding.found_at)
        if "audit" in failing.known.drains and group not in self._failing:
            await self._try(failing, self._drains.undrain_group(group, "audit"))
        self._report.settle(failing.finding, state)

    async def _end_inherited_drain(self, group: int) -> None:
        """A finding may end with its frontend, but a drain does not."""
        await self._discard_kv_of(group)
        await self._undrain_if_sound(group)

    async def _undrain_if_sound(self, group: int) -> None:
        if group not in self._failing:
            with contextlib.suppress(HTTPException):  # the group has left
                await self._drains.undrain_group(group, "audit")

    async def _discard_kv_of(self, group: int) -> str | None:
        """Other groups may have copied its KV, or have computed theirs with the same weights."""
        if self._remedies is None:
            return None
        return await self._remedies.discard_kv(f"Worker group {group} computed wrong KV, and is healthy again")

    async def _name(self, failing: _Failing, since: float) -> None:
        group = failing.known.id
        failing.finding.rids |= dict.fromkeys(await self._name_requests(group, since, None, self.warning_for(group)))

    async def _renew_mark(self, group: int) -> None:
        await self._name_requests(group, clock.monotonic(), None, self.warning_for(group))

    async def _try(self, failing: _Failing, action: Awaitable[None]) -> bool:
        """The group may have left or crashed meanwhile, or a rolling update may have begun."""
        try:
            await action
        except HTTPException as error:
            self._log_once(failing, f"waits for its repair: {error.detail}")
            return False
        return True

    @staticmethod
    def _log_once(failing: _Failing, what: str) -> None:
        if what not in failing.logged:
            failing.logged.add(what)
            logger.error("Worker group %d fails its known-answer audit, and %s", failing.known.id, what)
