"""Membership: which epoch of each worker group is in service, and when an epoch is declared lost.

These are state machines. Reports, exits, observations and errors go in, each with a monotonic time. Events come out,
and the caller handles them in order. A lost epoch stays lost: if it still reports, it gets another kill order.
`GroupTable` has what holds for every kind of group, and `GroupMembership` the local groups, whose processes the
frontend monitors.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import msgspec

from sglang_kevlar.core.causes import with_culprit
from sglang_kevlar.core.evidence import FailureFacts, site_of
from sglang_kevlar.core.failure_detection import SUPERVISOR, SUPERVISOR_TIMEOUT_S, EpochWatch, Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle, KnownGroup
from sglang_kevlar.core.group_messages import (
    GroupFormed,
    GroupPhase,
    GroupReportMessage,
    KillGroupMessage,
    LossKind,
)
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.core.settings import FailoverSettings


@dataclass(frozen=True)
class GroupReady:
    """The processes of a group are ready. The other events identify the epoch by ``group`` and ``epoch``."""

    lifecycle: GroupLifecycle
    init_info: InitInfo
    #: as in `GroupReportMessage`, like the following fields
    shadow_endpoints: list[str] = field(default_factory=list)
    formed: GroupFormed | None = None
    formed_s: float = 0.0
    recovery: Recovery | None = None
    worn_s: float = 0.0
    #: of a group of this host: ``init_info`` as it was sent, with all of SGLang's keys, for a gateway to pass on
    sent_init_info: dict[str, object] | None = field(default=None, compare=False)

    @property
    def group(self) -> int:
        return self.lifecycle.group

    @property
    def epoch(self) -> int:
        return self.lifecycle.epoch


class GroupLost(msgspec.Struct, frozen=True):
    """An epoch that was ready is lost. There is exactly one such event for it."""

    group: int
    epoch: int
    cause: str
    kind: LossKind
    #: seconds from the earliest evidence to this event; 0 if the evidence is the event itself
    detect_s: float
    #: seconds for which the failure had certainly lasted, so that no request that was sent since can have caused it
    certain_for_s: float = 0.0
    facts: FailureFacts = FailureFacts()

    @property
    def is_crash(self) -> bool:
        """Whether a process has exited by itself."""
        return self.kind in ("exit", "report")

    @property
    def is_on_purpose(self) -> bool:
        return self.kind in ("operator", "left")


class GroupSuspect(msgspec.Struct, frozen=True):
    """Something may be wrong with the group. New requests should go to others.

    The event is repeated when ``held_up`` changes.
    """

    group: int
    epoch: int
    why: str
    #: whether its running requests should migrate too, because a process is held up (`core.failure_detection`)
    held_up: bool = False


class GroupTrusted(msgspec.Struct, frozen=True):
    group: int
    epoch: int


class GroupChanged(msgspec.Struct, frozen=True):
    """Routing must be decided again: this frontend's right to update the group, or its PD partners, have changed."""

    group: int
    epoch: int


class HangReported(msgspec.Struct, frozen=True):
    """The group's supervisor has taken a report. That is shortly after the stall has begun, or after `GroupLost`."""

    group: int
    epoch: int
    report: HangReport


#: `KillGroupMessage` is repeated while a lost epoch, which may have live processes, still reports.
Event = GroupReady | GroupLost | GroupSuspect | GroupTrusted | GroupChanged | HangReported | KillGroupMessage


G = TypeVar("G", bound=KnownGroup)


