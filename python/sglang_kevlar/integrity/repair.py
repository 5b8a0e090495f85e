"""Acts on findings, as far as --on-corruption allows: names the affected requests, discards KV, restarts groups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from fastapi import HTTPException

from sglang_kevlar.core.feature_switches import DISTRUSTED, WEIGHT_DAEMONS
from sglang_kevlar.core.group_lifecycle import DrainOwner
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.recovery import RESET
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.report import Finding, IntegrityReport
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.worker.messages import SwitchFeaturesReq

logger = logging.getLogger(__name__)

#: of a replica that still gives a wrong answer; after these, the replica is left to an operator
MAX_RESTARTS = 3

#: Takes the arguments of `Traffic.affected`, applies them in all frontends, and returns this frontend's ids.
NameRequests: TypeAlias = Callable[[int, float, int | None, str], Awaitable[list[str]]]


class GroupActions(Protocol):
    """These reach all frontends of the launch (`server.admin_mixin`)."""

    async def drain_group(self, group: int, grace: float, owner: DrainOwner) -> None: ...

    async def undrain_group(self, group: int, owner: DrainOwner) -> None: ...

    async def restart_group(self, group: int, owner: DrainOwner) -> None: ...


@dataclass(frozen=True)
class WrongAnswer:
    channel: Channel
    verdict: Verdict
    #: when the group last gave the right answer
    since: float


@dataclass
class _WrongGroup:
    finding: Finding
    #: whether the server is restarting the group, rather than leaving that to the operator
    is_restarting: bool = False
    #: gets each epoch that has answered, and whether its answer was right
    answers: asyncio.Queue[tuple[Channel, bool]] = field(default_factory=asyncio.Queue)


class Repairs:
    def __init__(
        self, failover: SglangFailover, actions: GroupActions, report: IntegrityReport, name_requests: NameRequests
    ) -> None:
        self._failover, self._actions, self._report, self._name_requests = failover, actions, report, name_requests
        self._args = failover.plan.kevlar
        #: the groups whose last answer was wrong
        self._wrong: dict[int, _WrongGroup] = {}
        #: how many findings of corrupt KV wait for their discard
        self.discards = 0
        #: an earlier frontend's findings of wrong answers, until their groups have answered again
        self._inherited: list[Finding] = []

    def inherit(self, findings: Iterable[Finding]) -> None:
        """Take over the open findings of an earlier frontend. Its repairs have ended with it."""
        for finding in findings:
            finding.state = "reported" if finding.state == "repairing" else finding.state
            self._report.findings.append(finding)
            if finding.kind == "known_answer":
                self._inherited.append(finding)

    def _take_inherited(self, group: int) -> list[Finding]:
        taken = [finding for finding in self._inherited if finding.group == group]
        self._inherited = [finding for finding in self._inherited if finding.group != group]
        return taken

    def is_wrong(self, group: int) -> bool:
        return group in self._wrong

    async def _name(self, finding: Finding, since: float, first_block: int | None, warns: bool) -> None:
        warns = warns and not finding.verdict.is_uncertain
        warning = f"{finding.description}, so tokens of this response may be wrong" if warns else ""
        finding.rids |= dict.fromkeys(await self._name_requests(finding.group, since, first_block, warning))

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
        await self._name(finding, since, first_block, warns=True)
        problem = None
        if finding.state == "repairing":
            self._failover.discards.request(finding.found_at, f"An audit has found that {finding.description}")
            problem = await self._failover.discards.result()
        if not self.is_wrong(finding.group):  # else its requests stay marked, for that other finding
            await self._name(finding, finding.found_at, first_block, warns=False)
        if finding.state == "repairing":
            self._report.settle(finding, "repair failed" if problem else "repaired")
        self.discards -= 1

    # ---- wrong answers -------------------------------------------------------------------------------------------

    def on_wrong_answer(self, answer: WrongAnswer) -> None:
        channel, group = answer.channel, answer.channel.group
        self._require_new_processes(group)
        if (wrong := self._wrong.get(group)) is not None:
            if wrong.is_restarting:
                wrong.answers.put_nowait((channel, False))
            return
        for earlier in self._take_inherited(group):
            if earlier in self._report.findings:
                self._report.findings.remove(earlier)
        finding = Finding(group, "known_answer", answer.verdict)
        restarts = self._args.on_corruption == "restart" and not answer.verdict.is_uncertain
        wrong = self._wrong[group] = _WrongGroup(finding, restarts)
        if wrong.is_restarting:
            finding.state = "repairing"
            self._report.found(finding, "The group is restarted")
        else:
            self._report.found(finding, f"`ctl restart {group}` loads its weights again; if that fails, check its GPUs")
        self._failover.spawn(self._follow(wrong, channel, answer.since))

    def on_right_answer(self, channel: Channel) -> None:
        if (wrong := self._wrong.get(channel.group)) is not None:
            wrong.answers.put_nowait((channel, True))
        elif (inherited := self._take_inherited(channel.group)) or "audit" in channel.lifecycle.known.drains:
            self._failover.spawn(self._end_inherited_repair(channel.group, inherited))

    async def _end_inherited_repair(self, group: int, findings: list[Finding]) -> None:
        problem = None if self._args.on_corruption == "report" else await self._discard_kv_of(group)
        await self._try(self._actions.undrain_group(group, "audit"))
        for finding in findings:
            self._report.settle(finding, "repair failed" if problem else "repaired")

    async def _discard_kv_of(self, group: int) -> str | None:
        """Other groups may have copied its KV, or have computed theirs with the same weights."""
        return await self._failover.discards.now(f"Worker group {group} computed wrong KV, and is healthy again")

    async def _follow(self, wrong: _WrongGroup, channel: Channel, since: float) -> None:
        """Runs until the group gives the right answer again."""
        finding, group = wrong.finding, channel.group
        await self._name(finding, since, None, warns=True)
        restarts = wrong.is_restarting
        may_discard = self._args.on_corruption != "report" and not finding.verdict.is_uncertain
        if may_discard and not restarts:
            # KV from before the weights changed makes responses wrong by itself, and no KV audit runs from now on.
            await self._failover.discards.now(f"An audit has found that {finding.description}")
        if not (restarts and await self._restart_until_right(wrong, channel)):
            wrong.is_restarting = False
            if restarts:
                await self._give_up(finding)
            while not (await wrong.answers.get())[1]:
                pass
        problem = None
        if may_discard:
            problem = await self._discard_kv_of(group)
        await self._name(finding, finding.found_at, None, warns=False)
        if restarts or "audit" in channel.lifecycle.known.drains:
            await self._try(self._actions.undrain_group(group, "audit"))
        del self._wrong[group]
        self._report.settle(finding, "repair failed" if problem else "repaired")

    async def _restart_until_right(self, wrong: _WrongGroup, channel: Channel) -> bool:
        """The group stays drained meanwhile. If it is the last one, requests are held as during any restart."""
        group = channel.group
        for _ in range(MAX_RESTARTS):
            await self._try(self._actions.drain_group(group, 0.0, "audit"))
            await self._try(self._actions.restart_group(group, "audit"))
            if self._failover.groups.router.any_serves():  # the migrated requests copy this group's KV
                await self._failover.discards.now(f"An audit has found that {wrong.finding.description}")
            restarted = channel
            try:
                async with asyncio.timeout(self._args.start_timeout):
                    while channel is restarted:
                        channel, is_right = await wrong.answers.get()
            except TimeoutError:
                return False
            if is_right:
                return True
        return False

    async def _give_up(self, finding: Finding) -> None:
        group = finding.group
        self._report.settle(finding, "repair failed")
        if self._failover.groups.router.any_serves():
            logger.error("Restarts have not repaired worker group %d, and it stays drained. Check its GPUs", group)
        else:
            logger.error("Restarts have not repaired worker group %d. It serves, because no other group does", group)
            await self._try(self._actions.undrain_group(group, "audit"))

    @staticmethod
    async def _try(action: Awaitable[None]) -> None:
        """The group may have left or crashed meanwhile, or a rolling update may have begun."""
        try:
            await action
        except HTTPException as error:
            logger.warning("A step of a repair was refused: %s", error.detail)
