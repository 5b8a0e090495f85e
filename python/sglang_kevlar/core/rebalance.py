"""Corrects the placement of requests that wait in a group's queue, whatever keeps them there. It keeps three rules:

1. No request waits while a group could run it (`core.capacity`).
2. A stream that has begun goes before unstarted requests of equal or lower priority (`core.reservations`).
3. No request starts on a group while one of higher priority waits that this group could run (`core.reservations`).

Placement is an estimate, and only a group's own limits make a request wait. So requests queue in the schedulers, under
SGLang's rules. The schedulers report which requests wait, and the frontend moves them afterwards. A move is no
failover: it counts against no limit of the request, and suspects nobody.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from sglang_kevlar.core import clock
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.capacity import Capacity
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import DISPATCH_TOKENS_PER_ITERATION, REQUEST_COST, Dispatcher
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.placement import Cause, Demand, miss_factor, prefill_tokens
from sglang_kevlar.core.prefill_time import tail_cost
from sglang_kevlar.core.queue_report import Precedence
from sglang_kevlar.core.queue_rules import NEVER_QUEUED
from sglang_kevlar.core.traffic import Traffic

#: How long a request waits before it moves to a group that can run it. A stream that certainly has no place waits this
#: long at most. `_due_s` has the wait before further moves.
MIN_WAIT_S = 0.25
#: How long a stream is first in its queue before it tries another full group, since the responses ahead of it may be
#: endless. Each move doubles this wait.
STUCK_WAIT_S = 4.0
#: How often a request queues at one group while no request ends there. The first time, it may have left just too soon.
MAX_TRIES = 2
#: A group that so many waiting requests do not fit counts as full, which bounds the work of one poll.
MAX_MISFITS = 32
#: One portion examines the first requests of each queue: so many in all, and at least so many of each.
EXAMINED_REQUESTS = 512
EXAMINED_PER_QUEUE = 16
#: For this long after requests of different priorities have waited, a backlog stays in the frontend. Otherwise each
#: request of high priority would have all of it withdrawn again.
SHORT_QUEUES_S = 30.0


class Queued(NamedTuple):
    request: InFlight
    #: None if the frontend holds the request back
    load: GroupLoad | None
    #: monotonic time
    since: float
    #: whether its group has taken it out of the running batch
    is_retracted: bool = False
    #: whether --max-running-requests keeps it waiting, so that it certainly does not start with the next batch
    lacks_place: bool = False

    @property
    def cause(self) -> Cause:
        return Cause.RETRACTION if self.is_retracted else Cause.QUEUE_MOVE

    @property
    def waited_s(self) -> float:
        return clock.monotonic() - self.since


class Targets:
    """The groups that may start a waiting request, during one portion of moves."""

    def __init__(self, groups: ConnectedGroups, dispatcher: Dispatcher[Any], queues: dict[int, list[Queued]]) -> None:
        self._groups = groups
        self._dispatcher = dispatcher
        self._queues = queues
        self._loads = groups.router.groups
        #: what a request has to exceed to be first in each group's queue
        self._heads = {group: _head_of(load, queues.get(group, [])) for group, load in self._loads.items()}
        self._capacities: dict[int, Capacity] = {}
        self._misfits: Counter[int] = Counter()
        self._open: dict[Precedence, list[GroupLoad]] = {}
        self._running: dict[int, list[Entry]] | None = None

    def open_to(self, request: InFlight) -> list[GroupLoad]:
        """The groups in whose queue the request would be first."""
        precedence = request.precedence
        if precedence not in self._open:
            self._open[precedence] = [load for load in self._loads.values() if self._is_open(load, precedence)]
        return self._open[precedence]

    def _is_open(self, load: GroupLoad, precedence: Precedence) -> bool:
        group = load.lifecycle.group
        may_preempt = self._groups.queue_rules.preemption_threshold is not None
        is_full = self._misfits[group] >= MAX_MISFITS or not (load.has_place or may_preempt)
        priority, is_stream = precedence
        # An external worker takes a resumed stream for a new request.
        goes_as_stream = is_stream and self._groups.channels[group].reports_progress
        return not is_full and (priority, goes_as_stream) > self._heads[group]

    def would_start(self, load: GroupLoad, request: InFlight) -> bool:
        group = load.lifecycle.group
        capacity = self.capacity(load)
        if capacity.would_start(request):
            return True
        self._misfits[group] += 1
        if capacity.is_estimate:  # the next report may show that the request fits, so no lower priority goes first
            self._heads[group] = max(self._heads[group], (request.priority - 1, True))
        if capacity.is_estimate or self._misfits[group] == MAX_MISFITS:
            self._open.clear()
        return False

    def add(self, load: GroupLoad, request: InFlight) -> None:
        """Call this before the request is sent."""
        self.capacity(load).add(request)
        self._open.clear()

    def enqueue(self, load: GroupLoad, request: InFlight) -> None:
        """The request will wait on that group."""
        self._heads[load.lifecycle.group] = max(self._heads[load.lifecycle.group], request.precedence)
        self._open.clear()

    def capacity(self, load: GroupLoad) -> Capacity:
        group = load.lifecycle.group
        if group not in self._capacities:
            self._running = self._running or self._dispatcher.journal.by_group()
            waiting = {each.request.entry.rid for each in self._queues.get(group, ())}
            on_group = [entry for entry in self._running[group] if entry.runs_on(group, load.lifecycle.epoch)]
            requests = [self._dispatcher.in_flight[entry.rid] for entry in on_group if entry.rid not in waiting]
            threshold = self._groups.queue_rules.preemption_threshold
            is_polled = not self._groups.channels[group].reports_progress
            self._capacities[group] = Capacity(load, requests, len(on_group) - len(requests), threshold, is_polled)
        return self._capacities[group]


class Rebalancer:
    def __init__(self, groups: ConnectedGroups, dispatcher: Dispatcher[Any], lock: asyncio.Lock) -> None:
        """``lock``: `Failover.lock`."""
        self._groups = groups
        self._dispatcher = dispatcher
        self._reservations = dispatcher.waiting.reservations
        self._lock = lock
        self._next_measurement = 0.0
        self._limit_queues_until = 0.0

    async def poll(self) -> None:
        """Move what should move now. Many requests move in portions, as they leave the hold queue."""
        self._measure()
        self._count_foreign_requests()
        while self._any_waits():
            async with self._lock:
                if not self._move_some():
                    return
            await asyncio.sleep(0)
        self._reserve_for_streams()

    def _measure(self) -> None:
        now = clock.monotonic()
        if now >= self._next_measurement:
            self._next_measurement = now + MIN_WAIT_S
            for channel in self._groups.channels.values():
                channel.lifecycle.prefill_time.on_load_reports(channel.rank_loads())
            self._groups.router.update_speeds()
            self._groups.router.sample_requests()

    def _count_foreign_requests(self) -> None:
        """Count the requests of other frontends on shared groups. An external worker's source counts by itself."""
        for group, load in self._groups.router.groups.items():
            channel = self._groups.channels[group]
            may_be_shared = channel.remote or bool(self._dispatcher.journal.mark)
            if channel.reports_progress and may_be_shared:
                load.recent_requests.append(load.requests)
                load.lifecycle.foreign_requests = max(0, load.lifecycle.reported_requests - max(load.recent_requests))

    def _any_waits(self) -> bool:
        if self._reservations.orders_priorities:
            return True
        loads = self._groups.router.groups.values()
        with_queue = [load for load in loads if _has_queue(load)]
        if not with_queue:
            return False
        has_group_without_queue = len(with_queue) < len(loads)
        priorities_span_groups = len(loads) > 1 and bool(self._groups.queue_rules.priority_sign)
        if has_group_without_queue or priorities_span_groups or any(self._waiting_streams()):
            return True
        # Every group has a queue, which only a retracted stream may pass.
        return any(each.is_retracted for load in loads for each in islice(self._reported_on(load), 1))

    # ---- which requests wait -------------------------------------------------------------------------------------

    def _waiting_streams(self) -> Iterator[tuple[InFlight, int]]:
        """The migrated streams that wait for their new group to start them, each with that group."""
        for rid in self._dispatcher.redirected:
            request = self._dispatcher.in_flight[rid]
            attempt = request.entry.attempt
            if attempt is None or not request.delivered_tokens:
                continue
            if not request.entry.had_token or self._groups.channel(attempt.group).awaits_output(attempt.wire_rid):
                yield request, attempt.group

    def _queues(self) -> dict[int, list[Queued]]:
        """The first requests that wait on each serving group, in the order in which they should start."""
        queues: dict[int, list[Queued]] = {}
        silent: dict[int, list[Entry]] | None = None
        loads = self._groups.router.groups
        with_queue = [load for load in loads.values() if _has_queue(load)]
        examined = max(EXAMINED_PER_QUEUE, EXAMINED_REQUESTS // max(1, len(with_queue)))
        for group, load in loads.items():
            queue = [*islice(self._reported_on(load), examined)]
            if not self._groups.channels[group].reports_progress and _has_queue(load):
                silent = silent or self._without_output()
                known = {each.request.entry.rid for each in queue}
                requests = [self._dispatcher.in_flight[each.rid] for each in silent[group] if each.rid not in known]
                first = heapq.nlargest(
                    examined, infer_queue(load, requests, len(queue)), key=lambda each: each.precedence
                )
                queue += (Queued(each, load, each.attempt.sent_at) for each in first)
            queue.sort(key=_start_order)
            with_place = max(0, len(queue) - load.requests_without_place)
            queue[with_place:] = (each._replace(lacks_place=True) for each in queue[with_place:])
            queues[group] = queue
        return queues

    def _reported_on(self, load: GroupLoad) -> Iterator[Queued]:
        channel = self._groups.channels[load.lifecycle.group]
        for wire_rid, since in channel.queued():
            if (request := self._dispatcher.find(wire_rid, channel)) is not None:
                is_retracted = request.entry.started if channel.reports_progress else request.entry.had_token
                yield Queued(request, load, since if is_retracted else _waits_since(request), is_retracted)

    def _without_output(self) -> dict[int, list[Entry]]:
        by_group = self._dispatcher.journal.by_group()
        silent = {
            group: [entry for entry in by_group[group] if not entry.had_token or entry.is_progress_presumed]
            for group in self._groups.channels
        }
        for request, group in self._waiting_streams():
            if request.entry.had_token and not request.entry.is_progress_presumed:
                silent[group].append(request.entry)
        return silent

    def _held_back(self) -> list[Queued]:
        if not self._reservations.orders_priorities:
            return []
        waiting = self._dispatcher.waiting
        requests = (self._dispatcher.in_flight[held.rid] for held in heapq.nsmallest(EXAMINED_REQUESTS, waiting))
        return [Queued(each, None, each.waits_since) for each in requests if waiting.yields_to_priority(each)]

    def _may_leave(self, queued: Queued) -> bool:
        request = queued.request
        is_suspect = self._dispatcher.detector.standing(request) is not SuspectState.FREE
        if request.is_probe or request.is_on_retry or is_suspect or request.priority == NEVER_QUEUED:
            return False
        if queued.load is None:
            return True
        if queued.load.lifecycle.known.worker_type:  # the requests of a decode worker wait for their prefill worker
            return False
        if queued.is_retracted:
            return self._dispatcher.eligibility.migrates_safely(request)
        return request.cause is not Cause.HANDOFF and self._dispatcher.eligibility.may_move(request)

    # ---- reservations --------------------------------------------------------------------------------------------

    def _reserve_for_streams(self) -> None:
        self._reservations.reset(self._groups.router.groups.values())
        for request, group in self._waiting_streams():
            if not (channel := self._groups.channel(group)).reports_progress:
                self._reservations.stream_waits(channel.lifecycle, request.priority)

    def _reserve_for_priority(self, waiting: list[Queued]) -> None:
        """``waiting``: all requests that wait, by priority."""
        loads = self._groups.router.groups
        highest = self._highest_priority_due(waiting)
        self._reservations.priority_waits(highest)
        has_several_priorities = bool(waiting) and waiting[-1].request.priority < highest
        if has_several_priorities:
            self._limit_queues_until = clock.monotonic() + SHORT_QUEUES_S
        elif not len(self._dispatcher.waiting):
            self._limit_queues_until = 0.0
        if clock.monotonic() < self._limit_queues_until:
            by_group = self._dispatcher.journal.by_group()
            for group, load in loads.items():
                started = [entry for entry in by_group[group] if entry.started]
                self._reservations.limit_queue(load.lifecycle, len(started))

    def _highest_priority_due(self, waiting: list[Queued]) -> float:
        """The priority of the first request that has waited for a while, and that several groups could run."""
        if not self._groups.queue_rules.priority_sign or len(self._groups.router.groups) < 2:
            return -math.inf
        due_since = clock.monotonic() - MIN_WAIT_S
        for queued in waiting:
            request = queued.request
            is_due = request.waits_since <= due_since  # the client's wait counts, which a move does not end
            if is_due and self._may_leave(queued) and len(self._dispatcher.eligibility.candidates(request)) > 1:
                return request.priority
        return -math.inf

    # ---- moves ---------------------------------------------------------------------------------------------------

    def _move_some(self) -> bool:
        """Returns whether more requests may have to move."""
        queues = self._queues()
        waiting = sorted(chain(self._held_back(), *queues.values()), key=_start_order)
        self._reserve_for_streams()
        self._reserve_for_priority(waiting)
        targets = Targets(self._groups, self._dispatcher, queues)
        budget = DISPATCH_TOKENS_PER_ITERATION
        streams = Counter(each.load.lifecycle.group for each in waiting if each.load and _is_resuming(each))
        for queued in waiting:
            request = queued.request
            open_groups = targets.open_to(request)
            has_choice = bool(open_groups) or _is_resuming(queued) or self._reservations.may_delay(request.priority)
            if not has_choice or not self._may_leave(queued):
                continue
            if budget <= 0:
                if request.delivered_tokens:  # held requests must not get there before the next portion
                    for load in open_groups:
                        self._reservations.expect(load.lifecycle, request.priority)
                return True
            budget -= self._place(queued, targets, streams)
        return False

    def _place(self, queued: Queued, targets: Targets, streams: Counter[int]) -> int:
        """Move a request, hold it back, or leave it. Returns the cost. ``streams``: how many wait on each group."""
        request, source = queued.request, queued.load
        target = self._capacity_for(queued, targets)
        if source is not None and _is_resuming(queued):
            target = target or self._requeue_stream(queued, source, targets, streams)
            if target is not None:
                streams[source.lifecycle.group] -= 1
        if target is not None:
            if not self._confirm(queued):
                return 0
            self._move(queued, target.lifecycle.group)
            return REQUEST_COST + request.entry.context_tokens
        if source is None or queued.is_retracted or not self._dispatcher.waiting.must_give_way(request, source):
            return 0
        if not self._confirm(queued):
            return 0
        self._move(queued, None)
        return REQUEST_COST

    def _confirm(self, queued: Queued) -> bool:
        """Whether the request still waits. If it has started since the last poll, it may have hung its replica."""
        request, source = queued.request, queued.load
        if source is None or queued.is_retracted or not _needs_offer(request, source):
            return True
        return self._groups.channels[source.lifecycle.group].confirm_reports() and request.is_offered

    def _requeue_stream(
        self, queued: Queued, source: GroupLoad, targets: Targets, streams: Counter[int]
    ) -> GroupLoad | None:
        """Count a stream that no group can run now in a shorter queue, if there is one. Returns that queue's group."""
        target = self._shorter_queue_for(queued, source, streams)
        if target is not None:
            streams[target.lifecycle.group] += 1
            targets.enqueue(target, queued.request)
        return target

    def _move(self, queued: Queued, group: int | None) -> None:
        """``group``: None to hold the request in the frontend."""
        request, source = queued.request, queued.load
        if source is None:
            self._dispatcher.dispatch_held(request, group)
            return
        if queued.is_retracted:
            request.queue_moves = 0
            request.left_queues = {}
        if group is not None:
            request.queue_moves += 1
        request.left_queues[source.lifecycle] = source.ended_requests, _tries(request, source) + 1
        source.lifecycle.dequeue(request.attempt.wire_rid)
        self._dispatcher.relocate(request, queued.cause, group)

    def _capacity_for(self, queued: Queued, targets: Targets) -> GroupLoad | None:
        """The group that should run a request from now on. One that will move shortly may reserve it."""
        request = queued.request
        is_stream = bool(request.delivered_tokens)
        is_early = queued.load is not None and not is_stream and queued.waited_s < MIN_WAIT_S
        goes_first = self._reservations.orders_priorities and not self._reservations.is_outranked(request.priority)
        if is_early and not goes_first:
            return None
        loads = targets.open_to(request)
        if not loads:
            return None
        able = self._able_to_run(queued, loads)
        tried = {load.lifecycle.group for load in able if _tries(request, load)}
        demand = self._dispatcher.demand(request, queued.cause)._replace(tried_groups=tried)
        ranking = self._groups.router.ranking(demand, able)
        target = next((load for load in ranking if targets.would_start(load, request)), None)
        if target is None:
            return None
        due_s = _due_s(queued, demand, target, self._groups.router.traffic)
        if queued.waited_s >= due_s:
            targets.add(target, request)
            return target
        if goes_first and queued.waited_s + MIN_WAIT_S >= due_s:
            targets.capacity(target).keep_for(request)
            self._reservations.expect(target.lifecycle, request.priority - 1)  # priorities are whole numbers
        if is_stream and queued.lacks_place:
            self._reservations.expect(target.lifecycle, request.priority)
        return None

    def _able_to_run(self, queued: Queued, loads: list[GroupLoad]) -> list[GroupLoad]:
        request = queued.request
        # What kept a request waiting may be a limit that no report shows. It holds until a request ends there.
        untried = [load for load in loads if queued.is_retracted or _tries(request, load) < MAX_TRIES]
        if queued.load is None:
            candidates = self._dispatcher.eligibility.candidates_in_role(request)
            able = [load for load in untried if load.lifecycle.group in candidates]
        else:
            able = self._dispatcher.eligibility.able_to_take(request, untried)
        is_stream = bool(request.delivered_tokens)
        return [load for load in able if is_stream or not self._reservations.is_reserved(load, request.priority)]

    def _shorter_queue_for(self, queued: Queued, source: GroupLoad, streams: Counter[int]) -> GroupLoad | None:
        """A group at which fewer ``streams`` wait, and which would give its next place to an unstarted request."""
        request = queued.request
        here = streams[source.lifecycle.group]
        backoff = _backoff(request.queue_moves)
        if queued.waited_s < backoff * (MIN_WAIT_S if here > 1 else STUCK_WAIT_S):
            return None
        full = [load for load in self._groups.router.groups.values() if load.is_full and not load.lifecycle.is_slow]
        able = self._dispatcher.eligibility.able_to_take(request, full)
        there = min((streams[load.lifecycle.group] for load in able), default=here)
        evens_out = there + 1 < here
        if there and not evens_out:
            return None
        demand = self._dispatcher.demand(request, queued.cause)
        shortest = (load for load in able if streams[load.lifecycle.group] == there)
        target = next(self._groups.router.ranking(demand, shortest))
        wait_s = backoff * (MIN_WAIT_S if evens_out else STUCK_WAIT_S)
        return target if queued.waited_s >= wait_s + _lost_prefill_s(request, demand, target) else None


def infer_queue(load: GroupLoad, silent: list[InFlight], retracted: int = 0) -> list[InFlight]:
    """Which requests without output wait at an external worker, which only says how many requests do.

    ``silent``: our requests without output there, in the order of their arrival, which is also the order in which the
    worker starts those of one priority. ``retracted``: how many streams are known to wait too.
    """
    waiting = max(0, max(load.requests_without_place, load.lifecycle.queued_requests) - retracted)
    # A request that is not streamed is silent while it runs, and would lose that work. So it counts only if the
    # worker's other clients cannot account for the queue. For some seconds those include the requests that have left.
    uncertain = len(silent) - (waiting - load.lifecycle.foreign_requests)
    if _makes_offers(load):
        silent = [each for each in silent if not (each.is_withheld and _needs_offer(each, load))]
        uncertain = len(silent)
    queue = [each for at, each in enumerate(silent) if at >= uncertain or each.shows_progress or each.is_offered]
    # The count lacks the latest arrivals, which must not hide a request that has evidently waited for longer.
    passed_over = load.lifecycle.passed_over

    def evidence(request: InFlight) -> tuple[bool, bool, float]:
        is_known_to_wait = request.is_offered or request.attempt.wire_rid in passed_over
        return is_known_to_wait, request.found_group_full, -request.priority

    queue.sort(key=evidence)
    our_share = math.ceil(waiting * load.requests / max(1, load.all_requests))
    return queue[max(0, len(queue) - our_share) :]


def _makes_offers(load: GroupLoad) -> bool:
    """Whether an external worker says which requests wait."""
    report = load.lifecycle.sibling
    return report is not None and report.offered is not None


def _needs_offer(request: InFlight, load: GroupLoad) -> bool:
    """A request that the worker has refused waits in the router."""
    return _makes_offers(load) and request.attempt.wire_rid not in load.lifecycle.waiting_for_capacity


def _has_queue(load: GroupLoad) -> bool:
    return bool(load.lifecycle.queued_requests or load.requests_without_place)


def _head_of(load: GroupLoad, queue: list[Queued]) -> Precedence:
    """Requests that were not examined, as those of other frontends, are taken to have the highest priority."""
    if load.lifecycle.queued_requests > len(queue):
        return math.inf, True
    return max(((each.request.priority, _is_resuming(each)) for each in queue), default=(-math.inf, False))


def _start_order(queued: Queued) -> tuple[float, bool, float]:
    return -queued.request.priority, not queued.request.delivered_tokens, queued.since


def _is_resuming(queued: Queued) -> bool:
    """Whether it is a stream that has not run on its new group yet."""
    return not queued.is_retracted and bool(queued.request.delivered_tokens)


def _waits_since(request: InFlight) -> float:
    """For an unstarted request, the time in the frontend's queue counts too. Only a move begins a new wait."""
    if request.queue_moves or request.delivered_tokens or request.is_probe:
        return request.attempt.sent_at
    return request.waits_since


def _tries(request: InFlight, load: GroupLoad) -> int:
    """How often the request has left a busy group's queue since another request last ended there."""
    ended_requests, tries = request.left_queues.get(load.lifecycle, (0, 0))
    return tries if load.requests and ended_requests == load.ended_requests else 0


def _backoff(moves: int) -> float:
    return 2.0 ** min(moves, 16)


def _due_s(queued: Queued, demand: Demand, target: GroupLoad, traffic: Traffic) -> float:
    """How long a request waits before it moves to a group that can run it."""
    if queued.load is None:
        return 0.0
    request = queued.request
    moves = 0 if queued.is_retracted else request.queue_moves
    # Once the wait has cost as much as the prefill would, waiting on risks more than it can save.
    prefill_s = _lost_prefill_s(request, demand, target)
    if request.delivered_tokens and queued.lacks_place:
        return MIN_WAIT_S if moves else min(prefill_s, MIN_WAIT_S)
    if not request.delivered_tokens:
        prefill_s *= miss_factor(traffic, target)
    # One move in vain may be due to an old report, so the next one comes sooner.
    has_moved_in_vain = moves > 0 and not queued.lacks_place
    backoff = _backoff(moves - 1) / 2 if has_moved_in_vain else 1
    return MIN_WAIT_S * backoff + prefill_s


def _lost_prefill_s(request: InFlight, demand: Demand, target: GroupLoad) -> float:
    """How much longer the request's prefill takes on ``target``."""
    cached_blocks = target.lifecycle.prompts.matched(demand.blocks)
    cached_there = demand.context_tokens - prefill_tokens(demand, target, cached_blocks)
    lost_tokens = max(0.0, request.cached_tokens_on_group - cached_there)
    return tail_cost(lost_tokens, request.cached_tokens_on_group) * target.speed.prefill_token_s
