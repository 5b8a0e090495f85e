"""Audits the worker groups of a frontend: decides when a probe may run, runs the audits, and passes findings on."""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections import OrderedDict
from dataclasses import dataclass, field, replace
from functools import partial

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.integrity import known_answer
from sglang_kevlar.integrity.budget import Account
from sglang_kevlar.integrity.calibration import measure_rounding
from sglang_kevlar.integrity.candidates import MIN_CONTEXT_TOKENS, Audit, Context, SharedPrefix
from sglang_kevlar.integrity.known_answer import KnownAnswer
from sglang_kevlar.integrity.kv_audit import KvAudit, Verdict
from sglang_kevlar.integrity.memory import AuditMemory, Model
from sglang_kevlar.integrity.probe import Ask, InconclusiveError, Probe
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.integrity.report import Finding, IntegrityReport, Json
from sglang_kevlar.integrity.scores import GROSS_DIFFERENCE, HealthyLevel, Scores, difference
from sglang_kevlar.integrity.sglang_probes import SglangProbes
from sglang_kevlar.integrity.standing import PeerLease
from sglang_kevlar.integrity.traffic import Traffic
from sglang_kevlar.integrity.wrong_answers import WrongAnswer
from sglang_kevlar.server.failover import SglangFailover

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
#: the least time between two rounds of audits of a group
ROUND_INTERVAL_S = 10.0
#: A probe delays running streams, so a round waits for an idle group, unless the group has been busy for this long.
MAX_BUSY_S = 10.0
#: After a takeover, resumed requests have the group to themselves for this long.
TAKEOVER_DELAY_S = 5.0
#: the least time between two known-answer probes of a group that has done nothing suspect
KNOWN_ANSWER_INTERVAL_S = 60.0
#: after so many inconclusive probes, the first known answer of an epoch has to wait for the budget too
MAX_INCONCLUSIVE_ANSWERS = 5
#: how many known answers are kept; a rolling update has two for each layout
MAX_KNOWN_ANSWERS = 16
#: how long an operator's audit waits for an admin call to end
OBSTACLE_TIMEOUT_S = 5.0


@dataclass
class _Schedule:
    """Of one epoch of a group with one set of weights. All times are monotonic."""

    channel: Channel
    weights: WeightsName
    next_round_at: float
    #: when the group last gave the known answer; None makes the next round ask, whatever the budget
    answered_at: float | None = None
    inconclusive_answers: int = 0
    #: the last poll at which the group had no request
    idle_at: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def model(self) -> Model:
        return self.weights, self.channel.lifecycle.reduced_layout, self.channel.lifecycle.gpu_name