class GroupTable(Generic[G]):
    """What can happen to a group, wherever it runs."""

    def __init__(self, args: FailoverSettings) -> None:
        self._args = args
        #: all groups that are known, also those that are lost and may come back
        self.groups: dict[int, G] = {}

    def begins(self, g: G, init_info: InitInfo, now: float) -> list[Event]:
        """The next epoch of a group has begun, and is ready."""
        events = self.ends(g, g.epoch, Loss("report", f"superseded by epoch {g.epoch + 1}", now), now)
        self._begin(g, g.epoch + 1, now)
        return [*events, self._become_ready(GroupReady(g.lifecycle, init_info), now)]

    def ends(self, g: G, epoch: int, loss: Loss, now: float) -> list[Event]:
        """An epoch has ended by itself. Nothing happens if it was declared lost before."""
        return self._lose(g, loss, now, kill=False) if g.epoch == epoch and g.lifecycle.is_ready else []

    def on_internal_error(
        self, group: int, epoch: int, now: float, fingerprint: frozenset[Hashable] = frozenset()
    ) -> list[Event]:
        """The group failed a request that another group served (see `EpochWatch.on_internal_error`)."""
        g = self.groups.get(group)
        if g is None or epoch != g.epoch or not g.lifecycle.is_ready:
            return []
        loss = g.lifecycle.watch.on_internal_error(now, fingerprint)
        return [] if loss is None else self._lose(g, loss, now)

    def declare_lost(
        self, group: int, epoch: int, cause: str, now: float, *, kind: LossKind = "operator", planned: bool = False
    ) -> list[Event]:
        """The frontend or an operator declares an epoch lost. Nothing happens if the epoch is over already."""
        g = self.groups.get(group)
        if g is None or epoch != g.epoch or g.lifecycle.is_over:
            return []
        return self._lose(g, Loss(kind, cause, now), now, planned=planned)

    def _begin(self, g: G, epoch: int, now: float, cause: str = "") -> None:
        assert not g.lifecycle.is_ready, f"{g.lifecycle} has not ended"
        g.lifecycle = GroupLifecycle(g, epoch, EpochWatch(self._args, now), cause)

    def _become_ready(self, ready: GroupReady, now: float) -> GroupReady:
        ready.lifecycle.become_ready()
        ready.lifecycle.worn_until = now + ready.worn_s
        return ready

    def _on_phase(
        self, g: G, phase: GroupPhase, cause: str, kind: LossKind | None, now: float, facts: FailureFacts | None = None
    ) -> list[Event]:
        """The group itself says in which phase its current epoch is."""
        if phase in ("down", "stopped"):
            g.lifecycle.stays_down = kind in (None, "left")
            cause = cause or ("shut down" if phase == "stopped" else "reported down")
            return self._lose(g, Loss(kind or "report", cause, now, facts=facts or FailureFacts()), now, kill=False)
        if g.lifecycle.is_over:
            # The order to kill this epoch may have been lost.
            return [g.lifecycle.kill or KillGroupMessage(g.id, g.epoch, g.lifecycle.cause, "report")]
        return []

    def _on_hang_report(self, g: G, report: HangReport | None, host_epoch: int | None) -> list[Event]:
        """Call this before the group's next epoch begins. ``host_epoch``: its host's number for the current one."""
        is_new = report != g.hang_report
        g.hang_report = report
        if report is None or not is_new or report.epoch != host_epoch:
            return []
        return [HangReported(g.id, g.epoch, report)]

    def examine(self, group: int, epoch: int, loss: Loss) -> FailureFacts:
        """``loss.facts``, with what the host can tell besides. Called once, for an epoch that was ready."""
        return loss.facts

    def _lose(self, g: G, loss: Loss, now: float, *, planned: bool = False, kill: bool = True) -> list[Event]:
        """``kill``: the group does not know yet that this epoch is over."""
        events: list[Event] = []
        cause = loss.cause
        if g.lifecycle.is_ready:
            facts = self.examine(g.id, g.epoch, loss)
            if facts.probation_s is None:  # the record is not the supervisor's
                worn_s = g.lifecycle.worn_s(now)
                facts = msgspec.structs.replace(facts, was_reset=worn_s > 0, probation_s=worn_s)
            if kill:  # otherwise the cause is the supervisor's, which names the culprit already
                cause = with_culprit(facts.diagnosis, cause)
            certain_since = loss.since if loss.certain_since is None else loss.certain_since
            detect_s, certain_for_s = max(0.0, now - loss.since), max(0.0, now - certain_since)
            events.append(GroupLost(g.id, g.epoch, cause, loss.kind, detect_s, certain_for_s, facts))
        g.lifecycle.end(cause)
        if kill:
            g.lifecycle.kill = KillGroupMessage(g.id, g.epoch, loss.cause, loss.kind, planned, site=loss.facts.site)
            events.append(g.lifecycle.kill)
        return events

    def _suspicion_event(self, g: G) -> list[Event]:
        """An event if the group has become suspect or held up, or has recovered."""
        lifecycle = g.lifecycle
        health = bool(lifecycle.suspicions), lifecycle.held_up
        if not lifecycle.is_ready or lifecycle.reported_health == health:
            return []
        lifecycle.reported_health = health
        if not lifecycle.suspicions:
            return [GroupTrusted(g.id, g.epoch)]
        return [GroupSuspect(g.id, g.epoch, lifecycle.why_suspect, lifecycle.held_up)]


