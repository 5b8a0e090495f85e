"""Corrects the placement of queued requests, as after a crash, a restart or a scale-up. It keeps two rules:

1. No request waits while a group could run it.
2. A stream that has begun goes before unstarted requests of equal or lower priority (`core.reservations`).

Placement is an estimate, and only a group's own limits make a request wait. So requests queue in the schedulers, under
SGLang's rules, and the frontend moves them afterwards. A move is no failover: it counts against no limit of the
request, and suspects nobody.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from sglang_kevlar.core import clock
from sglang_kevlar.core.blame import Standing
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import DISPATCH_TOKENS_PER_ITERATION, REQUEST_COST, Dispatcher
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.prefill_time import Prefill
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.routing import GroupLoad

#: How long a request waits before it moves to a free place. A stream that certainly has no place waits this long at
#: most. If the request may be about to start, each move doubles its wait, up to the second limit.
MIN_WAIT_S, MAX_WAIT_S = 0.5, 8.0
#: How long a stream is first in its queue before it tries another full group, since the responses ahead of it may be
#: endless. Each move doubles this wait.
STUCK_WAIT_S = 4.0


class Queued(NamedTuple):
    request: InFlight
    load: GroupLoad
    #: True if --max-running-requests keeps the request waiting. Otherwise it may start with the next batch.
    lacks_place: bool


class Rebalancer:
    def __init__(self, groups: ConnectedGroups, dispatcher: Dispatcher[Any], lock: asyncio.Lock) -> None:
        """``lock``: `Failover.lock`."""
        self._groups = groups
        self._dispatcher = dispatcher
        self._reservations = dispatcher.reservations
        self._lock = lock
        self._next_measurement = 0.0

    async def poll(self) -> None:
        """Move what should move now. Many requests move in portions, as they leave the hold queue."""
        self._measure_prefills()
        self._count_foreign_requests()
        while self._is_unbalanced():
            async with self._lock:
                if not self._move_some():
                    return
            await asyncio.sleep(0)
        self._renew_reservations()

    def _measure_prefills(self) -> None:
        if (now := clock.monotonic()) >= self._next_measurement:
            self._next_measurement = now + MIN_WAIT_S
            for channel in self._groups.channels.values():
                channel.lifecycle.prefill_time.on_load_reports(channel.rank_loads())

    def _count_foreign_requests(self) -> None:
        """Other frontends may fill a group that we share with them. An external worker's source counts by itself."""
        for group, load in self._groups.router.groups.items():
            channel = self._groups.channels[group]
            is_shared = channel.remote or self._dispatcher.journal.mark
            if channel.reports_progress and is_shared and (report := channel.load()) is not None:
                load.recent_requests.append(load.requests)
                total = report.num_running_reqs + report.num_waiting_reqs
                is_full = 0 < load.places <= total
                load.lifecycle.foreign_requests = max(0, total - max(load.recent_requests)) if is_full else 0

    def _is_unbalanced(self) -> bool:
        loads = self._groups.router.groups.values()
        if not any(load.is_overfull for load in loads):
            return False
        return (len(loads) > 1 and any(load.has_place for load in loads)) or any(self._waiting_streams())

    def _waiting_streams(self) -> Iterator[tuple[InFlight, int]]:
        """The migrated streams that wait for their new group to start them, each with that group."""
        for rid in self._dispatcher.redirected:
            request = self._dispatcher.in_flight[rid]
            if (attempt := request.entry.attempt) is None or not request.delivered_tokens:
                continue
            if not request.entry.had_token or self._groups.channels[attempt.group].awaits_output(attempt.wire_rid):
                yield request, attempt.group

    def _renew_reservations(self) -> None:
        self._reservations.reset(self._groups.router.groups.values())
        for request, group in self._waiting_streams():
            if not (channel := self._groups.channels[group]).reports_progress:
                self._reservations.stream_waits(channel.lifecycle, request.priority)

    def _move_some(self) -> bool:
        """Returns whether more requests may have to move."""
        self._renew_reservations()
        loads, budget = self._groups.router.groups, DISPATCH_TOKENS_PER_ITERATION
        silent = self._dispatcher.journal.without_output()
        for request, group in self._waiting_streams():
            if request.entry.had_token and not request.entry.is_progress_presumed:
                silent.setdefault(group, []).append(request.entry)
        # Without any free place, there is nothing to do for a queue in which no stream waits.
        has_place = any(load.has_place for load in loads.values())
        with_streams = {group for _, group in self._waiting_streams()}
        overfull = [group for group, load in loads.items() if load.is_overfull and (has_place or group in with_streams)]
        queued = [each for group in overfull for each in self._queued_on(loads[group], silent.get(group, []))]
        queued.sort(key=lambda each: _start_order(each.request))
        sources = {each.load.lifecycle.group for each in queued}
        free = [load for group, load in loads.items() if load.has_place and group not in sources]
        streams = Counter(each.load.lifecycle.group for each in queued if each.request.delivered_tokens)
        for each in filter(self._may_leave, queued):
            request, source = each.request, each.load.lifecycle
            if budget <= 0 and request.delivered_tokens:  # held requests must not get there before the next portion
                for load in free:
                    self._reservations.expect_stream(load.lifecycle, request.priority)
            if budget <= 0:
                return True
            target = self._free_place_for(each, free)
            if target is None and request.delivered_tokens:
                target = self._shorter_queue_for(each, loads.values(), streams)
            if target is not None:
                if request.delivered_tokens:
                    streams[source.group] -= 1
                    streams[target.lifecycle.group] += target.is_full
                self._dispatcher.move(request, target.lifecycle.group)
                free = [load for load in free if load.has_place]
                budget -= request.entry.context_tokens
            elif not request.delivered_tokens and self._reservations.would_delay(each.load, request.priority):
                self._dispatcher.hold_back(request)
            else:
                continue
            source.queued_requests = max(0, source.queued_requests - 1)
            budget -= REQUEST_COST
        return False

    def _queued_on(self, load: GroupLoad, silent: list[Entry]) -> list[Queued]:
        """Those of a group's requests without output that wait in its queue, in the order in which they will start."""
        requests = [self._dispatcher.in_flight[entry.rid] for entry in silent]
        if self._groups.channels[load.lifecycle.group].reports_progress:
            queue = sorted((request for request in requests if not request.entry.started), key=_start_order)
        else:
            queue = infer_queue(load, requests)
        with_place = len(queue) - load.requests_without_place
        return [Queued(request, load, position >= with_place) for position, request in enumerate(queue)]

    def _may_leave(self, queued: Queued) -> bool:
        request = queued.request
        is_suspect = self._dispatcher.judge.standing(request) is not Standing.FREE
        is_placed_on_purpose = request.is_probe or request.is_on_retry or is_suspect or request.is_handed_off
        # The requests of a decode worker wait for their prefill worker.
        waits_for_prefill = bool(queued.load.lifecycle.known.worker_type)
        return not (is_placed_on_purpose or waits_for_prefill) and self._dispatcher.may_move(request)

    def _free_place_for(self, queued: Queued, free: list[GroupLoad]) -> GroupLoad | None:
        """The one of ``free`` to which a request should move now. A stream that will move shortly reserves it."""
        request, is_stream = queued.request, bool(queued.request.delivered_tokens)
        if not free or (not is_stream and _waited_s(request) < MIN_WAIT_S):
            return None
        targets = [
            load
            for load in self._dispatcher.able_to_take(request, free)
            if has_room(load, queued.load, request.entry.reserved_tokens)
            and (is_stream or self._reservations.admits(load, request.priority))
        ]
        targets.sort(key=lambda load: (load.lifecycle.slowdown, load.kv_share))
        for load in targets:
            # Once the wait has cost as much as the prefill would, waiting on risks more than it can save.
            prefill_s = _lost_prefill_s(request, queued.load, load)
            if is_stream and queued.lacks_place:
                due_s = MIN_WAIT_S if request.entry.moves else min(prefill_s, MIN_WAIT_S)
            elif queued.lacks_place:
                due_s = MIN_WAIT_S + prefill_s
            else:
                due_s = min(_with_backoff(MIN_WAIT_S, request), MAX_WAIT_S) + prefill_s
            if _waited_s(request) >= due_s:
                return load
        if targets and is_stream and queued.lacks_place:
            self._reservations.expect_stream(targets[0].lifecycle, request.priority)
        return None

    def _shorter_queue_for(self, queued: Queued, loads: Iterable[GroupLoad], streams: Counter[int]) -> GroupLoad | None:
        """A group at which fewer ``streams`` wait, and which would give its next place to an unstarted request."""
        request, here = queued.request, streams[queued.load.lifecycle.group]
        if _waited_s(request) < _with_backoff(MIN_WAIT_S if here > 1 else STUCK_WAIT_S, request):
            return None
        full = [load for load in loads if not load.fits(request.entry.reserved_tokens) and not load.lifecycle.is_slow]
        able = self._dispatcher.able_to_take(request, full)
        if (target := min(able, key=lambda load: streams[load.lifecycle.group], default=None)) is None:
            return None
        if (there := streams[target.lifecycle.group]) + 1 < here:
            wait_s = MIN_WAIT_S
        elif not there:
            wait_s = STUCK_WAIT_S
        else:
            return None
        is_due = _waited_s(request) >= _with_backoff(wait_s, request) + _lost_prefill_s(request, queued.load, target)
        return target if is_due else None


