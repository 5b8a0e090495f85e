"""Limits the batches of groups that load has crashed. Nothing here does I/O.

A limit costs throughput, so it is set or lowered only on one of these kinds of evidence. A hang is none.

* Memory has run out.
* The same crash has come twice, each time in a batch larger than any that has run well.
* The same crash has come `LOOP_CRASHES` times in a crash loop (`Incident.follows`).

Only a loop that continues takes a limit below its floor (`BatchRules.floor`). A limit ends when it cannot be lowered
any more, or a request turns out to be the cause. After `CLEAN_S` it is lifted. If the same crash then comes in a batch
larger than any that has run well since, the limit returns for good, and never below its floor.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sglang_kevlar.core.batch_sizes import BatchRules, BatchSize, LastBatches
from sglang_kevlar.core.evidence import BlameVerdict, Incident
from sglang_kevlar.core.group_lifecycle import GroupLifecycle

logger = logging.getLogger(__name__)

#: A limit is lifted when groups have served for this long since it was set or lowered.
CLEAN_S = 1800.0
#: for how long a crash, and a limit that was lifted, count as evidence when the same crash comes again
RETURNS_WITHIN_S = 24 * 3600.0
LOOP_CRASHES = 3
#: how many crashes in batches of a new size are remembered for each hardware
MAX_REMEMBERED_CRASHES = 16


@dataclass(eq=False)
class BatchLimit:
    """Shared by the groups that crashed, and the like groups that took their requests."""

    size: BatchSize
    #: `GroupLifecycle.hardware`
    hardware: str
    #: when it was set, lowered or lifted, by the clock of `BatchLimits`
    changed_at: float
    #: the crashes that it is meant to explain
    incidents: list[Incident] = field(default_factory=list)
    #: whether only an operator lifts it
    is_permanent: bool = False
    #: the permanent limit that it has lowered, and that applies again when it ends
    fallback: BatchLimit | None = None


class _Crash(NamedTuple):
    incident: Incident
    batch: BatchSize
    #: by the clock of `BatchLimits`
    at: float


@dataclass
class _History:
    """What the groups with one kind of hardware have been through."""

    #: the largest batches that have run well
    ran_well: BatchSize = field(default_factory=BatchSize)
    #: the crashes in batches that were larger than that
    crashes: deque[_Crash] = field(default_factory=lambda: deque(maxlen=MAX_REMEMBERED_CRASHES))
    #: the limit that was lifted last, and the largest batches that have run well since
    lifted: BatchLimit | None = None
    ran_well_since: BatchSize = field(default_factory=BatchSize)


class _Evidence(NamedTuple):
    #: the sizes of the failed batch that are suspected
    failed: BatchSize
    incidents: list[Incident]


class BatchLimits:
    def __init__(self, served_s: Callable[[], float]) -> None:
        """``served_s``: a clock that runs only while a group serves."""
        self._served_s = served_s
        self.by_group: dict[int, BatchLimit] = {}
        self._histories: defaultdict[str, _History] = defaultdict(_History)

    def on_last_batches(self, lifecycle: GroupLifecycle, batch: LastBatches) -> None:
        """An epoch has ended, for whatever reason."""
        history = self._histories[lifecycle.hardware]
        history.ran_well = history.ran_well.largest(batch.ran_well)
        history.ran_well_since = history.ran_well_since.largest(batch.ran_well)

    def could_be_smaller(self, lifecycle: GroupLifecycle, batch: LastBatches) -> bool:
        """Whether any limit would have made the group's failed batch smaller."""
        rules = lifecycle.batch_rules
        return rules is not None and bool(rules.smaller_than(batch.running, self._ran_well(lifecycle)))

    def smallest_prefill(self, lifecycle: GroupLifecycle) -> int:
        """The lowest limit of the group's prefills; 0 if it can keep none."""
        rules = lifecycle.batch_rules
        return 0 if rules is None else rules.smallest_prefill(self._ran_well(lifecycle).prefill_tokens)

    def awaits_smaller_chunks(self, incident: Incident) -> bool:
        """Whether this crash has led to a limit under which its prefill would have been split further."""
        batch = incident.facts.batch
        if batch is None or not self.may_explain(incident):
            return False
        return 0 < self.by_group[incident.group].size.prefill_tokens < batch.running.prefill_tokens

    def _ran_well(self, lifecycle: GroupLifecycle) -> BatchSize:
        return self._histories[lifecycle.hardware].ran_well

    def on_crash(self, lifecycle: GroupLifecycle, batch: LastBatches, loop: Sequence[Incident]) -> None:
        """A rank has crashed, and nothing explains that. ``loop``: the same crashes of its loop; this one is last."""
        incident, rules = loop[-1], lifecycle.batch_rules
        if rules is None:
            return
        history = self._histories[lifecycle.hardware]
        limit = self.by_group.get(lifecycle.group)
        failed = batch.running
        if limit is not None and (escaped := failed.above(limit.size).where(limit.size)):
            # The batch was formed before the limit arrived, or is a prompt that cannot be split. Its other size is
            # suspect only if that has never run well.
            failed = failed.above(escaped).above(history.ran_well)
            if not failed:
                return
        has_no_temporary_limit = limit is None or limit.is_permanent
        if has_no_temporary_limit and (returning := self._returning(history, rules, incident, failed)):
            size = returning if limit is None else returning.strictest(limit.size)
            self._set(BatchLimit(size, lifecycle.hardware, self._served_s(), [incident], is_permanent=True), limit)
            history.lifted = None
        elif (evidence := self._evidence(history, failed, loop)) is not None:
            self._follow_evidence(lifecycle, rules, evidence, loop)
        if failed.above(history.ran_well):
            history.crashes.append(_Crash(incident, failed, self._served_s()))
        if batch.is_too_large and self.may_explain(incident):
            incident.verdict = BlameVerdict.LOAD

    def _returning(self, history: _History, rules: BatchRules, incident: Incident, failed: BatchSize) -> BatchSize:
        """The size with which the lifted limit returns after this crash; empty if it does not."""
        lifted, since = history.lifted, history.ran_well_since
        if lifted is None or self._served_s() - lifted.changed_at > RETURNS_WITHIN_S:
            return BatchSize()
        if all(each.facts.signature != incident.facts.signature for each in lifted.incidents):
            return BatchSize()
        return rules.rounded_down(lifted.size.raised_to(since.largest(rules.floor)).below(failed))

    def _evidence(self, history: _History, failed: BatchSize, loop: Sequence[Incident]) -> _Evidence | None:
        facts = loop[-1].facts
        has_fit_smaller_batches = facts.batch is not None and facts.batch.is_too_large
        # A reset may have leaked the memory.
        has_run_out_of_memory = has_fit_smaller_batches or (facts.is_out_of_memory and not facts.was_recently_reset)
        if has_run_out_of_memory or len(loop) >= LOOP_CRASHES:
            return _Evidence(failed, [*loop])
        unproven = failed.above(history.ran_well)
        for earlier in reversed(history.crashes):
            is_same = earlier.incident.facts.signature == facts.signature and may_be_load(earlier.incident)
            is_recent = self._served_s() - earlier.at <= RETURNS_WITHIN_S
            both_unproven = unproven.where(earlier.batch.above(history.ran_well))
            if is_same and is_recent and both_unproven:
                return _Evidence(both_unproven, [*dict.fromkeys([earlier.incident, *loop])])
        return None

    def _follow_evidence(
        self, lifecycle: GroupLifecycle, rules: BatchRules, evidence: _Evidence, loop: Sequence[Incident]
    ) -> None:
        limit = self.by_group.get(lifecycle.group)
        smaller = rules.smaller_than(evidence.failed, self._ran_well(lifecycle))
        if not smaller and limit is not None and not limit.is_permanent:
            for each in limit.incidents:
                if each.verdict is BlameVerdict.LOAD:
                    each.verdict = BlameVerdict.OPEN
            self._end(limit, f"it has not helped: {evidence.incidents[-1]} failed in a batch that cannot be smaller")
            return
        has_outlasted_limit = limit is not None and any(each in limit.incidents for each in loop)
        has_loop_continued = len(loop) > LOOP_CRASHES or (len(loop) == LOOP_CRASHES and has_outlasted_limit)
        if not has_loop_continued:
            smaller = smaller.raised_to(rules.floor).below(evidence.failed)
        if not smaller:
            return
        if limit is None or limit.is_permanent:
            size = smaller if limit is None else smaller.strictest(limit.size)
            self._set(BatchLimit(size, lifecycle.hardware, self._served_s(), evidence.incidents, fallback=limit), limit)
        else:
            limit.size = limit.size.strictest(smaller)
            limit.changed_at = self._served_s()
            limit.incidents += [each for each in evidence.incidents if each not in limit.incidents]

    def _set(self, limit: BatchLimit, replaced: BatchLimit | None) -> None:
        if replaced is not None:
            self._replace(replaced, limit)
        for incident in limit.incidents:
            self.by_group.setdefault(incident.group, limit)

    def on_dispatch(self, lifecycle: GroupLifecycle, incidents: Iterable[Incident]) -> None:
        """A request that was in these incidents goes to a group, which gets their limit if it is a like one."""
        if lifecycle.group in self.by_group or lifecycle.batch_rules is None:
            return
        for incident in incidents:
            limit = self.by_group.get(incident.group)
            if limit is not None and limit.hardware == lifecycle.hardware and incident in limit.incidents:
                self.by_group[lifecycle.group] = limit

    def may_explain(self, incident: Incident) -> bool:
        """Whether smaller batches are being tried against this crash."""
        limit = self.by_group.get(incident.group)
        return limit is not None and incident in limit.incidents

    def on_poison_refused(self) -> None:
        """End the limits that were set for what has turned out to be a poison request."""
        for limit in {*self.by_group.values()}:
            if any(incident.verdict is BlameVerdict.REQUEST for incident in limit.incidents):
                self._end(limit, "a poison request has caused the crashes")

    def lift_due(self) -> None:
        now = self._served_s()
        for limit in {*self.by_group.values()}:
            if limit.is_permanent or now - limit.changed_at < CLEAN_S:
                continue
            for incident in limit.incidents:
                if incident.verdict is BlameVerdict.OPEN:
                    incident.verdict = BlameVerdict.LOAD
            limit.changed_at = now
            history = self._histories[limit.hardware]
            history.lifted = limit
            history.ran_well_since = BatchSize()
            self._end(limit, f"load has caused no crash for {CLEAN_S / 60:g} minutes")

    def adopt(self, lifecycle: GroupLifecycle, size: BatchSize, is_permanent: bool) -> None:
        """The group has a limit that an earlier frontend has set."""
        rules = lifecycle.batch_rules
        is_below_floor = rules is not None and size != size.raised_to(rules.floor)
        limit = BatchLimit(size, lifecycle.hardware, self._served_s(), is_permanent=is_permanent and not is_below_floor)
        self.by_group[lifecycle.group] = limit

    def forget(self, group: int) -> None:
        """The group is gone, or an operator has lifted its limit."""
        if (limit := self.by_group.pop(group, None)) is not None:
            history = self._histories[limit.hardware]
            history.lifted = None
            history.crashes.clear()

    def _end(self, limit: BatchLimit, why: str) -> None:
        logger.warning("The batch limit of %s ends, because %s.", limit.size, why)
        self._replace(limit, limit.fallback)

    def _replace(self, limit: BatchLimit, successor: BatchLimit | None) -> None:
        for group in [group for group, each in self.by_group.items() if each is limit]:
            if successor is None:
                del self.by_group[group]
            else:
                self.by_group[group] = successor


def may_be_load(incident: Incident) -> bool:
    """Whether a rank has crashed by itself, and nothing but the load explains that."""
    facts = incident.facts
    is_own_crash = facts.site == "rank" and bool(facts.signature) and not facts.is_injected
    return is_own_crash and incident.verdict in (BlameVerdict.OPEN, BlameVerdict.LOAD)
