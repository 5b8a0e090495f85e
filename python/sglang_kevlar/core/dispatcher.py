"""Knows where each request is: on one worker group, or in the hold queue. The journal records which.

A request enters by `Dispatcher.open_entry`, `add` and `place`. It leaves by `Dispatcher.close`, after its last output,
its abort or its refusal. No method here waits.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Generic, TypeVar

from sglang_kevlar.core import clock
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.blame import Conviction, Judge, Standing
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.context_limits import ContextNeed, with_context
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import CannotSendError, Channel
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.interfaces import Abort, Clients, RequestEvents, RequestHooks
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.poison_cache import PoisonCache
from sglang_kevlar.core.queue_rules import DISPLACED, NEVER_QUEUED, QUEUE_FULL, WAITING_TIMEOUT
from sglang_kevlar.core.reservations import Reservations
from sglang_kevlar.core.routing import role_for
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.trials import SuspectTrials
from sglang_kevlar.core.weights_name import WeightsName, may_be_same

RequestT = TypeVar("RequestT", bound=InFlight)

logger = logging.getLogger(__name__)

#: Held requests are dispatched in portions, so that other streams get their tokens in between. One portion has this
#: many context tokens, which take some milliseconds. Sending a request costs as much as ``REQUEST_COST`` tokens besides
#: its own.
DISPATCH_TOKENS_PER_ITERATION = 300_000
REQUEST_COST = 8192
#: how many held requests, or sub-requests of a batch, are ended in one loop iteration
ABORTS_PER_ITERATION = 128
#: with --hold-timeout 0, how long a request that was held back may take to be dispatched
MIN_HELD_BACK_GRACE_S = 1.0
#: A request that this many groups have refused to resume tries no further one, and returns to its origin.
MAX_REFUSALS = 3
#: an exception's text may repeat a whole prompt
MAX_MESSAGE_LENGTH = 500

NOT_SERVED = "the weights that it began with are no longer served"
WEIGHTS_REPLACED = "the model's files were replaced, and no worker group serves the weights on which it began"


@dataclass(eq=False, repr=False)
class Dispatcher(Generic[RequestT]):
    """Admits requests, holds those that no group can take, sends them to groups, migrates them, and ends them."""

    args: FailoverSettings
    journal: Journal
    groups: ConnectedGroups
    clients: Clients
    events: RequestEvents
    hooks: Sequence[RequestHooks]
    make_abort: type[Abort]
    #: `Failover.spawn`; see `Failover` for the other fields
    spawn: Callable[[Coroutine[Any, Any, None]], None]

    def __post_init__(self) -> None:
        #: has the same keys as the journal
        self.in_flight: dict[str, RequestT] = {}
        self.hold = HoldQueue(self.args, self._queue_key)
        self.judge = Judge(self.args, self.journal)
        self.trials = SuspectTrials(self.judge)
        self.reservations = Reservations()
        #: when requests were last held back for `reservations` or `trials`; --hold-timeout counts from then
        self._held_back_at = float("-inf")
        self.poison_cache = PoisonCache()
        #: ids of the requests in flight that have migrated
        self.redirected: set[str] = set()
        #: calls that have not ended, and of which at least one request was opened
        self.calls: set[Call] = set()
        #: whether `_pump_rest` is running
        self._pumping = False
        #: paces requests that end together: those that are held, and the sub-requests of a batch
        self._endings = PerIterationLimiter(ABORTS_PER_ITERATION)

    # ---- new requests --------------------------------------------------------------------------------------------

    def open_entry(
        self,
        rid: str,
        *,
        prompt_tokens: int,
        max_new_tokens: int,
        non_resumable_reason: str | None,
        bound_to: int | None,
        pinned_group: int | None,
        call: Call | None,
    ) -> Entry:
        """Open the journal entry of a request (see `Entry`), with the weights of its ``call``."""
        namesake = self.in_flight.get(rid)
        if namesake is not None and namesake.ended:
            self.close(namesake.entry)
        if call is not None and call.weights is None:
            pinned = None if pinned_group is None else self.groups.router.groups.get(pinned_group)
            call.weights = self.journal.weights if pinned is None else pinned.lifecycle.weights
            self.calls.add(call)
        weights = None if call is None else call.weights
        return self.journal.open(rid, prompt_tokens, max_new_tokens, non_resumable_reason, weights, bound_to)

    def add(self, request: RequestT, is_probe: bool) -> None:
        """Track the request of an entry that was just opened."""
        if not is_probe:
            request.waits_since = clock.monotonic()
        self.in_flight[request.entry.rid] = request
        if request.outcome is not None:
            request.outcome.rids[request.entry.rid] = None

    def find(self, wire_rid: str, channel: Channel) -> RequestT | None:
        """The request that a message on this channel is about; None if that attempt has ended."""
        entry = self.journal.entry_of_attempt(wire_rid, channel.group, channel.epoch)
        return None if entry is None else self.in_flight[entry.rid]

    def place(self, request: RequestT, pinned_group: int | None = None) -> None:
        """Dispatch a new request, hold it, or refuse it."""
        entry, call = request.entry, request.call
        if call is not None and call.refused:
            self._refuse_soon(request, Failure(500, f"request {entry.rid}: {NOT_SERVED}", "weights"))
        elif (told := self.poison_cache.find(request.digest, clock.monotonic())) is not None:
            again = f"request {entry.rid} is not tried, because an equal one ended a worker group. {told}"
            self._refuse_soon(request, Failure(500, again, "poison"))
        elif entry.bound_to is not None:
            self._dispatch(request, entry.bound_to)
        elif pinned_group is not None and pinned_group in self.groups.router.groups:
            self._dispatch(request, pinned_group)
        elif self._is_shed(request):
            self._refuse_soon(request, QUEUE_FULL)
        elif self.is_served(entry) and self._is_next(request) and not self._is_held_back(request):
            # Even if the group is full: its queue has SGLang's priorities, limits and metrics (`core.rebalance`).
            self._dispatch(request, self._choose(request))
        else:
            self._hold_new(request)

    def _is_shed(self, request: RequestT) -> bool:
        # Without priorities or waiting streams, requests wait only in the groups' queues, which have their own limits.
        may_be_held = bool(self.groups.queue_rules.priority_sign or self.reservations)
        return may_be_held and request.priority != NEVER_QUEUED and self.sheds(request.priority)

    def sheds(self, priority: float, waiting_elsewhere: int = 0) -> bool:
        """Apply --max-queued-requests to all queues together. As in SGLang, a request that finds them full displaces
        the last one of lower priority, or is to be refused. Migrated requests do not count."""
        if (max_queued := self.groups.queue_rules.max_queued) is None:
            return False
        loads = self.groups.router.groups.values()
        in_groups = sum(max(load.lifecycle.queued_requests, load.requests_without_place) for load in loads)
        if not 0 < (limit := max_queued * len(loads)) <= len(self.hold) + in_groups + waiting_elsewhere:
            return False
        waiting = [each for each in self.in_flight.values() if self._is_queued(each) and not each.entry.redirects]
        if len(waiting) + waiting_elsewhere < limit:
            return False
        if not waiting or (last := min(reversed(waiting), key=lambda each: each.priority)).priority >= priority:
            return True
        self.refuse(last, DISPLACED, aborts=True)
        return False

    def _is_queued(self, request: RequestT) -> bool:
        """Whether a client's request waits for its first start, here or in a group."""
        entry = request.entry
        if request.is_probe or request.priority == NEVER_QUEUED or request.delivered_tokens or entry.ever_started:
            return False
        if entry.attempt is None:
            return entry.rid in self.hold
        if self._channel_of(request).reports_progress:
            return not entry.started
        return request.found_group_full and not entry.had_token

    def _hold_new(self, request: RequestT) -> None:
        """A full hold queue refuses the request, or displaces one of lower priority."""
        rid, limit = request.entry.rid, self.args.hold_queue
        # A batch may have more prompts than the queue has places, and would fail as a whole.
        if len(self.hold) >= limit and not (request.call and request.call.requests):
            displaced = None if request.priority == NEVER_QUEUED else self.hold.displaced_by(request.priority)
            refused = rid if displaced is None else displaced.rid
            full = f"request {refused}: the hold queue is full ({limit} requests, see --hold-queue)"
            self._refuse_soon(self.in_flight[refused], Failure(503, full, "queue_full", RETRY_AFTER_S))
            if displaced is None:
                return
            self._release(refused)
        self.hold.hold(rid, clock.monotonic(), redirected=False, priority=request.priority)
        self.events.held(rid)

    def _hold_accepted(self, request: RequestT) -> None:
        """No limit refuses a request that was accepted before. There are never more of those than were in flight."""
        rid, is_stream = request.entry.rid, bool(request.delivered_tokens)
        self.hold.hold(rid, clock.monotonic(), redirected=True, priority=request.priority, is_stream=is_stream)

    def place_first(self, request: RequestT) -> None:
        """Dispatch a request ahead of all new ones: a frontend that was lost had accepted it."""
        self._hold_accepted(request)
        self.pump()

    def requests_on(self, group: int, epoch: int) -> list[RequestT]:
        return [self.in_flight[entry.rid] for entry in self.journal.running_on(group, epoch)]

    def _channel_of(self, request: InFlight) -> Channel:
        return self.groups.channels[request.attempt.group]

    def may_migrate(self, request: RequestT) -> bool:
        """Whether a running request may migrate now: its client still waits, and another group can resume it."""
        wanted = not request.ended and not request.abort_requested
        return wanted and self.journal.is_migratable(request.entry)

    def may_move(self, request: RequestT) -> bool:
        """Whether a request that has no output from its group yet can go to another one instead."""
        return request.may_be_sent_again and self.may_migrate(request)

    def migrates_safely(self, request: RequestT) -> bool:
        """Whether a running request keeps its progress in a migration, and risks no error."""
        is_exact = self._channel_of(request).lifecycle.known.exact or not self._needs_exact_group(request)
        return is_exact and request.resumes_reliably and self.may_migrate(request)

    def able_to_take(self, request: RequestT, loads: Sequence[GroupLoad]) -> list[GroupLoad]:
        """Those of ``loads`` that could run a request in place of its group."""
        if not loads:
            return []
        entry, router, source = request.entry, self.groups.router, self._channel_of(request)
        able = router.in_role(entry, router.with_weights(self.weights_for(entry)))
        if self.journal.other_weights is not None and self.may_switch_weights(request):
            able |= router.in_role(entry, router.with_weights(self.journal.weights))
        able = self.supporting(request, able)
        able.pop(source.group, None)
        # A request that one group has accepted may not be fit for another kind of group, or for a network.
        return [
            load
            for load in loads
            if load.lifecycle.group in able
            and load.lifecycle.known.exact >= source.lifecycle.known.exact
            and self.groups.channels[load.lifecycle.group].remote <= source.remote
        ]

    # ---- suspects ------------------------------------------------------------------------------------------------

    def convict(self, conviction: Conviction) -> None:
        """Refuse a poison request, and equal requests for a while."""
        request, failure = self.in_flight[conviction.request.entry.rid], conviction.failure
        digest = request.digest()
        self.poison_cache.add(digest, failure.message, clock.monotonic())
        for hook in self.hooks:
            hook.on_poison(digest, failure.message, conviction.epochs)
        self.refuse(request, failure)

    def follow_verdicts(self) -> None:
        """Free the held suspects that are cleared, and hold back those that need a trial by now."""
        self.hold.queue_key_changed(self.trials.review())

    def _spares_last_group(self, entry: Entry, now: float) -> bool:
        """Whether a trial has to wait: it would risk the streams of the only serving group, and another is due back."""
        loads = [*self.candidates(entry).values()]
        if len(loads) > 1 or not loads[0].all_requests:
            return False
        is_overdue = now - (entry.strikes[-1].incident.lost_at or now) >= self.hold.timeout_s
        return not is_overdue and self.groups.any_recovers()

    # ---- the weights that a request needs ------------------------------------------------------------------------

    def weights_for(self, entry: Entry) -> WeightsName:
        """The name of the weights that a group must have to run this request."""
        return entry.weights if self.journal.serves(entry.weights) else self.journal.weights

    def candidates(self, entry: Entry) -> dict[int, GroupLoad]:
        """The serving groups that have the weights for this request, and fit it (`core.context_limits`)."""
        limits = self.groups.limits
        loads = _with_weights_id(entry, self.groups.router.with_weights(self.weights_for(entry)))
        return limits.candidates(self._context_need(self.in_flight[entry.rid]), loads) if limits.steps else loads

    def supporting(self, request: RequestT, loads: dict[int, GroupLoad]) -> dict[int, GroupLoad]:
        """Those of ``loads`` to which a request may move by choice: they have its weights, and support its context or
        all that its group does."""
        if len(request.refused_by) >= MAX_REFUSALS:
            return {}
        loads = _with_weights_id(request.entry, loads)
        if request.refused_by:
            loads = {group: load for group, load in loads.items() if load.lifecycle not in request.refused_by}
        if not self.groups.limits.steps:
            return loads
        source = self._channel_of(request).lifecycle
        return with_context(min(self._context_need(request).preferred, source.max_context_tokens), loads)

    def _context_need(self, request: RequestT) -> ContextNeed:
        least, preferred = request.context_need(self.groups.limits.full.max_req_input_len)
        return ContextNeed(max(least, request.min_context_tokens), max(preferred, request.min_context_tokens))

    def candidates_in_role(self, entry: Entry) -> dict[int, GroupLoad]:
        return self.groups.router.in_role(entry, self.candidates(entry))

    def is_served(self, entry: Entry) -> bool:
        if self.groups.limits.steps or entry.needed_weights_id:
            return bool(self.candidates(entry))
        return self.groups.router.any_serves(self.weights_for(entry))

    def may_switch_weights(self, request: RequestT) -> bool:
        """Whether a queued request may begin with the current weights instead. The requests of a batch share theirs."""
        entry, call = request.entry, request.call
        return not entry.delivered and (call is None or (call.requests == [entry.rid] and not call.has_constraint))

    def switch_weights(self, weights: WeightsName) -> None:
        """Let requests begin with these weights from now on, also those that are held and have not begun."""
        changed = []
        for request in self.in_flight.values():
            call, entry = request.call, request.entry
            if entry.attempt is None and not entry.delivered and (call is None or not call.begun):
                changed.append(entry.rid)
                self.journal.change_weights(entry, weights)
                if call is not None:
                    call.weights = weights
        self.hold.queue_key_changed(changed)

    def _lacks_weights(self, rid: str) -> bool:
        """Whether groups serve, but none with the weights on which this stream began."""
        serving = self.groups.router.groups
        return bool(serving) and not _with_weights_id(self.in_flight[rid].entry, serving)

    def _end_streams_without_weights(self) -> None:
        """End the held streams whose weights no group has any more, because the model's files were replaced."""

        def is_hopeless(rid: str) -> bool:
            needed = self.in_flight[rid].entry.needed_weights_id
            return bool(needed) and self._lacks_weights(rid) and not self.groups.may_serve_weights(needed)

        while (held := self.hold.first(is_hopeless)) is not None:
            self._release(held.rid)
            failure = Failure(500, f"request {held.rid}: {WEIGHTS_REPLACED}", "weights")
            self._endings.enter(partial(self.refuse, self.in_flight[held.rid], failure))

    def call_ended(self, call: Call) -> None:
        self.calls.discard(call)

    # ---- the hold queue ------------------------------------------------------------------------------------------

    def _queue_key(self, rid: str) -> Hashable:
        """Held requests queue by their weights, length and standing."""
        request = self.in_flight[rid]
        return (
            request.entry.weights,
            request.entry.needed_weights_id,
            self._size_class(request),
            self.trials.standing(rid),
        )

    def _size_class(self, request: RequestT) -> Hashable:
        limits = self.groups.limits
        return limits.size_class(self._context_need(request)) if limits.steps else None

    def follow_limits(self) -> None:
        """Find out which contexts the groups support now, and queue the held requests accordingly."""
        if self.groups.update_limits(self.hold.timeout_s):
            self.hold.queue_key_changed([held.rid for held in self.hold])

    def _is_next(self, request: RequestT) -> bool:
        """Whether no held request goes before this new one. It passes suspects, and requests for other groups."""
        weights = self.weights_for(request.entry)

        def goes_first(rid: str) -> bool:
            entry = self.in_flight[rid].entry
            return rid not in self.trials and self.weights_for(entry) == weights and self.is_served(entry)

        return request.priority > self.hold.highest_priority() or self.hold.first(goes_first) is None

    def _admitting(self, request: RequestT) -> list[GroupLoad] | None:
        """The groups whose places are not reserved against this request; None if it may go to any."""
        if not self.reservations or request.delivered_tokens:
            return None
        reservations, priority = self.reservations, request.priority
        candidates = self.candidates_in_role(request.entry).values()
        loads = [load for load in candidates if reservations.spares_streams(load, priority)]
        if self.yields_to_priority(request) and self._has_hold_capacity(1):
            loads = [load for load in loads if reservations.spares_priorities(load, priority)]
        return loads

    def yields_to_priority(self, request: RequestT) -> bool:
        """Whether the frontend holds this request while one of higher priority waits."""
        return not (
            request.delivered_tokens or request.is_probe or request.is_on_retry or request.entry.rid in self.trials
        )

    def _has_hold_capacity(self, places: int) -> bool:
        """Priorities may take half of the hold queue, so that no request is refused which SGLang would queue."""
        return len(self.hold) + places <= self.args.hold_queue // 2

    def must_give_way(self, request: RequestT, load: GroupLoad) -> bool:
        """Whether a request should leave this group's queue, where it might get a place that is due to another."""
        if request.delivered_tokens:
            return False
        # One place stays free, or `pump` would send the next request.
        is_outranked = self.reservations.is_outranked(request.priority) and self._has_hold_capacity(2)
        return is_outranked or self.reservations.would_delay(load, request.priority)

    def _is_held_back(self, request: RequestT) -> bool:
        return self._admitting(request) == []

    def pump(self) -> None:
        """Dispatch held requests until none is left that a group serves. Many are dispatched in portions."""
        for conviction in self.judge.settle_accusations():
            self.convict(conviction)
            self.follow_verdicts()
        if len(self.hold) and not self._pumping and self._pump_some():
            self._pumping = True
            self.spawn(self._pump_rest())

    async def _pump_rest(self) -> None:
        # This needs no lock: each portion is one step, and what is left is held like any other request.
        more = True
        while more:
            await asyncio.sleep(0)
            more = self._pump_some()
        self._pumping = False

    def _pump_some(self) -> bool:
        """Dispatch one portion. Returns whether more requests could be dispatched."""
        budget = DISPATCH_TOKENS_PER_ITERATION
        now = clock.monotonic()
        #: `all_have_resumed` scans all migrated requests, so its result is kept until another one is sent
        have_resumed = cache(self.all_have_resumed)
        #: whether groups with these weights and this context serve, during one search
        served: dict[Hashable, bool] = {}

        def can_dispatch(rid: str) -> bool:
            request = self.in_flight[rid]
            entry = request.entry
            needs = self.weights_for(entry), entry.needed_weights_id, self._size_class(request)
            if needs not in served:
                served[needs] = self.is_served(entry)
            if not served[needs]:
                return False
            spares = self.trials.standing(rid) is Standing.NEEDS_TRIAL and self._spares_last_group(entry, now)
            if spares or not self.trials.may_dispatch(rid, now, have_resumed) or self._is_held_back(request):
                self._held_back_at = now
                return False
            return True

        while budget > 0:
            served.clear()
            held = self.hold.first(can_dispatch) if self.groups.router.any_serves() else None
            if held is None:
                return False
            request = self.in_flight[held.rid]
            self.trials.begin(request)
            if request.entry.redirects and held.rid not in self.trials:
                have_resumed.cache_clear()
            budget -= request.entry.context_tokens + REQUEST_COST
            self.dispatch_held(request)
        served.clear()
        return self.hold.first(can_dispatch) is not None

    def dispatch_held(self, request: RequestT, group: int | None = None) -> None:
        """Send a held request to ``group``, or to the one that the policy chooses."""
        if (refusal := self.journal.refusal(request.entry) if request.entry.redirects else None) is not None:
            return self.refuse(request, refusal)
        group = self._choose(request) if group is None else group
        self._release(request.entry.rid)
        self._dispatch(request, group)

    def _release(self, rid: str) -> None:
        """Take a request out of the hold queue."""
        self.hold.remove(rid)
        self.trials.remove(rid)

    def all_have_resumed(self) -> bool:
        """Whether every migrated request, except suspects, has had a token from its new group."""
        requests = (self.in_flight[rid] for rid in self.redirected)
        silent = (each for each in requests if each.entry.attempt is not None and not each.entry.had_token)
        return all(self.judge.standing(request) is not Standing.FREE for request in silent)

    def expire(self) -> None:
        """Refuse the requests that were held for too long. Waiting behind a stream or a trial does not count."""
        self.trials.poll(clock.monotonic())
        self.follow_verdicts()
        if self.groups.limits_may_lapse:
            self.follow_limits()
        self._end_streams_without_weights()
        self.pump()
        now = clock.monotonic()
        # A scheduler's own timer begins again with each move, and does not run in the hold queue.
        for request in [*self.in_flight.values()] if (timeout_s := self.args.waiting_timeout) > 0 else ():
            if now - (request.waits_since or now) > timeout_s and self._is_queued(request):
                self.refuse(request, WAITING_TIMEOUT, aborts=True)
        if self._pumping or now - self._held_back_at < max(self.hold.timeout_s, MIN_HELD_BACK_GRACE_S):
            return
        for held in self.hold.expired(now):
            self.trials.remove(held.rid)
            waited = f"waited {self.hold.timeout_s:g} s for a worker group to serve it"
            if self._lacks_weights(held.rid):
                waited += f"; {WEIGHTS_REPLACED}"
            elif self.groups.limits.steps and self.groups.router.any_serves():
                waited += "; those with a KV cache large enough for it are starting or drained"
            failure = Failure(503, f"request {held.rid}: {waited}", "no_group", RETRY_AFTER_S)
            self._endings.enter(partial(self.refuse, self.in_flight[held.rid], failure))
        self.pump()

    # ---- to a group ----------------------------------------------------------------------------------------------

    def demand(self, request: InFlight, cause: Cause) -> Demand:
        entry = request.entry
        # A stream that still runs has its KV replicated by its group.
        is_replicated = entry.attempt is not None and entry.had_token
        return Demand(
            cause,
            entry.context_tokens,
            entry.reserved_tokens - entry.context_tokens,
            request.blocks,
            request.adapter,
            role_for(entry),
            self._needs_exact_group(request),
            request.preferred_group,
            self.groups.shadow_holder(entry.attempt.group) if entry.attempt and is_replicated else request.kv_holder,
            brings_kv=cause is Cause.HANDOFF,
        )

    def ranking(self, request: InFlight, cause: Cause, loads: Iterable[GroupLoad]) -> Iterator[GroupLoad]:
        """These groups, the best for the request first."""
        return self.groups.router.ranking(self.demand(request, cause), loads)

    def target_for(self, request: RequestT, cause: Cause, loads: Sequence[GroupLoad]) -> GroupLoad | None:
        """The best of those groups that are `able_to_take` the request."""
        return next(self.ranking(request, cause, able), None) if (able := self.able_to_take(request, loads)) else None

    def _choose(self, request: RequestT) -> int:
        candidates, admitting = self.candidates(request.entry), self._admitting(request)
        # A retry must not go back to the group that failed or refused it, even if only that group has capacity.
        if request.cause is Cause.RETRY and request.preferred_group in candidates:
            return request.preferred_group
        demand = self.demand(request, Cause.FAILOVER if request.entry.redirects else Cause.ARRIVAL)
        group = self.groups.router.choose(demand, candidates.values() if admitting is None else admitting)
        assert group is not None, "asked only while a group serves"
        return group

    def _needs_exact_group(self, request: InFlight) -> bool:
        return not request.is_relayed and any(hook.needs_exact_group(request) for hook in self.hooks)

    def relocate(self, request: RequestT, cause: Cause, group: int | None = None) -> None:
        """Take a request off its group, unless the fence has, and send it to ``group``.

        After a failover or for a retry, it goes through the hold queue, ahead of new requests, so that suspects get
        their trials and many requests go in portions. After a queue move to no group, it stays in the hold queue until
        `reservations` admit it.
        """
        entry, source = request.entry, request.entry.attempt
        if source is not None:
            self._take_off(request, cause)
        request.cause, request.preferred_group = cause, None
        if cause in (Cause.FAILOVER, Cause.RETRY):
            request.preferred_group = group
            return self._hold_migrating(request)
        if group is None:
            if request.budget is not None:
                request.budget.forget_refusals()
            self._hold_accepted(request)
            return self.events.held(entry.rid)
        channel = self.groups.channels[group]
        if source is not None and cause in (Cause.QUEUE_MOVE, Cause.RETRACTION):
            self.events.moved(entry.rid, from_group=source.group, group=group, epoch=channel.epoch)
        if request.call is not None:  # during a rolling update, a request without output may get newer weights
            request.call.weights = channel.lifecycle.weights
        (self._send if cause is Cause.QUEUE_MOVE else self._dispatch)(request, group)

    def _take_off(self, request: RequestT, cause: Cause) -> None:
        request.kv_holder = self.demand(request, cause).kv_holder
        if cause is not Cause.RETRY:  # the group has ended that attempt itself
            self.abort_attempt(request)
        self._uncount(request)
        ends = {Cause.QUEUE_MOVE: self.journal.withdraw, Cause.HANDOFF: self.journal.hand_off}
        ends.get(cause, self.journal.end_for_migration)(request.entry)

    def _uncount(self, request: RequestT, has_ended: bool = False) -> None:
        entry, attempt = request.entry, request.attempt
        unused_tokens = 0 if entry.started else entry.context_tokens - request.cached_tokens_on_group
        self.groups.router.finished(
            attempt.group, attempt.epoch, attempt.reserved_tokens, request.adapter, unused_tokens, has_ended
        )

    def _hold_migrating(self, request: RequestT) -> None:
        entry = request.entry
        if request.abort_requested:
            return self.end_aborted(request, self.make_abort(rid=entry.rid))
        # While a group serves, `_pump_some` checks for refusals instead, because it splits that work into portions.
        if not (is_served := self.is_served(entry)) and (refusal := self.journal.refusal(entry)) is not None:
            return self.refuse(request, refusal)
        self.trials.hold(request)
        self._hold_accepted(request)
        if not is_served:
            self.events.held(entry.rid)

    def try_elsewhere(self, request: RequestT, needs_tokens: int = 0, may_wait: bool = False) -> bool:
        """The request's group has refused it. Returns whether it goes to another group, or back to its origin.

        ``needs_tokens``: the context that it needs, if the group is too small. Other refusals count only after a move
        by choice. ``may_wait``: hold the request if only a group that is starting or drained is large enough.
        """
        entry, here = request.entry, self._channel_of(request).lifecycle
        if request.is_probe or not self.may_move(request) or not (needs_tokens or request.origin):
            return False
        if not needs_tokens:
            request.refused_by |= {here}
        request.min_context_tokens = max(request.min_context_tokens, needs_tokens)
        larger_than = here.max_context_tokens if needs_tokens else 0
        others = with_context(larger_than + 1, self.supporting(request, self.candidates(entry)))
        if others:
            group = next(self.ranking(request, Cause.RETRY, others.values())).lifecycle.group
        elif (origin := self._origin_of(request)) is not None and origin.max_context_tokens > larger_than:
            group = origin.group
        else:
            return may_wait and not self.is_served(entry) and self._hold_for_larger_group(request)
        self.relocate(request, Cause.RELIEF if request.delivered_tokens else Cause.QUEUE_MOVE, group)
        return True

    def _origin_of(self, request: RequestT) -> GroupLifecycle | None:
        """The group that the request was taken from, if that can still run it. It may be drained."""
        origin = request.origin
        if origin is None or origin in request.refused_by or origin.weights != self.weights_for(request.entry):
            return None
        if not may_be_same(request.entry.needed_weights_id, origin.weights_id):
            return None
        is_sound = origin.is_up_to_date and not origin.is_updating_weights and "audit" not in origin.known.drains
        return origin if is_sound else None

    def _hold_for_larger_group(self, request: RequestT) -> bool:
        is_new = not (request.entry.was_accepted or request.delivered_tokens)
        self._take_off(request, Cause.QUEUE_MOVE)
        request.cause, request.preferred_group = Cause.QUEUE_MOVE, None
        (self._hold_new if is_new else self._hold_accepted)(request)
        return True

    def _dispatch(self, request: RequestT, group: int) -> None:
        entry = request.entry
        if entry.redirects:
            self.redirected.add(entry.rid)
            epoch = self.groups.channels[group].epoch
            self.events.redirected(entry.rid, group=group, epoch=epoch, delivered_tokens=request.delivered_tokens)
        elif not entry.handoffs:
            self.events.dispatched(entry.rid)
        self._send(request, group)

    def _send(self, request: RequestT, group: int) -> None:
        entry, channel, router = request.entry, self.groups.channels[group], self.groups.router
        if request.call is not None:
            request.call.begun = True
        attempt = self.journal.begin_attempt(entry, group, channel.epoch, clock.monotonic(), channel.lifecycle.weights)
        self.journal.note_weights_id(entry, channel.lifecycle.weights_id)
        request.found_group_full = router.load_of(group).is_full
        prefill_tokens = router.started(group, self.demand(request, request.cause), self.groups.shadow_holder(group))
        request.cached_tokens_on_group = entry.context_tokens - int(prefill_tokens)
        if entry.redirects and request.delivered_tokens and not channel.reports_progress:
            self.reservations.stream_waits(channel.lifecycle, request.priority)
        try:
            message = request.for_attempt(attempt, channel.remote)
            for hook in () if request.is_relayed else self.hooks:
                hook.on_dispatch(request, message)
            self.groups.send(channel, message)
        except CannotSendError as reason:
            if self.try_elsewhere(request):
                return
            why = f"request {entry.rid}: {reason}"
            # A request that another group had accepted is no mistake of its client.
            accepted = entry.was_accepted
            failure = Failure(500, why, "not_continuable") if accepted else Failure(400, why, "invalid")
            self._refuse_soon(request, failure)

    # ---- requests end --------------------------------------------------------------------------------------------

    def abort(self, abort: Abort) -> None:
        """Abort one request, or all. A request that is on no group ends here, the others when their group says so."""
        if abort.abort_all:
            for channel in [channel for channel in self.groups.channels.values() if channel.lifecycle.is_up_to_date]:
                self.groups.send(channel, self.abort_of_all(abort))
            targets = list(self.in_flight.values())
        else:
            target = self.in_flight.get(abort.rid or "")
            targets = [] if target is None else [target]
        for request in targets:
            request.abort_requested = True
            attempt = request.entry.attempt
            if attempt is None:
                self._release(request.entry.rid)
                end = partial(self._end_held, request, abort)
                asyncio.get_running_loop().call_soon(self._endings.enter, end)
            elif not abort.abort_all:
                self.groups.send(self._channel_of(request), self._abort_for(attempt.wire_rid, abort))

    def abort_of_all(self, abort: Abort) -> Abort:
        """The abort of all requests of this frontend and of its predecessors, but not of other frontends."""
        return self._abort_for(self.journal.mark, abort) if self.journal.mark else abort

    def _abort_for(self, rid: str, abort: Abort) -> Abort:
        return self.make_abort(rid=rid, finished_reason=abort.finished_reason, abort_message=abort.abort_message)

    def abort_attempt(self, request: RequestT) -> None:
        """Tell the group to stop a request. The caller ends the attempt in the journal, which fences its outputs."""
        channel = self._channel_of(request)
        has_accepted = request.origin is None or request.entry.had_token
        if has_accepted and channel.lifecycle not in request.refused_by and not request.is_on_retry:
            request.origin = channel.lifecycle
        self.groups.send(channel, self.make_abort(rid=request.attempt.wire_rid))

    def _end_held(self, request: RequestT, abort: Abort) -> None:
        self.end_aborted(request, abort)
        self.pump()  # others may have waited for this request

    def end_aborted(self, request: RequestT, abort: Abort) -> None:
        """End a request that is on no group, as its client asked."""
        if self.in_flight.get(request.entry.rid) is request:
            self.clients.finish_aborted(self._abort_for(request.entry.rid, abort))
            self.close(request.entry)

    def _refuse_soon(self, request: RequestT, failure: Failure) -> None:
        """Refuse a request in the next loop iteration, because SGLang still looks the request up in this one."""
        asyncio.get_running_loop().call_soon(self.refuse, request, failure)

    def refuse(self, request: RequestT, failure: Failure, aborts: bool = False) -> None:
        """End a request with an error that names it. Its client never gets a silently different response.
        ``aborts``: its group, if it is on one, has not ended it."""
        rid = request.entry.rid
        if self.in_flight.get(rid) is not request:
            return
        if aborts and request.entry.attempt is not None:
            self.abort_attempt(request)
        self.events.refused(rid, failure.kind, failure.message)
        self.close(request.entry, is_refused=True)
        if request.outcome is not None and request.outcome.fail(failure):
            # One sub-request of a batch or of n > 1 failed, so the HTTP request failed, and the others are not needed.
            for sibling in list(request.outcome.rids):
                self._endings.enter(partial(self.abort, self.make_abort(rid=sibling)))
        reason = {"type": "abort", "status_code": failure.status, "message": failure.message, "err_type": failure.kind}
        self.clients.finish_aborted(self.make_abort(rid=rid, finished_reason=reason))

    def fail(self, rid: str, error: Exception) -> None:
        """End a request because handling its output has raised ``error`` in this process."""
        logger.error("Request %r failed in the frontend; other requests are not affected", rid, exc_info=error)
        if (request := self.in_flight.get(rid)) is None:
            return
        message = f"request {rid}: its output could not be processed: {type(error).__name__}: {error}"
        self.refuse(request, Failure(500, message[:MAX_MESSAGE_LENGTH], "internal"), aborts=not request.ended)

    def close(self, entry: Entry, is_refused: bool = False) -> None:
        """Forget a request that has ended."""
        if self.journal.get(entry.rid) is not entry:
            return  # it is closed already, and its id may belong to another request by now
        request = self.in_flight[entry.rid]
        if entry.attempt is not None:
            self._uncount(request, has_ended=True)
            if entry.had_token and not is_refused:
                self.judge.on_success()
        self.journal.close(entry.rid)
        self._release(entry.rid)
        del self.in_flight[entry.rid]
        request.close()
        if request.outcome is not None:
            request.outcome.rids.pop(entry.rid, None)
        self.redirected.discard(entry.rid)
        self.events.gone(entry.rid)


def _with_weights_id(entry: Entry, loads: dict[int, GroupLoad]) -> dict[int, GroupLoad]:
    """Those of ``loads`` on which the request's response may continue."""
    needed = entry.needed_weights_id
    if not needed:
        return loads
    return {group: load for group, load in loads.items() if may_be_same(needed, load.lifecycle.weights_id)}
