"""Drain: migrates the requests of groups that leave, stall, are drained, or get new weights."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.group_lifecycle import REMOVED, DrainOwner, GroupLifecycle
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.planned_moves import PlannedMoves
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.stall_relief import StallRelief

#: seconds between two tries to migrate requests that stayed, because no other group served or could resume them
RETRY_INTERVAL_S = 1.0
#: After the grace period of an operator's drain, a stream stays for up to this long until another group can run it.
MAX_WAIT_FOR_CAPACITY_S = 60.0

_DRAIN_CAUSES: dict[DrainOwner, str] = {
    "operator": "drained by an operator",
    "audit": "drained because it gives a wrong answer",
    "device": "drained to restart on other devices",
}


@dataclass(eq=False)
class Drainer:
    groups: ConnectedGroups
    dispatcher: Dispatcher[Any]
    #: `Failover.lock`
    lock: asyncio.Lock
    #: for each draining group: when migration was last tried, how many messages had come, and when the last one did
    _tried: dict[Channel, tuple[float, int, float]] = field(default_factory=dict, init=False)
    #: of each group that is stalled
    _reliefs: dict[Channel, StallRelief] = field(default_factory=dict, init=False)
    #: the groups whose requests have left during a stall, until they are healthy again
    _relieved: set[Channel] = field(default_factory=set, init=False)

    def __post_init__(self) -> None:
        self.planned = PlannedMoves(self.dispatcher, self.lock, self.is_due)

    async def poll(self) -> None:
        """Migrate the requests of draining groups, now or as soon as another group serves."""
        self.planned.poll()
        await self._follow_recoveries()
        before, self._tried = self._tried, {}
        for channel in list(self.groups.channels.values()):
            now = clock.monotonic()
            if not _drain_cause(channel.lifecycle):
                if channel.lifecycle.is_stalled:
                    await self._relieve(channel)
                continue
            tried_at, received, heard_at = before.get(channel, (-RETRY_INTERVAL_S, -1, now))
            if now - tried_at < RETRY_INTERVAL_S:
                self._tried[channel] = before[channel]
                continue
            if channel.received != received:
                heard_at = now
            self._tried[channel] = now, channel.received, heard_at
            # A request that cannot be resumed waits no longer than for a group that hangs.
            hangs = channel.lifecycle.held_up and now - heard_at > self.dispatcher.args.hang_timeout
            left = await self.migrate_away(channel.group, as_lost=hangs)
            if channel.lifecycle.is_exiting and not left and channel.lifecycle.is_ready:
                self.groups.worker_groups.release(channel.group)

    async def migrate_away(self, group: int, *, as_lost: bool = False) -> int:
        """Migrate the requests of a draining group. Returns how many stay.

        A request that cannot be resumed stays and finishes there, or is refused if ``as_lost``. So does a request
        that fits no other serving group, whatever ``as_lost`` says. In a handover, a request stays while no other group
        would run it at once. A stream stays until its target has accepted it, if it can (`core.planned_moves`).
        """
        async with self.lock:
            channel = self.groups.channels.get(group)
            if channel is None or not (cause := _drain_cause(channel.lifecycle)):
                return 0
            requests = self.dispatcher.requests_on(group, channel.epoch)
            is_borrowing = self.groups.is_borrowing()
            if channel.lifecycle.serves and not is_borrowing:
                return len(requests)  # no other group serves, so they would come back
            going = [each for each in requests if self._has_target(each) and (as_lost or self._can_migrate(each))]
            if _is_sound(channel.lifecycle) and not as_lost:
                going = [each for each in going if _resumes_exactly(each, channel)]
            if targets := self._plan(channel, going):
                ends_by_itself = channel.lifecycle.is_exiting or bool(channel.lifecycle.ending)
                self._migrate(channel, targets, cause, "left" if ends_by_itself else "operator")
            return len(self.dispatcher.requests_on(group, channel.epoch))

    def _plan(self, channel: Channel, going: list[InFlight]) -> dict[InFlight, int | None]:
        """Which of these requests leave now, and for which group. None leaves that to the hold queue."""
        lifecycle = channel.lifecycle
        may_be_broken = bool(lifecycle.suspicions) or "audit" in lifecycle.known.drains
        if channel.handover is not None and not may_be_broken:
            return self._targets(going) if channel.handover.begin() else {}
        has_time = _has_time_left(lifecycle) or self.groups.is_borrowing()  # a borrowed group has no queue

        def needs_target(request: InFlight) -> bool:
            is_careful = has_time or self._holds_on(request, lifecycle) or self._risks_weights(request)
            return request.entry.had_token and is_careful

        planned = dict.fromkeys(filter(needs_target, going))
        return self._targets([*planned]) | {each: None for each in going if each not in planned}

    def _holds_on(self, request: InFlight, origin: GroupLifecycle) -> bool:
        """Whether a request of a draining group stays there until its target has accepted it."""
        return _is_sound(origin) and self.is_due(origin) and self.planned.applies_to(request)

    def _risks_weights(self, request: InFlight) -> bool:
        """Whether the hold queue could send a stream to weights that it must not move to by choice."""
        candidates = self.dispatcher.eligibility.candidates(request)
        return len(self.dispatcher.eligibility.without_doubtful_weights(request, candidates)) < len(candidates)

    @staticmethod
    def is_due(lifecycle: GroupLifecycle) -> bool:
        """Whether the group's requests should migrate now."""
        return bool(_drain_cause(lifecycle))

    def needs_group(self, lifecycle: GroupLifecycle) -> bool:
        """Whether a group whose requests have left still sends its KV, or may get a stream back."""
        channel = self.groups.channels.get(lifecycle.group)
        is_sending = channel is not None and channel.handover is not None and channel.handover.is_sending
        return is_sending or self.may_get_streams_back(lifecycle)

    def may_get_streams_back(self, lifecycle: GroupLifecycle) -> bool:
        """Whether a stream that has left the group has not resumed yet, so that its target may still refuse it."""
        return any(
            request.origin is lifecycle and request.delivered_tokens and not request.entry.had_token
            for request in self.dispatcher.in_flight.values()
        )

    async def take_offers(self, lifecycle: GroupLifecycle, cause: str) -> None:
        """For an external worker without a replica: migrate what it offers, where another one would run it at once."""
        async with self.lock:
            channel = self.groups.channels.get(lifecycle.group)
            if channel is None or lifecycle.serves:
                return
            requests = self.dispatcher.requests_on(lifecycle.group, lifecycle.epoch)
            offered = [each for each in requests if each.is_offered and self._can_migrate(each)]
            free = [each for each in offered if self._survives_loss(each) and self._may_leave_unjudged(each)]
            self._leave_unjudged(channel, self._targets(free), cause)

    async def spare_requests(self, lifecycle: GroupLifecycle, cause: str) -> bool:
        """For an external worker that holds its requests through a restart, and resumes all of them itself.

        Returns False if no request has to stay there: none that a failover would fail, none that no other group
        can serve, and none that `InFlight.is_kept_by_pod`. Otherwise the other requests migrate here, and the caller
        must not end the epoch.
        """
        async with self.lock:
            channel = self.groups.channels.get(lifecycle.group)
            requests = self.dispatcher.requests_on(lifecycle.group, lifecycle.epoch)
            free = [each for each in requests if self._survives_loss(each)]
            if channel is None or len(free) == len(requests):
                return False
            if not lifecycle.serves:
                self._leave_unjudged(channel, dict.fromkeys(filter(self._may_leave_unjudged, free)), cause)
            return True

    def _leave_unjudged(self, channel: Channel, targets: Mapping[InFlight, int | None], cause: str) -> None:
        if targets:
            self.dispatcher.detector.on_relief(channel.group, channel.epoch, [*targets], clock.monotonic())
            self._migrate(channel, targets, cause, "report")

    def _may_leave_unjudged(self, request: InFlight) -> bool:
        """Without the loss of the epoch, no crash is blamed on a request here, and no failover counts. So a request
        with a streak leaves only if its worker has judged it, and none leaves without end."""
        is_cleared = request.pod_report is not None or not self.dispatcher.detector.has_streak(request)
        return is_cleared and request.entry.redirects < self.dispatcher.args.max_redirects

    def _survives_loss(self, request: InFlight) -> bool:
        may_fail_to_resume = bool(request.delivered_tokens) and not request.resumes_reliably
        may_move = self.dispatcher.eligibility.may_move(request) and not may_fail_to_resume
        return may_move and self._has_target(request, must_leave=True)

    async def _relieve(self, channel: Channel) -> None:
        async with self.lock:
            if channel.closed or not channel.lifecycle.is_stalled:
                return
            relief = self._relief_of(channel)
            has_successor = not channel.lifecycle.serves or self.groups.is_borrowing()
            # A pod may have lent its requests since the last poll.
            if has_successor and channel.confirm_reports() and (targets := relief.plan(clock.monotonic())):
                self._relieved.add(channel)
                self._migrate(channel, targets, channel.lifecycle.why_suspect, "hang")

    def _relief_of(self, channel: Channel) -> StallRelief:
        if channel not in self._reliefs:
            self._reliefs[channel] = StallRelief(channel, self.dispatcher, clock.monotonic())
        return self._reliefs[channel]

    async def _follow_recoveries(self) -> None:
        """Forget the stalls that have ended, and give their groups back the streams that still wait elsewhere."""
        stalled = (channel for channel in self._reliefs if channel.lifecycle.is_stalled and not channel.closed)
        self._reliefs = {channel: self._reliefs[channel] for channel in stalled}
        for channel in [each for each in self._relieved if each.closed or not each.lifecycle.suspicions]:
            self._relieved.remove(channel)
            async with self.lock:
                if not channel.closed and not channel.lifecycle.is_cordoned:
                    self._return_streams(channel.lifecycle)

    def _return_streams(self, origin: GroupLifecycle) -> None:
        """At once, or new requests would take their places, and evict their KV."""
        dispatcher, eligibility = self.dispatcher, self.dispatcher.eligibility
        for request in [dispatcher.in_flight[rid] for rid in dispatcher.redirected]:
            entry = request.entry
            if entry.attempt is None or entry.attempt.group == origin.group or not request.delivered_tokens:
                continue
            # An external worker does not say whether it has started a request.
            reports_starts = self.groups.channel(entry.attempt.group).reports_progress
            has_resumed = entry.started if reports_starts else entry.had_token
            may_return = eligibility.origin_of(request) is origin and eligibility.may_move(request)
            if may_return and not has_resumed and dispatcher.detector.standing(request) is SuspectState.FREE:
                dispatcher.relocate(request, Cause.QUEUE_MOVE, origin.group)

    def _targets(self, requests: list[InFlight]) -> dict[InFlight, int | None]:
        """A group for each of these requests that a healthy group would run at once. Streams get theirs first."""
        loads = self.groups.takers().values()
        free = [copy.copy(load) for load in loads if load.has_place and not load.lifecycle.suspicions]
        by_group = {load.lifecycle.group: load for load in free}
        for request, attempt in self.planned.pending():
            if attempt.group in by_group:
                by_group[attempt.group].add(attempt.reserved_tokens, request.adapter)
        targets: dict[InFlight, int | None] = {}
        for request in sorted(requests, key=lambda each: (not each.entry.delivered, -each.entry.context_tokens)):
            untried = (load for load in free if self.planned.may_try(request, load.lifecycle))
            able = [load for load in untried if load.can_run(request.entry.reserved_tokens, request.adapter)]
            if (target := self.dispatcher.target_for(request, Cause.FAILOVER, able)) is not None:
                targets[request] = target.lifecycle.group
                target.add(request.entry.reserved_tokens, request.adapter)
        return targets

    def _migrate(self, channel: Channel, targets: Mapping[InFlight, int | None], cause: str, kind: LossKind) -> None:
        dispatcher, events = self.dispatcher, self.dispatcher.events
        leavers = sorted(targets, key=lambda each: -each.entry.context_tokens)  # the longest go first, as after a loss
        if channel.lifecycle.is_stalled:
            dispatcher.detector.on_relief(
                channel.group, channel.epoch, leavers, self._relief_of(channel).stall.certain_since
            )
        rids = [request.entry.rid for request in leavers]
        events.failover(
            group=channel.group,
            epoch=channel.epoch,
            cause=cause,
            kind=kind,
            detect_ms=0.0,
            rids=rids,
            host=channel.place.host,
        )
        for request in leavers:
            if (target := targets[request]) is not None and self._holds_on(request, channel.lifecycle):
                self.planned.begin(request, target)
            else:
                dispatcher.relocate(request, Cause.FAILOVER, target)
        dispatcher.pump()

    def _has_target(self, request: InFlight, must_leave: bool = False) -> bool:
        eligibility = self.dispatcher.eligibility
        return bool(eligibility.supporting(request, eligibility.candidates(request), must_leave))

    def _can_migrate(self, request: InFlight) -> bool:
        is_harmless = request.migrates_without_loss and not request.is_quarantined
        return is_harmless and self.dispatcher.eligibility.may_migrate(request)