def infer_queue(load: GroupLoad, silent: list[InFlight]) -> list[InFlight]:
    """Which requests wait at an external worker, which only says how many do.

    ``silent``: our requests without output there, in the order of their arrival, which is also the order in which the
    worker starts those of one priority.
    """
    waiting = max(load.requests_without_place, load.lifecycle.queued_requests)
    # A request that is not streamed is silent while it runs, and would lose that work. So it counts only if the
    # worker's other clients cannot account for the queue. For some seconds those include the requests that have left.
    uncertain = len(silent) - (waiting - load.lifecycle.foreign_requests)
    queue = [each for at, each in enumerate(silent) if at >= uncertain or each.shows_progress]
    queue.sort(key=lambda request: (request.found_group_full, -request.priority))
    our_share = -(-waiting * load.requests // (load.all_requests or 1))
    return queue[max(0, len(queue) - our_share) :]


def has_room(target: GroupLoad, source: GroupLoad, tokens: int) -> bool:
    """Whether a group with a free place and an empty queue should take a request of ``tokens`` from ``source``.

    A prefix that requests share counts once for each of them, so a group may have free KV although none seems to be.
    """
    is_emptier = (target.tokens + tokens) * source.capacity_tokens <= (source.tokens - tokens) * target.capacity_tokens
    return target.takes(tokens) or is_emptier


def _start_order(request: InFlight) -> tuple[float, bool]:
    return -request.priority, not request.delivered_tokens


def _waited_s(request: InFlight) -> float:
    assert request.entry.attempt is not None
    return clock.monotonic() - request.entry.attempt.sent_at


def _with_backoff(wait_s: float, request: InFlight) -> float:
    return wait_s * 2.0 ** min(request.entry.moves, 16)


def _lost_prefill_s(request: InFlight, source: GroupLoad, target: GroupLoad) -> float:
    """How much longer the request's prefill takes on ``target``."""
    lost_tokens = request.cached_tokens_on_group - BLOCK * target.prompts.matched(request.blocks)
    measured = target if target.lifecycle.prefill_time.token_s else source  # a new group has prefilled nothing yet
    return measured.lifecycle.prefill_time.seconds(Prefill(max(0, lost_tokens)))
