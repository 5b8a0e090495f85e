"""Moves requests that are queued on a full group to a group with capacity, as after a restart or a scale-up.

Placement is an estimate, and only a group's own limits make a request wait. So requests queue in the schedulers, under
SGLang's rules, and the frontend corrects the placement afterwards. A move is no failover: it counts against no limit of
the request, and suspects nobody.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import DISPATCH_TOKENS_PER_ITERATION, REQUEST_COST, Dispatcher
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.routing import GroupLoad, role_for

#: How long a request waits before its first move. Each further move takes twice as long, so none moves for ever.
MIN_WAIT_S = 0.5
#: converts the KV that a move gives up into time; assumed, and not measured on the hardware
PREFILL_TOKENS_PER_S = 10_000


class Rebalancer:
    def __init__(self, groups: ConnectedGroups, dispatcher: Dispatcher[Any], lock: asyncio.Lock) -> None:
        """``lock``: `Failover.lock`."""
        self._groups = groups
        self._dispatcher = dispatcher
        self._lock = lock

    async def poll(self) -> None:
        """Move what should move now. Many requests move in portions, as they leave the hold queue."""
        while self._is_unbalanced():
            async with self._lock:
                if not self._move_some():
                    return
            await asyncio.sleep(0)

    def _is_unbalanced(self) -> bool:
        loads = self._groups.router.groups.values()
        return len(loads) > 1 and any(load.is_overfull for load in loads) and any(load.has_place for load in loads)

    def _move_some(self) -> bool:
        """Returns whether more requests may have to move."""
        now, budget, loads = clock.monotonic(), DISPATCH_TOKENS_PER_ITERATION, self._groups.router.groups
        if self._dispatcher.trials.alone(now):
            return False
        queues = {group: self._queued_on(load) for group, load in loads.items() if load.is_overfull}
        queued = [(request, loads[group]) for group, queue in queues.items() for request in queue]
        # Streams that have begun go first. Each queue is in the order of arrival, which the sort keeps.
        queued.sort(key=lambda pair: not pair[0].delivered_tokens)
        free = [load for group, load in loads.items() if not queues.get(group)]
        for request, source in queued:
            if not (free := [load for load in free if load.has_place]):
                break
            if (target := min(self._targets(request, source, free, now), key=_busy, default=None)) is not None:
                source.lifecycle.queued_requests = max(0, source.lifecycle.queued_requests - 1)
                self._dispatcher.move(request, target.lifecycle.group)
                if (budget := budget - request.entry.context_tokens - REQUEST_COST) <= 0:
                    return True
        return False

    def _queued_on(self, load: GroupLoad) -> list[InFlight]:
        """The requests that wait in a group's queue, in the order of their arrival."""
        lifecycle, dispatcher = load.lifecycle, self._dispatcher
        entries = dispatcher.journal.running_on(lifecycle.group, lifecycle.epoch)
        if self._groups.channels[lifecycle.group].reports_progress:
            return [dispatcher.in_flight[entry.rid] for entry in entries if not entry.started]
        # An external worker does not say which requests wait, only how many. It starts them in order, and those of
        # its other clients take their share of the queue.
        count = max(load.requests_without_place, lifecycle.queued_requests) * load.requests // (load.all_requests or 1)
        silent = [entry for entry in entries if not entry.had_token or entry.is_progress_presumed]
        return [dispatcher.in_flight[entry.rid] for entry in silent[max(0, len(silent) - count) :]]

    def _targets(self, request: InFlight, source: GroupLoad, free: list[GroupLoad], now: float) -> Iterator[GroupLoad]:
        """Those of ``free`` to which a queued request should move now."""
        entry, dispatcher, channels = request.entry, self._dispatcher, self._groups.channels
        assert entry.attempt is not None
        is_placed_on_purpose = request.is_probe or request.retry is not None or entry.suspect or request.is_handed_off
        # The requests of a decode worker wait for their prefill worker.
        if is_placed_on_purpose or source.lifecycle.known.worker_type or not dispatcher.may_move(request):
            return
        if (overdue_s := now - entry.attempt.sent_at - MIN_WAIT_S * 2**entry.moves) < 0:
            return
        able = self._groups.router.with_weights(dispatcher.weights_for(entry), role_for(entry))
        if dispatcher.journal.other_weights is not None and dispatcher.may_switch_weights(request):
            able |= self._groups.router.with_weights(dispatcher.journal.weights, role_for(entry))
        for load in free:
            group = load.lifecycle.group
            # A request that one group has accepted may not be fit for another kind of group, or for a network.
            is_alike = load.lifecycle.known.exact >= source.lifecycle.known.exact
            is_alike &= channels[group].remote <= channels[entry.attempt.group].remote
            if group in able and is_alike and has_room(load, source, entry.reserved_tokens):
                # Once the wait has cost as much as the prefill would, waiting on risks more than it can save.
                lost_tokens = request.cached_tokens_on_group - BLOCK * load.prompts.matched(request.blocks)
                if overdue_s >= lost_tokens / PREFILL_TOKENS_PER_S:
                    yield load


def has_room(target: GroupLoad, source: GroupLoad, tokens: int) -> bool:
    """Whether a group with a free place and an empty queue should take a request of ``tokens`` from ``source``.

    A prefix that requests share counts once for each of them, so a group may have free KV although none seems to be.
    """
    is_emptier = (target.tokens + tokens) * source.capacity_tokens <= (source.tokens - tokens) * target.capacity_tokens
    return target.takes(tokens) or is_emptier


def _busy(load: GroupLoad) -> float:
    return load.tokens / (load.capacity_tokens or 1)
