"""Finds groups that are alive but slow, as with a throttled GPU, and migrates their streams to groups with capacity.

A group's slowdown is its ratio (`core.step_times`) over the best ratio of another group. So what slows all groups, such
as requests with heavy grammars, marks none. A slow group is never restarted: it gets less traffic (`core.placement`).
The cause may also be one expensive request, so streams leave by halves (`_leavers`).
"""

from __future__ import annotations

import asyncio
import heapq
import statistics
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestEvents
from sglang_kevlar.core.placement import VERY_SLOW_FACTOR, Cause
from sglang_kevlar.core.step_times import Sample, StepCounters

SAMPLE_INTERVAL_S = 2.0
#: A group's ratio is the median of so many samples, so that one pause or compilation marks no group.
SAMPLES = 5
#: A group is slow from the first factor on, and until it is below the second one.
SLOW_FACTOR, RECOVERED_FACTOR = 2.0, 1.5
#: how long a group is very slow before its streams migrate
MIGRATE_AFTER_S = 10.0
#: A ratio of this age is out of date. An idle slow group then gets a request, which shows whether it has recovered.
STALE_AFTER_S = 30.0
#: After this long without a sample a group is slow no longer: its requests may be too short to give any.
FORGET_AFTER_S = 300.0
#: So many samples after a stream's arrival may have begun without it, because load reports are late.
EARLY_SAMPLES = 2
#: streams that leave a group after each of its samples, so that their prefills stall other groups only briefly
MIGRATIONS_PER_SAMPLE = 16
GROUPS_PER_ITERATION = 16


@dataclass
class _Speed:
    """What was measured of one epoch of a group."""

    counters: StepCounters | None = None
    ratios: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    #: when the last of ``ratios`` was added
    sampled_at: float = float("-inf")
    #: when `GroupLifecycle.needs_speed_trial` was last set
    tried_at: float = float("-inf")
    very_slow_since: float | None = None
    #: the group from which streams came last, until a sample shows that they have not made this one slow
    relieved: GroupLifecycle | None = None
    early_samples: int = 0

    @property
    def ratio(self) -> float:
        return statistics.median_low(self.ratios) if self.ratios else 1.0

    @property
    def latest(self) -> float:
        return self.ratios[-1] if self.ratios else 1.0


