"""Drain: migrates the requests of groups that leave, stall, are drained, or get new weights."""

from __future__ import annotations

import asyncio
import copy
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.group_lifecycle import REMOVED, DrainOwner, GroupLifecycle
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.interfaces import RequestEvents
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.placement import Cause

#: seconds between two tries to migrate requests that stayed, because no other group served or could resume them
RETRY_INTERVAL_S = 1.0
#: After the grace period of an operator's drain, a stream stays for up to this long until another group can run it.
MAX_WAIT_FOR_CAPACITY_S = 60.0

_DRAIN_CAUSES: dict[DrainOwner, str] = {
    "operator": "drained by an operator",
    "audit": "drained because it gives a wrong answer",
    "device": "drained to restart on other devices",
}


class Drainer:
    def __init__(
        self,
        worker_groups: WorkerGroups,
        groups: ConnectedGroups,
        dispatcher: Dispatcher[Any],
        events: RequestEvents,
        lock: asyncio.Lock,
        hang_timeout: float,
    ) -> None:
        """``lock``: `Failover.lock`. ``hang_timeout``: how long a held-up group keeps requests that cannot migrate."""
        self._worker_groups = worker_groups
        self._groups = groups
        self._dispatcher = dispatcher
        self._events = events
        self._lock = lock
        self._hang_timeout = hang_timeout
        #: for each draining group: when migration was last tried, how many messages had come, and when the last one did
        self._tried: dict[Channel, tuple[float, int, float]] = {}

    async def poll(self) -> None:
        """Migrate the requests of draining groups, now or as soon as another group serves."""
        before, self._tried = self._tried, {}
        for channel in list(self._groups.channels.values()):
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
            hangs = channel.lifecycle.held_up and now - heard_at > self._hang_timeout
            left = await self.migrate_away(channel.group, as_lost=hangs)
            if channel.lifecycle.is_exiting and not left and channel.lifecycle.is_ready:
                self._worker_groups.release(channel.group)

    async def migrate_away(self, group: int, *, as_lost: bool = False) -> int:
        """Migrate the requests of a draining group. Returns how many stay.

        A request that cannot be resumed stays and finishes there, or is refused if ``as_lost``. So does a request
        that fits no other serving group, whatever ``as_lost`` says.
        """
        async with self._lock:
            channel = self._groups.channels.get(group)
            if channel is None or not (cause := _drain_cause(channel.lifecycle)):
                return 0
            dispatcher = self._dispatcher
            entries = dispatcher.journal.running_on(group, channel.epoch)
            if channel.lifecycle.serves:
                return len(entries)  # no other group serves, so they would come back
            going = [entry for entry in entries if self._has_target(entry) and (as_lost or self._can_migrate(entry))]
            has_time = _has_time_left(channel.lifecycle)
            targets = self._targets([entry for entry in going if has_time and entry.had_token])
            targets |= {entry.rid: None for entry in going if not (has_time and entry.had_token)}
            if targets:
                self._migrate(channel, targets, cause, "left" if channel.lifecycle.is_exiting else "operator")
            return len(entries) - len(targets)

    def may_get_streams_back(self, lifecycle: GroupLifecycle) -> bool:
        """Whether a stream that has left the group has not resumed yet, so that its target may still refuse it."""
        return any(
            request.origin is lifecycle and request.delivered_tokens and not request.entry.had_token
            for request in self._dispatcher.in_flight.values()
        )

    async def _relieve(self, channel: Channel) -> None:
        """Migrate what other groups have capacity for. The stalled group may only be compiling a kernel."""
        dispatcher = self._dispatcher
        async with self._lock:
            if channel.closed or channel.lifecycle.serves or dispatcher.hold.has_accepted():
                return
            on_group = dispatcher.journal.running_on(channel.group, channel.epoch)
            requests = (dispatcher.in_flight[entry.rid] for entry in on_group if self._can_migrate(entry))
            going = [each.entry for each in requests if dispatcher.judge.may_be_relieved(each) and not each.is_probe]
            if targets := self._targets(going):
                self._migrate(channel, targets, "; ".join(channel.lifecycle.suspicions), "hang")

    def _targets(self, entries: list[Entry]) -> dict[str, int | None]:
        """A group for each of these requests that a healthy group would run at once. Streams get theirs first."""
        loads = self._groups.router.groups.items()
        free = {group: copy.copy(load) for group, load in loads if load.has_place and not load.lifecycle.suspicions}
        targets: dict[str, int | None] = {}
        for entry in sorted(entries, key=lambda entry: (not entry.delivered, -entry.context_tokens)):
            request = self._dispatcher.in_flight[entry.rid]
            able = [load for load in free.values() if load.can_run(entry.reserved_tokens, request.adapter)]
            if able := self._dispatcher.able_to_take(request, able):
                group = targets[entry.rid] = self._dispatcher.ranking(request, Cause.FAILOVER, able)[0]
                free[group].add(entry.reserved_tokens, request.adapter)
        return targets

    def _migrate(self, channel: Channel, targets: dict[str, int | None], cause: str, kind: LossKind) -> None:
        dispatcher = self._dispatcher
        # The longest go first, as after a loss.
        leavers = sorted((dispatcher.in_flight[rid] for rid in targets), key=lambda each: -each.entry.context_tokens)
        if channel.lifecycle.is_stalled:
            dispatcher.judge.on_relief(channel.group, channel.epoch, leavers, clock.monotonic())
        rids = [request.entry.rid for request in leavers]
        self._events.failover(
            group=channel.group, epoch=channel.epoch, cause=cause, kind=kind, detect_ms=0.0, rids=rids
        )
        for request in leavers:
            dispatcher.relocate(request, Cause.FAILOVER, targets[request.entry.rid])
        dispatcher.pump()

    def _has_target(self, entry: Entry) -> bool:
        dispatcher = self._dispatcher
        return bool(dispatcher.supporting(dispatcher.in_flight[entry.rid], dispatcher.candidates(entry)))

    def _can_migrate(self, entry: Entry) -> bool:
        request = self._dispatcher.in_flight[entry.rid]
        return request.migrates_without_loss and self._dispatcher.may_migrate(request)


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
    if lifecycle.known.withheld == REMOVED:
        return REMOVED
    due = (owner for owner, migrates_at in lifecycle.known.drains.items() if migrates_at <= clock.monotonic())
    return next((_DRAIN_CAUSES[owner] for owner in due), "")