class Auditor:
    def __init__(
        self,
        failover: SglangFailover,
        report: IntegrityReport,
        repairs: Repairs,
        floor: float,
        prompt: array[int],
        memory: AuditMemory,
    ) -> None:
        """
        Args:
            failover: has the groups, and the hooks `Traffic` and `SglangProbes`.
            report: counts the audits.
            repairs: acts on findings.
            floor: the lowest threshold (`scores.floor_for`).
            prompt: the tokens of the known-answer probe.
            memory: has what an earlier frontend knew.
        """
        self._failover, self._report, self._repairs, self._prompt = failover, report, repairs, prompt
        self._traffic, self._probes = failover.hook(Traffic), failover.hook(SglangProbes)
        self._kv_level, self._answer_level = HealthyLevel(floor), HealthyLevel(floor)
        self._memory, remembered = memory, memory.load()
        self._known: OrderedDict[Model, KnownAnswer] = OrderedDict(remembered.known_answers)
        self._wrong = repairs.wrong_answers
        repairs.inherit(remembered.findings)
        self._schedules: dict[int, _Schedule] = {}
        #: held while all groups are asked because one has given a wrong answer
        self._asking_all = asyncio.Lock()
        self._calibrating = asyncio.Lock()
        self._peer_lease = PeerLease()

    # ---- when ----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Start the rounds that are due, until cancelled."""
        self._wrong.follow_inherited()
        async with asyncio.TaskGroup() as rounds:
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                self._remember()
                now = clock.monotonic()
                schedules = self._current_schedules(now)
                self._mark_disputes()
                self._note_flushes()
                for schedule in schedules:
                    if is_idle := self._is_idle(schedule.channel.group):
                        schedule.idle_at = now
                    if not (is_idle or now - schedule.idle_at >= MAX_BUSY_S or self._is_urgent(schedule)):
                        continue
                    if now >= schedule.next_round_at and not schedule.lock.locked() and self._may_begin(schedule):
                        schedule.next_round_at = now + ROUND_INTERVAL_S
                        rounds.create_task(self._round(schedule))

    async def audit_now(self) -> list[Json]:
        """Audit every group, whatever the budget and the load. Returns one row for each audit."""
        deadline = clock.monotonic() + OBSTACLE_TIMEOUT_S
        while self._probes.obstacle() is not None and clock.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S / 10)
        rounds = map(self._round_on_demand, self._current_schedules(clock.monotonic()))
        results = await asyncio.gather(*rounds)
        self._remember()
        return [row for rows in results for row in rows]

    def serve_as_peer(self, sibling: str) -> bool:
        """See `ServerPlugin.serve_as_peer`. A new lease makes the groups give their known answer at once."""
        began_before = self._peer_lease.began_at
        if not self._peer_lease.acquire(sibling, clock.monotonic()):
            return False
        if self._peer_lease.began_at != began_before:
            for schedule in self._schedules.values():
                schedule.answered_at = None
                schedule.next_round_at = self._peer_lease.began_at
        return self._wrong.is_sound_since(self._peer_lease.began_at)

    def _remember(self) -> None:
        self._memory.save(self._known.items(), self._report.findings)

    def _current_schedules(self, now: float) -> list[_Schedule]:
        before, self._schedules = self._schedules, {}
        for group, channel in self._failover.groups.channels.items():
            lifecycle = channel.lifecycle
            # Only a remote group's primary frontend sends control requests, and no other could abort its probes.
            is_ours = lifecycle.known.exact and channel.assigns_shadow()
            if is_ours and lifecycle.is_up_to_date and lifecycle.exact_weights != CHANGING:
                schedule = before.get(group)
                if schedule is None or schedule.channel is not channel or schedule.weights != lifecycle.exact_weights:
                    delay_s = 0.0 if "audit" in lifecycle.known.drains else TAKEOVER_DELAY_S
                    schedule = _Schedule(channel, lifecycle.exact_weights, now + delay_s)
                    self._repairs.on_kv_replaced(group)
                    if (known := self._known.get(schedule.model)) and known.is_in_doubt_without(group):
                        del self._known[schedule.model]  # the restart may have repaired the only witness
                self._schedules[group] = schedule
        return list(self._schedules.values())

    def _note_flushes(self) -> None:
        for group, finding in list(self._repairs.undiscarded.items()):
            if self._traffic.of(group).flushed_at > finding.found_at:
                self._repairs.on_kv_replaced(group)

    def _mark_disputes(self) -> None:
        disputed: set[int] = set()
        for model, known in self._known.items():
            if known.dissenters:
                groups = {group for group, schedule in self._schedules.items() if schedule.model == model}
                if not groups.isdisjoint(known.dissenters):
                    disputed |= groups & known.disputants
        self._wrong.set_disputed(disputed)

    def _is_urgent(self, schedule: _Schedule) -> bool:
        """The known answer is short. An epoch's first, and that of a failing group, do not wait for a lighter load."""
        return schedule.answered_at is None or self._wrong.is_wrong(schedule.channel.group)

    def _may_begin(self, schedule: _Schedule) -> bool:
        lifecycle = schedule.channel.lifecycle
        # A KV audit needs the known answer too, to tell corrupt KV from corrupt weights.
        if (
            self._probes.obstacle() is not None
            or lifecycle.suspicions
            or "known-answer-audit" in lifecycle.features_off
        ):
            return False
        return self._is_urgent(schedule) or self._is_spare(schedule)

    def _is_idle(self, group: int) -> bool:
        load = self._failover.groups.router.groups.get(group)
        return load is None or load.all_requests == 0

    def _is_spare(self, schedule: _Schedule) -> bool:
        """Whether a probe would overtake no client's request, in the frontend or in the group's queue."""
        load = schedule.channel.load()
        return not len(self._failover.dispatcher.waiting) and (load is None or not load.num_waiting_reqs)

    def _fits(self, group: int, context: Context) -> bool:
        """Whether the group can recompute a context without retracting a client's request."""
        load = self._failover.groups.router.groups.get(group)
        return load is None or load.requests == 0 or load.tokens + len(context.tokens) <= load.capacity_tokens

    # ---- one round on one group ----------------------------------------------------------------------------------

    async def _round(self, schedule: _Schedule) -> None:
        group, now = schedule.channel.group, clock.monotonic()
        traffic = self._traffic.of(group)
        try:
            async with schedule.lock:
                if schedule.answered_at is None or self._wrong.is_wrong(group):
                    await self._ask_known_answer(schedule, None)
                elif now - schedule.answered_at >= KNOWN_ANSWER_INTERVAL_S:
                    cost = self._failover.plan.attn_dp_size * (len(self._prompt) + known_answer.DECODE_STEPS)
                    if traffic.budget.balance(Account.KNOWN_ANSWERS) >= cost:
                        await self._ask_known_answer(schedule, Account.KNOWN_ANSWERS)
                if not (self._may_audit_kv(schedule) and self._is_spare(schedule)):
                    return
                if prefix := traffic.candidates.next_recheck(traffic.budget, now):
                    await self._recheck(schedule, prefix)
                if self._may_audit_kv(schedule) and self._is_spare(schedule):
                    audit = traffic.candidates.next_audit(traffic.budget, now)
                    if audit is not None and self._fits(group, audit.context):
                        await self._audit_kv(schedule, audit)
        except Exception:
            logger.exception("An audit of worker group %d failed; requests are not affected", group)

    async def _round_on_demand(self, schedule: _Schedule) -> list[Json]:
        async with schedule.lock:
            rows = [await self._ask_known_answer(schedule, None)]
            group = schedule.channel.group
            for audit in self._traffic.of(group).candidates.on_demand():
                if self._may_audit_kv(schedule):
                    rows.append(await self._audit_kv(schedule, audit))
            if len(rows) == 1:
                why = f"no request of {MIN_CONTEXT_TOKENS} or more tokens has left KV to audit"
                if not self._may_audit_kv(schedule):
                    why = (
                        "KV audits are off, a finding is not repaired, or a weight update has left the cache unflushed"
                    )
                rows.append(self._report.inconclusive(group, "kv", why))
            return rows

    def _may_audit_kv(self, schedule: _Schedule) -> bool:
        group = schedule.channel.group
        if not schedule.channel.lifecycle.features_off.isdisjoint(("kv-audit", "known-answer-audit")):
            return False
        return not (self._traffic.of(group).has_stale_kv or self._wrong.is_wrong(group) or self._repairs.discards)

    def _asker(self, schedule: _Schedule, account: Account | None) -> Ask:
        """For the probes of one audit. ``account`` pays for them."""
        channel, generation = schedule.channel, self._probes.generation
        budget = self._traffic.of(channel.group).budget

        async def ask(probe: Probe) -> Scores:
            if channel.lifecycle.exact_weights != schedule.weights or not channel.lifecycle.is_up_to_date:
                raise InconclusiveError("the group is being updated or restarted")
            scores = await self._probes.run(channel, generation, probe)
            computed = len(probe.context.tokens) - scores.cached_tokens + probe.decode_steps
            self._report.count_tokens(computed)
            if account is not None:
                budget.spend(account, computed)
            return scores

        return ask

    # ---- KV ------------------------------------------------------------------------------------------------------

    async def _recheck(self, schedule: _Schedule, prefix: SharedPrefix) -> None:
        """Score a prefix on its cached KV only, and compare with the last time. That costs 33 tokens at any length."""
        group, began = schedule.channel.group, clock.monotonic()
        audit = KvAudit(self._asker(schedule, Account.RECHECKS), prefix.context, self._kv_level)
        try:
            scores = await audit.on_cached_kv()
            if prefix.baseline is None:
                prefix.baseline, prefix.rechecked_at = scores, began
                return
            verdict = Verdict(difference(prefix.baseline, scores), self._kv_level.threshold)
            if verdict.difference > verdict.threshold:
                verdict = await self._confirm(schedule, audit)
                prefix.baseline = None
        except InconclusiveError as error:
            self._traffic.of(group).candidates.forget(prefix)
            self._report.inconclusive(group, "kv", str(error))
            return
        good_at, prefix.rechecked_at = prefix.rechecked_at, began
        self._conclude_kv(group, verdict, prefix.context, good_at)

    async def _audit_kv(self, schedule: _Schedule, due: Audit) -> Json:
        group, began, prefix = schedule.channel.group, clock.monotonic(), due.prefix
        audit = KvAudit(self._asker(schedule, due.account), due.context, self._kv_level)
        try:
            verdict = await audit.compare() or await self._confirm(schedule, audit)
        except InconclusiveError as error:
            if prefix is not None:
                self._traffic.of(group).candidates.forget(prefix)
            return self._report.inconclusive(group, "kv", str(error))
        # An audit of a shorter part says nothing about when the rest was last good.
        good_at = prefix.verified_at if prefix and prefix.verified_tokens >= len(due.context.tokens) else 0.0
        if prefix is not None and not verdict.is_corrupt:
            prefix.verified_tokens, prefix.verified_at = len(due.context.tokens), began
        return self._conclude_kv(group, verdict, due.context, good_at)

    async def _confirm(self, schedule: _Schedule, audit: KvAudit) -> Verdict:
        """KV differs from a recomputation also when the weights have gone bad since, so those are tested first."""
        await self._ask_known_answer(schedule, None)
        if self._wrong.is_wrong(schedule.channel.group):
            raise InconclusiveError("the group gives a wrong answer even without cached KV")
        return await self._calibrated(schedule, await audit.confirm(), self._kv_level)

    async def _calibrated(self, schedule: _Schedule, verdict: Verdict, level: HealthyLevel) -> Verdict:
        """Judge again by the measured rounding. It is measured at the first finding, which most servers never have."""
        if not verdict.is_corrupt:
            return verdict
        async with self._calibrating:
            if level.may_be_rounding(verdict.difference):
                # Preferably on another group, since this one is suspect.
                others = (each for each in self._schedules.values() if each.model == schedule.model)
                witness = min(others, key=lambda each: (each is schedule, not self._may_begin(each)), default=schedule)
                try:
                    rounding = await measure_rounding(self._asker(witness, None), self._prompt)
                except InconclusiveError as error:
                    logger.warning("Audits only report findings, because their calibration has failed: %s", error)
                    return replace(verdict, is_uncertain=True)
                logger.info("Audits are calibrated: rounding changes logprobs by up to %.3g nats", rounding)
                self._kv_level.rounding = self._answer_level.rounding = rounding
        threshold = max(verdict.threshold, level.rounding_threshold)
        return Verdict(verdict.difference, threshold, verdict.difference > threshold)

    def _conclude_kv(self, group: int, verdict: Verdict, context: Context, good_at: float) -> Json:
        row = self._report.audited(group, "kv", verdict)
        if verdict.is_corrupt:
            since = max(good_at, self._traffic.of(group).flushed_at)
            self._repairs.on_corrupt_kv(group, verdict, since, context.first_block)
        return row

    # ---- the known answer ----------------------------------------------------------------------------------------

    async def _ask_known_answer(self, schedule: _Schedule, account: Account | None) -> Json:
        group = schedule.channel.group
        row, wrong = await self._answer_of(schedule, account)
        if wrong is None:
            return row
        async with self._asking_all:
            # Groups may share their weights. A repair would cure the others too, and hide that they were wrong.
            others = [each for peer, each in self._schedules.items() if self._wrong.needs_answer_of(peer, group)]
            answers = await asyncio.gather(*(self._answer_of(each, None) for each in others))
            for each in filter(None, (wrong, *(other for _, other in answers))):
                self._repairs.on_wrong_answer(each)
        return row

    async def _answer_of(self, schedule: _Schedule, account: Account | None) -> tuple[Json, WrongAnswer | None]:
        channel, group, began = schedule.channel, schedule.channel.group, clock.monotonic()
        try:
            known, verdict, answer = await self._compare_answers(schedule, self._asker(schedule, account))
        except InconclusiveError as error:
            schedule.inconclusive_answers += 1
            if schedule.inconclusive_answers >= MAX_INCONCLUSIVE_ANSWERS and not self._wrong.is_wrong(group):
                schedule.answered_at = began
            return self._report.inconclusive(group, "known_answer", str(error)), None
        schedule.answered_at = began if began >= self._peer_lease.began_at else None
        if verdict.is_corrupt and (known.proves_wrong(group) or self._wrong.is_wrong(group)):
            wrong = WrongAnswer(group, channel.epoch, verdict, began, is_gross=verdict.difference > GROSS_DIFFERENCE)
            return self._report.audited(group, "known_answer", verdict), wrong
        if verdict.is_corrupt:
            is_news, outvoted = group not in known.dissenters, known.witnesses
            if not known.dissent(group, answer, verdict.threshold):
                if is_news:
                    advice = "Only one other group has answered, and that one may be the wrong one. Restart both"
                    self._report.found(Finding(group, "known_answer", verdict, is_disputed=True), advice)
                    self._mark_disputes()
                return self._report.audited(group, "known_answer", verdict), None
            for other in filter(None, map(self._schedules.get, outvoted)):
                other.answered_at = None
            verdict = Verdict(0.0, verdict.threshold)
        known.witnesses.add(group)
        known.dissenters.pop(group, None)
        self._wrong.on_right_answer(group, channel.epoch, began)
        return self._report.audited(group, "known_answer", verdict), None

    def _has_sound_peer(self, schedule: _Schedule) -> bool:
        peers = (group for group, each in self._schedules.items() if each.model == schedule.model)
        return not all(map(self._wrong.is_wrong, peers))

    async def _compare_answers(self, schedule: _Schedule, ask: Ask) -> tuple[KnownAnswer, Verdict, Scores]:
        """The known answer, the verdict, and the group's answer. Each attention DP rank has its own copy of most
        weights, so all are asked until one is wrong."""
        dp_size, answers = self._failover.plan.attn_dp_size, list[Scores]()

        async def ask_rank(rank: int) -> Scores:
            context = Context(self._prompt, dp_rank=rank if dp_size > 1 else None)
            answers.append(await ask(Probe(context, 0, known_answer.DECODE_STEPS)))
            return answers[-1]

        is_first = schedule.model not in self._known
        if is_first:
            if self._wrong.is_wrong(schedule.channel.group) and self._has_sound_peer(schedule):
                raise InconclusiveError("a failing group does not set the known answer of new weights")
            if not (first := await ask_rank(0)).is_finite:
                raise InconclusiveError("the weights give NaN logits")
            self._known.setdefault(schedule.model, KnownAnswer(first, {schedule.channel.group}))
        self._known.move_to_end(schedule.model)
        if len(self._known) > MAX_KNOWN_ANSWERS:
            self._known.popitem(last=False)
        known = self._known[schedule.model]
        verdict = Verdict(0.0, self._answer_level.threshold)
        for rank in range(1 if is_first and known.scores is answers[0] else 0, dp_size):
            verdict = await known_answer.check(partial(ask_rank, rank), known.scores, self._answer_level)
            verdict = await self._calibrated(schedule, verdict, self._answer_level)
            if verdict.is_corrupt:
                break
        return known, verdict, answers[-1]