@dataclass(eq=False)
class SlowGroups:
    groups: ConnectedGroups
    dispatcher: Dispatcher[Any]
    events: RequestEvents
    #: `Failover.lock`
    lock: asyncio.Lock
    _speeds: dict[GroupLifecycle, _Speed] = field(default_factory=dict, init=False)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            now, channels = clock.monotonic(), [*self.groups.channels.values()]
            if len(channels) < 2:  # a lone group has none to be compared with
                self._track([])
                continue
            self._track([channel.lifecycle for channel in channels])
            contexts = self._contexts()
            for number, channel in enumerate(channels, 1):
                self._sample(channel, contexts[channel.group], now)
                if number % GROUPS_PER_ITERATION == 0:
                    await asyncio.sleep(0)
            for speed in self.groups.router.speeds.values():
                speed.fit_steps()
            async with self.lock:
                self._judge(now)

    def _track(self, lifecycles: list[GroupLifecycle]) -> None:
        for ended in self._speeds.keys() - lifecycles:
            self._set_slowdown(ended, 1.0)
        self._speeds = {each: self._speeds.get(each) or _Speed() for each in lifecycles}

    def _contexts(self) -> Counter[int]:
        """The context of each group's running requests. SGLang counts a shared prefix once, but each request reads
        it."""
        contexts: Counter[int] = Counter()
        for request in self.dispatcher.in_flight.values():
            if (entry := request.entry).had_token and entry.attempt is not None:
                contexts[entry.attempt.group] += entry.prompt_tokens + request.delivered_tokens
        return contexts

    def _sample(self, channel: Channel, context_tokens: int, now: float) -> None:
        lifecycle, speed = channel.lifecycle, self._speeds[channel.lifecycle]
        if not lifecycle.hardware or (counters := channel.step_counters()) is None:
            return
        usual = self.groups.router.speeds[lifecycle.hardware]
        counters = counters._replace(context_tokens=max(counters.context_tokens, context_tokens))
        if speed.counters is None or counters.decode_steps < speed.counters.decode_steps:
            speed.counters = counters
        if (sample := Sample.between(speed.counters, counters)) is None:
            return
        speed.counters, ratio = counters, usual.references.ratio(sample)
        # If the group was idle at one end, its context in between is unknown, and may explain any ratio.
        knows_context = sample.least_context > 0
        if knows_context if ratio >= SLOW_FACTOR else usual.references.has_similar_load(sample):
            speed.ratios.append(max(1.0, ratio))
            speed.sampled_at = now
        if knows_context and not lifecycle.is_slow:
            usual.references.learn(sample)
            usual.steps.append(sample)

    def _judge(self, now: float) -> None:
        for lifecycle in self._speeds:
            if lifecycle.is_cordoned:  # a drained group gives no samples, so its alert would never end
                self._set_slowdown(lifecycle, 1.0)
        loads = [load for load in self.groups.router.groups.values() if load.lifecycle in self._speeds]
        for load in loads:
            self._check_arrivals(load.lifecycle, now)
        speeds = [self._speeds[load.lifecycle] for load in loads]
        best = heapq.nsmallest(2, speeds, key=lambda speed: (now - speed.sampled_at > STALE_AFTER_S, speed.ratio))
        for load, speed in zip(loads, speeds, strict=True):
            # An idle group's ratio may be due to a request that has left, and would hide that another group is slow.
            is_idle_peer = not (load.all_requests or load.lifecycle.is_slow) and speed.ratio >= SLOW_FACTOR
            if now - speed.sampled_at > (STALE_AFTER_S if is_idle_peer else FORGET_AFTER_S):
                speed.ratios.clear()
            if len(best) < 2 or len(speed.ratios) < SAMPLES:
                self._set_slowdown(load.lifecycle, 1.0)
                continue
            self._compare(load, best[1] if best[0] is speed else best[0], loads, now)

    def _compare(self, load: GroupLoad, peer: _Speed, loads: list[GroupLoad], now: float) -> None:
        """Judge a group by ``peer``, the fastest of the other groups."""
        lifecycle = load.lifecycle
        speed = self._speeds[lifecycle]
        slowdown, latest = speed.ratio / peer.ratio, speed.latest / peer.ratio
        threshold = RECOVERED_FACTOR if lifecycle.is_slow else SLOW_FACTOR
        self._set_slowdown(lifecycle, slowdown if slowdown >= threshold else 1.0)
        is_trial_due = latest < RECOVERED_FACTOR or now - max(speed.sampled_at, speed.tried_at) > STALE_AFTER_S
        if lifecycle.is_slow and is_trial_due:
            lifecycle.needs_speed_trial, speed.tried_at = True, now
        if slowdown < VERY_SLOW_FACTOR:
            speed.very_slow_since = None
        elif speed.very_slow_since is None:
            speed.very_slow_since = now
        elif speed.sampled_at == now >= speed.very_slow_since + MIGRATE_AFTER_S and latest >= VERY_SLOW_FACTOR:
            # If the other groups are idle, one stream first shows whether they are any faster now.
            is_confirmed = peer.sampled_at >= speed.very_slow_since
            self._migrate_streams(load, loads, MIGRATIONS_PER_SAMPLE if is_confirmed else 1)

    def _set_slowdown(self, lifecycle: GroupLifecycle, slowdown: float) -> None:
        was_slow, lifecycle.slowdown = lifecycle.is_slow, slowdown
        if was_slow or lifecycle.is_slow:
            self.events.slowdown(lifecycle.group, lifecycle.epoch, slowdown, was_slow != lifecycle.is_slow)

    def _streams_on(self, lifecycle: GroupLifecycle) -> list[InFlight]:
        return [each for each in self.dispatcher.requests_on(lifecycle.group, lifecycle.epoch) if each.entry.had_token]

    def _check_arrivals(self, lifecycle: GroupLifecycle, now: float) -> None:
        """Find out whether the streams that have come from a slow group have brought the slowness along."""
        speed = self._speeds[lifecycle]
        if speed.relieved is None or speed.sampled_at != now:
            return
        speed.early_samples -= 1
        if speed.latest >= SLOW_FACTOR:
            if speed.relieved in self._speeds and not self.groups.router.requests_on(speed.relieved.group):
                self._speeds[speed.relieved].ratios.clear()  # that group is idle, so no sample would ever clear it
        elif speed.early_samples < 0:
            for request in self._streams_on(lifecycle):
                request.may_carry_slowness = False
            speed.relieved = None

    def _migrate_streams(self, source: GroupLoad, loads: list[GroupLoad], limit: int) -> None:
        dispatcher = self.dispatcher
        streams = [
            request for request in self._streams_on(source.lifecycle) if dispatcher.eligibility.migrates_safely(request)
        ]
        has_carriers = any(request.may_carry_slowness for request in streams)
        # A group whose last sample was slow gets no more streams, although it is not marked as slow yet.
        slow_from = self._speeds[source.lifecycle].latest / SLOW_FACTOR
        fast = [
            load for load in loads if not load.lifecycle.is_slow and self._speeds[load.lifecycle].latest < slow_from
        ]
        for request in _leavers(streams):
            free = [load for load in fast if not load.is_full]
            if not free or not limit or len(dispatcher.waiting):
                return
            able = [load for load in free if _has_capacity(load, source, request.entry.reserved_tokens)]
            if (load := dispatcher.target_for(request, Cause.RELIEF, able)) is not None:
                target = load.lifecycle
                request.may_carry_slowness |= not has_carriers
                self._speeds[target].relieved, self._speeds[target].early_samples = source.lifecycle, EARLY_SAMPLES
                dispatcher.relocate(request, Cause.RELIEF, target.group)
                self.events.left_slow_group(request.entry.rid, from_group=source.lifecycle.group, group=target.group)
                limit -= 1


def _has_capacity(target: GroupLoad, source: GroupLoad, tokens: int) -> bool:
    """Whether a group with a free place and an empty queue should take a stream of ``tokens`` from ``source``.

    A prefix that requests share counts once for each of them, so a group may have free KV although none seems to be.
    """
    is_emptier = (target.tokens + tokens) * source.capacity_tokens <= (source.tokens - tokens) * target.capacity_tokens
    return target.can_run(tokens) or is_emptier


def _leavers(streams: list[InFlight]) -> list[InFlight]:
    """Which streams should leave a very slow group next. Its hardware may be slow, or one stream may be expensive.

    Half of them go, so that the next sample shows whether the cause has stayed. If the slowness has come with streams
    from another group, all others leave first. Those streams are then halved in turn, and the last one stays.
    """
    carriers = [request for request in streams if request.may_carry_slowness]
    if not carriers:
        return streams[: (len(streams) + 1) // 2]
    return [request for request in streams if not request.may_carry_slowness] or carriers[: len(carriers) // 2]