class Group(KnownGroup):
    """A group of this host."""

    #: when the supervisor starts the next epoch, as far as it said
    retry_at = 0.0

    def retry_in(self, now: float) -> float:
        """Seconds until the supervisor starts the next epoch; 0 when it does not wait."""
        return max(0.0, self.retry_at - now) if self.lifecycle.is_over else 0.0


class GroupMembership(GroupTable[Group]):
    """All groups of this host, ``0 .. worker_groups - 1``; the last ``standby_groups`` of them are standbys."""

    def __init__(self, args: FailoverSettings) -> None:
        super().__init__(args)
        active = args.worker_groups - args.standby_groups
        for group in range(args.worker_groups):
            self.groups[group] = Group(group, "active" if group < active else "standby", args)

    def on_report(self, report: GroupReportMessage, now: float, gone: frozenset[str] = frozenset()) -> list[Event]:
        """A supervisor reports. ``gone``: processes in the report that are dead already, for instance because the
        report waited for a frontend that restarted. An epoch with such a process is never taken into service."""
        g = self.groups[report.group]
        if report.epoch < g.epoch:
            return []
        events = self._on_hang_report(g, report.hang_report, g.epoch)
        if report.epoch > g.epoch:
            if g.lifecycle.is_ready:
                # The supervisor has started the next epoch, so this one has crashed. Kill any process that is left.
                events += self._lose(g, Loss("report", f"superseded by epoch {report.epoch}", now), now)
            self._begin(g, report.epoch, now, report.cause)
            g.retry_at = 0.0
        g.lifecycle.watch.on_report(report.busy_elsewhere, report.suspicions_elsewhere)
        events += self._on_phase(g, report.phase, report.cause, report.kind, now)
        if report.phase in ("down", "stopped"):
            g.retry_at = now + report.retry_in
        elif not g.lifecycle.is_over and gone:
            events += self._lose(g, Loss("exit", f"{', '.join(sorted(gone))} exited", now), now)
        elif g.lifecycle.state == "starting" and report.phase == "ready":
            ready = GroupReady(
                g.lifecycle,
                InitInfo.read(report.init_info),
                report.shadow_endpoints,
                report.formed,
                report.formed_s,
                report.recovery,
                report.worn_s,
                report.init_info,
            )
            events.append(self._become_ready(ready, now))
        return events

    def on_process_exit(self, group: int, epoch: int, name: str, now: float) -> list[Event]:
        """A member, or the supervisor, of this epoch is dead."""
        g = self.groups[group]
        if epoch != g.epoch:
            return []
        if g.lifecycle.is_over:
            if name == SUPERVISOR:
                g.retry_at = now
            return []
        return self._lose(g, Loss("exit", f"{name} exited", now, facts=FailureFacts(site_of(name))), now)

    def on_observation(self, group: int, epoch: int, obs: Observation, now: float) -> list[Event]:
        g = self.groups[group]
        # The supervisor has the deadline of a start, so a group that starts is not judged here.
        if epoch != g.epoch or not g.lifecycle.is_ready:
            return []
        loss = g.lifecycle.watch.observe(obs, now)
        return self._suspicion_event(g) if loss is None else self._lose(g, loss, now)

    def needs_another_supervisor(self, group: int, now: float) -> bool:
        """Poll a group that does not serve. Returns whether its supervisor hangs, so that the group cannot restart."""
        lifecycle = self.groups[group].lifecycle
        return not lifecycle.is_ready and lifecycle.watch.silent_for(now) > SUPERVISOR_TIMEOUT_S
