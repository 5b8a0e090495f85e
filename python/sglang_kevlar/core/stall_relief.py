"""Decides which requests leave a stalled group, and where they go. `core.drain` moves them.

The stall may end by itself, and one of the requests may have caused it. So these rules bound the harm of a move:

* A request that may be the cause stays (`PoisonDetector.may_be_relieved`).
* A request that would lose something waits longer (`_patience_s`).
* Each group gets less prefill time than the stall has lasted.
* A group that has been quiet itself takes nothing, because it may pause for the same reason.

A full group takes requests too, unless it is borrowed. Streams are first in its queue, as after a crash.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from typing import Any

from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.placement import Cause, prefill_tokens
from sglang_kevlar.core.prefill_time import tail_cost
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.stall import LONG_STALL_S, MIN_STALL_S, Stall

#: The moves may cost a group this share of the stall in prefill time. Its own streams decode in the rest.
PREFILL_SHARE = 2 / 3
#: A group takes no requests if it has been quiet for this share of the stall.
QUIET_SHARE = 0.5
#: A stream keeps its place this long if it would only queue elsewhere, and a request that stays would take that place.
CONTESTED_PLACE_S = 5.0
#: Seconds between two rounds of moves. Each round is a failover in the status and the metrics.
ROUND_INTERVAL_S = 1.0
#: A round ends when so many requests have exceeded a group's prefill time, which bounds its work.
MAX_MISFITS = 32


class StallRelief:
    """The moves away from one group, during one stall."""

    def __init__(self, source: Channel, dispatcher: Dispatcher[Any], now: float) -> None:
        self._source = source
        self._dispatcher = dispatcher
        self.stall = source.lifecycle.watch.stall or _reported_stall(source.lifecycle, now)
        #: the seconds of prefill that the moves have cost each group
        self._spent_s: defaultdict[GroupLifecycle, float] = defaultdict(float)
        #: kept, because finding one may derive a grammar, and a stalled request does not change
        self._resume_kinds: dict[tuple[InFlight, Channel], ResumeKind] = {}
        self._next_round_at = now

    def plan(self, now: float) -> dict[InFlight, int]:
        """The requests that leave now, each with its new group. Their cost counts as spent."""
        stalled_s = now - self.stall.since
        if now < self._next_round_at or not (healthy := self._healthy_groups(stalled_s, now)):
            return {}
        on_source = self._dispatcher.requests_on(self._source.group, self._source.epoch)
        # Streams go first, and among them the shortest, which frees the most clients for the prefill time.
        on_source.sort(key=lambda each: (not each.delivered_tokens, -each.priority, each.entry.context_tokens))
        leavers = dict.fromkeys(filter(self.may_leave, on_source))
        has_rivals = any(not each.entry.had_token and each not in leavers for each in on_source)
        # A worker with siblings has lent what they would run at once. A pause under overload is soon over.
        is_pod = self._source.lifecycle.sibling is not None
        is_contested = has_rivals or self._source.lifecycle.foreign_requests > 0
        keeps_places = stalled_s < CONTESTED_PLACE_S and (is_contested or is_pod)
        targets: dict[InFlight, int] = {}
        misfits = 0
        for request in leavers:
            if misfits >= MAX_MISFITS and request.delivered_tokens:
                continue
            if (target := self._target_for(request, healthy, stalled_s)) is None:
                continue
            if keeps_places and (request.entry.had_token or is_pod) and _would_queue(request, target):
                continue
            cost_s = self._added_prefill_s(request, target)
            if self._spent_s[target.lifecycle] + cost_s > PREFILL_SHARE * stalled_s:
                misfits += 1
                continue
            self._spent_s[target.lifecycle] += cost_s
            target.add(request.entry.reserved_tokens, request.adapter)
            target.prefills_end_at = max(target.prefills_end_at, now) + cost_s
            targets[request] = target.lifecycle.group
        if targets:
            self._next_round_at = now + ROUND_INTERVAL_S
        return targets

    def _healthy_groups(self, stalled_s: float, now: float) -> dict[int, GroupLoad]:
        """Copies, to which a plan adds its requests."""
        return {
            group: copy.copy(load)
            for group, load in self._dispatcher.groups.takers().items()
            if not load.lifecycle.suspicions and load.lifecycle.watch.quiet.recent_s(now) < QUIET_SHARE * stalled_s
        }

    def may_leave(self, request: InFlight) -> bool:
        is_movable = not request.is_probe and self._dispatcher.eligibility.may_move(request)
        return is_movable and self._dispatcher.detector.may_be_relieved(request, self.stall)

    def _target_for(self, request: InFlight, healthy: dict[int, GroupLoad], stalled_s: float) -> GroupLoad | None:
        eligibility = self._dispatcher.eligibility
        able = eligibility.supporting(request, eligibility.candidates_in_role(request))
        loads = [load for group, load in healthy.items() if group in able]
        loads = [load for load in loads if not load.lifecycle.known.is_borrowed or _has_capacity(load, request)]
        target = next(self._dispatcher.ranking(request, Cause.FAILOVER, loads), None)
        if target is None or stalled_s < self._patience_s(request, target):
            return None
        return target

    def _patience_s(self, request: InFlight, target: GroupLoad) -> float:
        """How long the stall has to last before the request moves to ``target``."""
        match self._resume_kind(request, self._dispatcher.groups.channel(target.lifecycle.group)):
            case ResumeKind.EXACT:
                return 0.0
            case ResumeKind.APPROXIMATE:
                return LONG_STALL_S
            case ResumeKind.RESTART:
                return max(LONG_STALL_S, self.stall.since - request.attempt.sent_at)  # what it would lose
            case ResumeKind.UNSAFE:
                return math.inf

    def _resume_kind(self, request: InFlight, target: Channel) -> ResumeKind:
        if not request.delivered_tokens:
            loses_work = request.entry.had_token and not request.migrates_without_loss
            return ResumeKind.RESTART if loses_work else ResumeKind.EXACT
        if (request, target) not in self._resume_kinds:
            self._resume_kinds[request, target] = self._resume_kind_of_stream(request, target)
        return self._resume_kinds[request, target]

    def _resume_kind_of_stream(self, request: InFlight, target: Channel) -> ResumeKind:
        # An external worker has not sent all that an exact group needs to resume such a request.
        changes_kind = target.lifecycle.known.exact and not self._source.lifecycle.known.exact
        if changes_kind and request.needs_exact_group:
            return ResumeKind.UNSAFE
        return max(request.resume_kind, target.resume_kind(request))

    def _added_prefill_s(self, request: InFlight, target: GroupLoad) -> float:
        """A request that has not run needs its prefill anyway, and loses only what its group had cached."""
        demand = self._dispatcher.demand(request, Cause.FAILOVER)
        tokens = prefill_tokens(demand, target, target.lifecycle.prompts.matched(demand.blocks))
        if not request.delivered_tokens and not request.entry.had_token:
            tokens = max(0.0, tokens - (demand.context_tokens - request.cached_tokens_on_group))
        token_s = max(target.speed.prefill_token_s, target.lifecycle.prefill_time.usual_token_s)
        return tail_cost(tokens, demand.context_tokens) * token_s


def _would_queue(request: InFlight, target: GroupLoad) -> bool:
    return target.is_full or not target.can_run(request.entry.reserved_tokens, request.adapter)


def _has_capacity(load: GroupLoad, request: InFlight) -> bool:
    return load.can_run(request.entry.reserved_tokens, request.adapter)


def _reported_stall(lifecycle: GroupLifecycle, now: float) -> Stall:
    """Another host says that its group has stalled, but not since when. A lender does not say where either."""
    since = now - MIN_STALL_S
    if Symptom.DETOKENIZER_STALLED in lifecycle.watch.symptoms:
        return Stall(since, since, site="detokenizer")
    if Symptom.STALLED_OUTSIDE_PASS in lifecycle.watch.symptoms or lifecycle.known.is_borrowed:
        return Stall(since, since, intake_since=since - LONG_STALL_S)
    return Stall(since, since)