def _is_sound(lifecycle: GroupLifecycle) -> bool:
    return not lifecycle.is_stalled and "audit" not in lifecycle.known.drains


def _resumes_exactly(request: InFlight, origin: Channel) -> bool:
    """Token mode lets go of a stream first, and what one external worker cannot resume, its origin cannot either."""
    return not request.delivered_tokens or origin.resume_kind(request) is ResumeKind.EXACT


def _has_time_left(lifecycle: GroupLifecycle) -> bool:
    """Whether only an operator drains a healthy group, so that a stream is better off there than in another's queue."""
    drains, is_healthy = lifecycle.known.drains, not lifecycle.suspicions
    is_only_cause = drains.keys() == {"operator"} and _drain_cause(lifecycle) == _DRAIN_CAUSES["operator"]
    return is_healthy and is_only_cause and clock.monotonic() < drains["operator"] + MAX_WAIT_FOR_CAPACITY_S


def _drain_cause(lifecycle: GroupLifecycle) -> str:
    """Why the group's requests should migrate now; empty if they should not."""
    if not lifecycle.is_ready:
        return ""  # if the group is lost, `Failover` migrates its requests
    if lifecycle.held_up:
        return "it leaves" if lifecycle.is_exiting else "a debugger or a CPU limiter holds it up"
    if lifecycle.is_updating_weights:
        return "emptied for a weight update"
    # Without a holder a migration costs a prefill, and the response may well end before the server does.
    if lifecycle.ending and lifecycle.sibling is not None and lifecycle.sibling.holder:
        return lifecycle.ending
    if lifecycle.known.withheld == REMOVED:
        return REMOVED
    due = (owner for owner, migrates_at in lifecycle.known.drains.items() if migrates_at <= clock.monotonic())
    return next((_DRAIN_CAUSES[owner] for owner in due), "")
