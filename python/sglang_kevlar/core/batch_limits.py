"""Limits the batches of groups that load has crashed. `core.blame` supplies the evidence. Nothing here does I/O.

A limit is a hypothesis. It is lowered while smaller batches fail too, and ends when it cannot be lowered any more or a
request turns out to be the cause. After `CLEAN_S` without a crash it is lifted. If the crash then returns, the limit
returns for good.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from sglang_kevlar.core.batch_sizes import BatchRecord, BatchSize
from sglang_kevlar.core.evidence import Incident, Verdict
from sglang_kevlar.core.group_lifecycle import GroupLifecycle

logger = logging.getLogger(__name__)

#: A limit is lifted when groups have served for this long since it was set or lowered.
CLEAN_S = 1800.0
#: For this long after a limit was lifted, a crash in a larger batch counts as the return of the earlier one.
RETURNS_WITHIN_S = 24 * 3600.0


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


class BatchLimits:
    def __init__(self, served_s: Callable[[], float]) -> None:
        """``served_s``: a clock that runs only while a group serves."""
        self._served_s = served_s
        self.by_group: dict[int, BatchLimit] = {}
        #: by hardware: the largest batches that ran well, and the limit that was lifted last
        self._ran_well: defaultdict[str, BatchSize] = defaultdict(BatchSize)
        self._lifted: dict[str, BatchLimit] = {}

    def on_record(self, lifecycle: GroupLifecycle, batch: BatchRecord) -> None:
        """An epoch has ended, for whatever reason."""
        self._ran_well[lifecycle.hardware] = self._ran_well[lifecycle.hardware].largest(batch.ran_well)

    def smaller_than(self, lifecycle: GroupLifecycle, batch: BatchRecord) -> BatchSize:
        """The limit that would make the group's failed batch smaller; empty if there is none."""
        if lifecycle.batch_rules is None:
            return BatchSize()
        return lifecycle.batch_rules.smaller_than(batch.running, self._ran_well[lifecycle.hardware])

    def on_crash(
        self, lifecycle: GroupLifecycle, incident: Incident, batch: BatchRecord, alike: Sequence[Incident]
    ) -> None:
        """A rank has crashed or hung, and nothing explains that. ``alike``: the like crashes just before."""
        smaller, limit = self.smaller_than(lifecycle, batch), self.by_group.get(lifecycle.group)
        if limit is not None:
            self._on_crash_under(limit, incident, smaller)
        elif (lifted := self._returning(lifecycle.hardware, batch.running)) is not None:
            limit = BatchLimit(lifted.size, lifecycle.hardware, self._served_s(), [incident], is_permanent=True)
            self.by_group[lifecycle.group] = limit
        elif smaller and (alike or batch.is_too_large):
            limit = BatchLimit(smaller, lifecycle.hardware, self._served_s(), [*alike, incident])
            for each in limit.incidents:
                self.by_group.setdefault(each.group, limit)
        if batch.is_too_large and self.may_explain(incident):
            incident.verdict = Verdict.LOAD

    def _on_crash_under(self, limit: BatchLimit, incident: Incident, smaller: BatchSize) -> None:
        size = limit.size.strictest(smaller)
        if not smaller and not limit.is_permanent:
            for each in limit.incidents:
                if each.verdict is Verdict.LOAD:
                    each.verdict = Verdict.OPEN
            self._end(limit, f"it has not helped: {incident} failed in a batch that cannot be smaller")
        elif size == limit.size:
            pass  # the batch was formed before the limit arrived, or was one prompt that cannot be split
        elif limit.is_permanent:
            self._replace(limit, BatchLimit(size, limit.hardware, self._served_s(), [incident], fallback=limit))
        else:
            limit.size = size
            limit.changed_at = self._served_s()
            limit.incidents.append(incident)

    def _returning(self, hardware: str, failed: BatchSize) -> BatchLimit | None:
        """The lifted limit that would have prevented this batch."""
        lifted = self._lifted.get(hardware)
        if lifted is None or self._served_s() - lifted.changed_at > RETURNS_WITHIN_S:
            return None
        has_more_tokens = 0 < lifted.size.prefill_tokens < failed.prefill_tokens
        has_more_requests = 0 < lifted.size.requests < failed.requests
        return lifted if has_more_tokens or has_more_requests else None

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

    def on_conviction(self) -> None:
        """End the limits that were set for what has turned out to be a poison request."""
        for limit in {*self.by_group.values()}:
            if any(incident.verdict is Verdict.REQUEST for incident in limit.incidents):
                self._end(limit, "a poison request has caused the crashes")

    def lift_due(self) -> None:
        now = self._served_s()
        for limit in {*self.by_group.values()}:
            if limit.is_permanent or now - limit.changed_at < CLEAN_S:
                continue
            for incident in limit.incidents:
                if incident.verdict is Verdict.OPEN:
                    incident.verdict = Verdict.LOAD
            limit.changed_at = now
            self._lifted[limit.hardware] = limit
            self._end(limit, f"no crash has come for {CLEAN_S / 60:g} minutes")

    def adopt(self, lifecycle: GroupLifecycle, size: BatchSize, is_permanent: bool) -> None:
        """The group has a limit that an earlier frontend has set."""
        limit = BatchLimit(size, lifecycle.hardware, self._served_s(), is_permanent=is_permanent)
        self.by_group[lifecycle.group] = limit

    def forget(self, group: int) -> None:
        """The group is gone, or an operator has lifted its limit."""
        if (limit := self.by_group.pop(group, None)) is not None:
            self._lifted.pop(limit.hardware, None)

    def _end(self, limit: BatchLimit, why: str) -> None:
        logger.warning("The batch limit of %s ends, because %s.", limit.size, why)
        self._replace(limit, limit.fallback)

    def _replace(self, limit: BatchLimit, successor: BatchLimit | None) -> None:
        for group in [group for group, each in self.by_group.items() if each is limit]:
            if successor is None:
                del self.by_group[group]
            else:
                self.by_group[group] = successor
