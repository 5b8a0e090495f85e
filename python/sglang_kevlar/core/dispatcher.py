"""Knows where each request is: on one worker group, or waiting in the frontend. The journal records which.

A request enters by `Dispatcher.open_entry`, `add` and `place`. It leaves by `Dispatcher.close`, after its last output,
its abort or its refusal. `core.eligibility` says where a request may go, `core.waiting` says when, and the dispatcher
carries that out. No method here waits.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from sglang_kevlar.core import clock
from sglang_kevlar.core.blame import OVERLAP_S, PoisonDetector, PoisonRefusal, SuspectState
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.context_limits import with_context
from sglang_kevlar.core.eligibility import Eligibility
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.faults import AttemptBudget
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import CannotSendError, Channel
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.interfaces import Abort, Clients, RequestEvents, RequestHooks, ResponseOutcome
from sglang_kevlar.core.journal import Attempt, Entry, Journal
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.queue_rules import DISPLACED, NEVER_QUEUED, QUEUE_FULL, WAITING_TIMEOUT
from sglang_kevlar.core.routing import role_for
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.trials import MAX_QUEUED_TRIAL_S, SuspectTrials
from sglang_kevlar.core.waiting import WaitingRequests, adapter_unloaded
from sglang_kevlar.core.weights_identity import Match
from sglang_kevlar.core.weights_name import WeightsName

RequestT = TypeVar("RequestT", bound=InFlight)

logger = logging.getLogger(__name__)

#: Held requests are dispatched in portions, so that other streams get their tokens in between. One portion has this
#: many context tokens, which take some milliseconds. Sending a request costs as much as ``REQUEST_COST`` tokens besides
#: its own.
DISPATCH_TOKENS_PER_ITERATION = 300_000
REQUEST_COST = 8192
#: how many held requests, or sub-requests of a batch, are ended in one loop iteration
ABORTS_PER_ITERATION = 128
#: an exception's text may repeat a whole prompt
MAX_MESSAGE_LENGTH = 500

NOT_SERVED = "the weights that it began with are no longer served"
UNKNOWN_WEIGHTS = "it was resumed on a worker group whose weights are not known to be the same"
UNKNOWN_ADAPTER = "it was resumed on a worker whose LoRA adapter is known only by its name, and may be retrained"
MIXED_CALL = "its prompts or choices ran on different weights"
OUTDATED_WEIGHTS = "its worker has restarted with weights that the other workers have left"


def owes_abort(request: InFlight) -> bool:
    """See `AttemptBudget.owes_abort`."""
    return request.budget is not None and request.budget.owes_abort(request.delivered_tokens)


def _may_change_adapter(request: InFlight, target: GroupLifecycle) -> bool:
    """Whether ``target`` may have other files under the name of the request's adapter.

    Our own groups all have the same. For a relayed stream, its record may show that too (`router.relay.attempt`).
    """
    if request.is_relayed or request.compare_adapter(target) is Match.EQUAL:
        return False
    return any(not group.known.is_supervised for group in (request.ran_on, target) if group is not None)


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
        self.detector = PoisonDetector(self.args, self.journal, self.groups.served_s)
        self.trials = SuspectTrials(self.detector)
        self.eligibility = Eligibility(self.journal, self.groups, self.trials)
        self.waiting = WaitingRequests(
            self.args, self.in_flight, self.groups, self.eligibility, self.trials, self.all_have_resumed
        )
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

    def add(self, request: RequestT) -> None:
        """Track the request of an entry that was just opened."""
        self.in_flight[request.entry.rid] = request
        if request.outcome is not None:
            request.outcome.rids[request.entry.rid] = None

    def find(self, wire_rid: str, channel: Channel) -> RequestT | None:
        """The request that a message on this channel is about; None if that attempt has ended."""
        entry = self.journal.entry_of_attempt(wire_rid, channel.group, channel.epoch)
        return None if entry is None else self.in_flight[entry.rid]

    def requests_on(self, group: int, epoch: int) -> list[RequestT]:
        return [self.in_flight[entry.rid] for entry in self.journal.running_on(group, epoch)]

    def _channel_of(self, request: InFlight) -> Channel:
        return self.groups.channel(request.attempt.group)

    def place(self, request: RequestT, pinned_group: int | None = None) -> None:
        """Dispatch a new request, hold it, or refuse it."""
        entry, call = request.entry, request.call
        if call is not None and call.refused:
            self._refuse_soon(request, Failure(500, f"request {entry.rid}: {NOT_SERVED}", "weights"))
        elif (failure := self._as_known_poison(request)) is not None:
            self._refuse_soon(request, failure)
        elif entry.bound_to is not None:
            self._dispatch(request, entry.bound_to)
        elif pinned_group is not None and pinned_group in self.groups.router.groups:
            self._dispatch(request, pinned_group)
        elif (unloaded := self.eligibility.unloaded_adapter(request)) is not None:
            self._refuse_soon(request, adapter_unloaded(request, unloaded))
        elif self._is_shed(request):
            self._refuse_soon(request, QUEUE_FULL)
        else:
            self._admit(request)

    def _admit(self, request: RequestT) -> None:
        self.detector.on_arrival(request)
        if self.detector.standing(request) is not SuspectState.FREE:
            self._hold_accepted(request)
            self.events.held(request.entry.rid)
            asyncio.get_running_loop().call_soon(self.pump)
        elif self.waiting.may_pass(request):
            # Even if the group is full: its queue has SGLang's priorities, limits and metrics (`core.rebalance`).
            self._dispatch(request, self._choose(request))
        else:
            self._hold_new(request)

    def place_first(self, request: RequestT) -> None:
        """Dispatch a request ahead of all new ones: a frontend that was lost had accepted it."""
        self._hold_accepted(request)
        self.pump()

    def call_ended(self, call: Call) -> None:
        self.calls.discard(call)

    # ---- the limits of queues, which refuse a request on arrival or for a more urgent one ------------------------

    def _is_shed(self, request: RequestT) -> bool:
        # Without priorities or waiting streams, requests wait only in the groups' queues, which have their own limits.
        may_be_held = bool(self.groups.queue_rules.priority_sign or self.waiting.reservations)
        is_exempt = request.priority == NEVER_QUEUED or request.entry.was_held
        return may_be_held and not is_exempt and self.sheds(request.priority)

    def sheds(self, priority: float, waiting_elsewhere: int = 0) -> bool:
        """Apply --max-queued-requests to all queues together. As in SGLang, a request that finds them full displaces
        the last one of lower priority, or is to be refused. Migrated requests do not count."""
        max_queued = self.groups.queue_rules.max_queued
        if max_queued is None:
            return False
        loads = self.groups.router.groups.values()
        limit = max_queued * len(loads)
        if not limit:
            return False  # while no group serves, --hold-queue applies instead
        # The reports give an upper bound, which spares most arrivals the scan of all requests.
        in_groups = sum(max(load.lifecycle.queued_requests, load.requests_without_place) for load in loads)
        if len(self.waiting) + in_groups + waiting_elsewhere < limit:
            return False
        queued = [each for each in self.in_flight.values() if self._is_queued(each) and not each.entry.redirects]
        if len(queued) + waiting_elsewhere < limit:
            return False
        last = min(reversed(queued), key=lambda each: each.priority, default=None)
        if last is None or last.priority >= priority:
            return True
        self.refuse(last, DISPLACED, aborts=True)
        return False

    def _is_queued(self, request: RequestT) -> bool:
        """Whether a client's request waits for its first start, here or in a group."""
        entry = request.entry
        has_run = bool(request.delivered_tokens) or entry.ever_started
        if request.is_probe or request.priority == NEVER_QUEUED or has_run:
            return False
        if entry.attempt is None:
            return entry.rid in self.waiting
        if self._channel_of(request).reports_progress:
            return not entry.started
        return request.found_group_full and not entry.had_token

    def _hold_new(self, request: RequestT) -> None:
        """A full hold queue refuses the request, or displaces one of lower priority."""
        rid, limit = request.entry.rid, self.args.hold_queue
        # A batch may have more prompts than the queue has places, and would fail as a whole.
        continues_batch = request.call is not None and bool(request.call.requests)
        if len(self.waiting) >= limit and not continues_batch:
            displaced = None if request.priority == NEVER_QUEUED else self.waiting.queue.displaced_by(request.priority)
            refused = rid if displaced is None else displaced.rid
            full = f"request {refused}: the hold queue is full ({limit} requests, see --hold-queue)"
            self._refuse_soon(self.in_flight[refused], Failure(503, full, "queue_full", RETRY_AFTER_S))
            if displaced is None:
                return
            self.waiting.remove(refused)
        self.journal.mark_held(request.entry)
        self.waiting.add(request, was_accepted=False)
        self.events.held(rid)

    def _hold_accepted(self, request: RequestT) -> None:
        """No limit refuses a request that was accepted before. There are never more of those than were in flight."""
        # A request that one worker has refused only passes through on its way to the next, which may refuse it too.
        is_passing_through = request.cause is Cause.RETRY and request.preferred_group is not None
        if not is_passing_through:
            self.journal.mark_held(request.entry)
        self.waiting.add(request, was_accepted=True)

    # ---- suspects ------------------------------------------------------------------------------------------------

    def _as_known_poison(self, request: RequestT) -> Failure | None:
        told = self.detector.refused.find(request.digest)
        if told is None:
            return None
        again = f"request {request.entry.rid} is not tried, because an equal one ended a worker group. {told}"
        return Failure(500, again, "poison")

    def refuse_poison(self, refusal: PoisonRefusal | None) -> None:
        """Refuse a poison request, if one was found. Its client may have left."""
        if refusal is None:
            return
        request, failure, epochs = refusal
        for hook in self.hooks:
            hook.on_poison(request.digest(), failure.message, epochs)
        if self.in_flight.get(request.entry.rid) is request:
            self.refuse(self.in_flight[request.entry.rid], failure)

    def follow_verdicts(self) -> None:
        """Refuse poison requests, free the held suspects that are cleared, and hold back those that need a trial."""
        has_lender = self.groups.borrowing.may_give_second_opinion
        for refusal in self.detector.take_refusals(clock.monotonic(), self._may_be_outage, has_lender):
            self.refuse_poison(refusal)
        self.waiting.requeue(self.trials.review())
        for cleared, failure in self.detector.pending.take_cleared():
            rid = cleared.entry.rid
            if rid in self.waiting and self.in_flight[rid] is cleared and not self.eligibility.is_served(cleared):
                self.refuse(self.in_flight[rid], failure)

    def _may_be_outage(self, lost_for_s: float) -> bool:
        """Whether another group may have failed together with one that was lost so long ago."""
        others = [channel.lifecycle for channel in self.groups.channels.values()]
        others = [lifecycle for lifecycle in others if clock.monotonic() - lifecycle.connected_at > lost_for_s]
        if lost_for_s < OVERLAP_S:
            return bool(others)
        return lost_for_s < self.args.hang_timeout and any(lifecycle.suspicions for lifecycle in others)

    def _clear_group_for(self, request: RequestT) -> int:
        """Take the other requests off the group on which this suspect disturbs the fewest. Returns that group."""
        candidates = list(self.eligibility.candidates(request).values())
        # A crash during the probation after a reset is blamed on no request, so the trial would have to be repeated.
        conclusive = [load for load in candidates if not load.lifecycle.worn_s(clock.monotonic())]
        load = min(conclusive or candidates, key=lambda load: load.all_requests)
        for other in filter(self._may_give_way, self.requests_on(load.lifecycle.group, load.lifecycle.epoch)):
            self.relocate(other, Cause.FAILOVER)
        return load.lifecycle.group

    def _may_give_way(self, request: RequestT) -> bool:
        has_output = bool(request.delivered_tokens) or request.entry.had_token
        may_leave = self.eligibility.migrates_safely(request) if has_output else self.eligibility.may_move(request)
        return may_leave and not request.is_probe

    def _make_room_for_trial(self) -> None:
        """All suspects wait for a trial, so it must not wait in a queue: the responses ahead of it may be endless.

        The requests that would start before it leave first. If it still waits, running ones follow, the youngest first,
        and more at each step. They return once it has started. If none can leave, the next suspect is tried instead.
        """
        if (trial := self.trials.unstarted) is None:
            return
        suspect, channel = trial.request, self._channel_of(trial.request)
        lifecycle = channel.lifecycle
        is_report_new = lifecycle.reported_at - (trial.made_room_at or suspect.attempt.sent_at) >= MAX_QUEUED_TRIAL_S
        if not channel.reports_progress or not is_report_new:
            return
        # In the queue's order, in which those that leave then return.
        queued = dict.fromkeys(filter(None, (self.find(wire_rid, channel) for wire_rid, _ in channel.queued())))
        if suspect not in queued:
            return
        trial.made_room_at = clock.monotonic()
        ahead = [each for each in queued if each is not suspect and each.precedence >= suspect.precedence]
        leaving = [*filter(self._may_give_way, ahead)]
        if not leaving and not any(rank.is_prefilling for rank in lifecycle.ranks.values()):
            on_group = self.requests_on(channel.group, channel.epoch)
            running = [each for each in on_group if each not in queued and self._may_give_way(each)]
            running.sort(key=lambda each: (each.priority, each.delivered_tokens))
            leaving = running[: trial.displaced + 1]
            trial.displaced += len(leaving)
            if not leaving:
                self.trials.end(trial, clock.monotonic())
        for other in leaving:
            self.relocate(other, Cause.FAILOVER if other.entry.started else Cause.QUEUE_MOVE)

    def all_have_resumed(self) -> bool:
        """Whether every migrated request, except suspects, has had a token from its new group."""
        requests = (self.in_flight[rid] for rid in self.redirected)
        silent = (each for each in requests if each.entry.attempt is not None and not each.entry.had_token)
        return all(self.detector.standing(request) is not SuspectState.FREE for request in silent)

    def may_run_suspect(self) -> bool:
        """Whether a migrated request with a streak runs, or may be sent to a group at any moment."""
        suspects = filter(self.detector.has_streak, (self.in_flight[rid] for rid in self.redirected))
        return any(each.entry.attempt is not None or self.eligibility.candidates(each) for each in suspects)

    # ---- waiting requests ----------------------------------------------------------------------------------------

    def switch_weights(self, weights: WeightsName) -> None:
        """Let requests begin with these weights from now on, also those that are held and have not begun."""
        changed = []
        for request in self.in_flight.values():
            call, entry = request.call, request.entry
            has_begun = entry.attempt is not None or bool(entry.delivered) or (call is not None and call.begun)
            if not has_begun:
                changed.append(entry.rid)
                self.journal.change_weights(entry, weights)
                if call is not None:
                    call.weights = weights
        self.waiting.requeue(changed)

    def abandon_weights(self, old: WeightsName) -> None:
        """No group will serve ``old`` again. Held requests whose clients have nothing yet take the current weights."""
        held = [self.in_flight[each.rid] for each in self.waiting]
        changed = [each for each in held if each.entry.weights == old and self.eligibility.may_begin_anew(each)]
        for request in changed:
            if request.entry.delivered:
                self._drop_output(request)
            self.journal.change_weights(request.entry, self.journal.weights)
            if request.call is not None:
                request.call.weights = self.journal.weights
        self.waiting.requeue([request.entry.rid for request in changed])
        self.pump()

    def follow_limits(self) -> None:
        """Find out which contexts the groups support now, and queue the held requests accordingly."""
        if self.groups.update_limits(self.waiting.queue.timeout_s):
            self.waiting.requeue([held.rid for held in self.waiting])

    def follow_adapters(self) -> None:
        """Queue the held requests anew, because other groups may have their adapters now. `poll` dispatches them."""
        self.waiting.requeue([held.rid for held in self.waiting if self.in_flight[held.rid].adapter is not None])

    def pump(self) -> None:
        """Dispatch the waiting requests that may go. Many are dispatched in portions."""
        if len(self.waiting) and not self._pumping and self._pump_some():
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
        self.trials.poll(clock.monotonic())
        budget = DISPATCH_TOKENS_PER_ITERATION
        for ready in self.waiting.ready():
            if budget <= 0:
                return True
            budget -= ready.entry.context_tokens + REQUEST_COST
            self.dispatch_held(self.in_flight[ready.entry.rid])
        return False

    def dispatch_held(self, request: RequestT, group: int | None = None) -> None:
        """Send a held request to ``group``, or to the one that the policy chooses."""
        entry = request.entry
        refusal = self.journal.refusal(entry) if entry.redirects else self._as_known_poison(request)
        if refusal is not None:
            self.refuse(request, refusal)
            return
        if self.trials.standing(entry.rid) is SuspectState.NEEDS_ISOLATION:
            group = self._clear_group_for(request)
        elif group is None:
            group = self._choose(request)
        self.trials.begin(request)
        self.waiting.remove(entry.rid)
        self._dispatch(request, group)

    def poll(self) -> None:
        """Act on what time has changed: end trials and batch limits, and refuse the requests that waited too long."""
        self.trials.poll(clock.monotonic())
        self.follow_verdicts()
        self._make_room_for_trial()
        self.detector.limits.lift_due()
        if self.groups.limits_may_lapse:
            self.follow_limits()
        for request in self.waiting.take_to_start_again():
            self._drop_output(self.in_flight[request.entry.rid])
            self._hold_accepted(self.in_flight[request.entry.rid])
        self._refuse_in_portions(self.waiting.take_streams_without_weights())
        self._refuse_in_portions(self.waiting.take_without_version())
        self._refuse_in_portions(self.waiting.take_without_adapter())
        self.pump()
        self._apply_waiting_timeout()
        if not self._pumping:
            self._refuse_in_portions(self.waiting.take_expired())
            self.pump()

    def _apply_waiting_timeout(self) -> None:
        """A scheduler's own timer begins again with each move, and does not run in the hold queue."""
        if self.args.waiting_timeout <= 0:
            return
        overdue_since = clock.monotonic() - self.args.waiting_timeout
        for request in list(self.in_flight.values()):
            if request.waits_since < overdue_since and self._is_queued(request):
                self.refuse(request, WAITING_TIMEOUT, aborts=True)

    def _refuse_in_portions(self, refusals: Iterable[tuple[InFlight, Failure]]) -> None:
        for request, failure in refusals:
            self._endings.enter(partial(self.refuse, self.in_flight[request.entry.rid], failure))

    # ---- to a group ----------------------------------------------------------------------------------------------

    def demand(self, request: InFlight, cause: Cause) -> Demand:
        entry = request.entry
        # A stream that still runs has its KV replicated by its group.
        is_replicated = entry.attempt is not None and entry.had_token
        has_choice = len(self.groups.channels) > 1  # reading all fields takes as long as the rest of a placement
        return Demand(
            cause,
            entry.context_tokens,
            entry.reserved_tokens - entry.context_tokens,
            request.blocks,
            request.adapter,
            role_for(entry),
            has_choice and request.needs_exact_group,
            request.preferred_group,
            self.groups.shadow_holder(entry.attempt.group) if entry.attempt and is_replicated else request.kv_holder,
            brings_kv=cause is Cause.HANDOFF,
            weights=request.needed_weights,
        )

    def ranking(self, request: InFlight, cause: Cause, loads: Iterable[GroupLoad]) -> Iterator[GroupLoad]:
        """These groups, the best for the request first."""
        return self.groups.router.ranking(self.demand(request, cause), loads)

    def target_for(self, request: RequestT, cause: Cause, loads: Sequence[GroupLoad]) -> GroupLoad | None:
        """The best of those groups that are `Eligibility.able_to_take` the request."""
        able = self.eligibility.able_to_take(request, loads)
        return next(self.ranking(request, cause, able), None) if able else None

    def _choose(self, request: RequestT) -> int:
        candidates = self.eligibility.candidates(request)
        # A retry must not go back to the group that failed or refused it, even if only that group has capacity.
        # A stream that leaves a stalled group goes where its prefill is paid for (`core.stall_relief`).
        is_planned = request.cause is Cause.FAILOVER and bool(request.delivered_tokens)
        if (request.cause is Cause.RETRY or is_planned) and request.preferred_group in candidates:
            return request.preferred_group
        admitting = self.waiting.admitting(request)
        demand = self.demand(request, Cause.FAILOVER if request.entry.redirects else Cause.ARRIVAL)
        loads = candidates.values() if admitting is None else admitting
        if request.entry.strikes and self.detector.may_end_pods(request):
            loads = self._with_fewest_suspects(loads)
        group = self.groups.router.choose(demand, loads)
        assert group is not None, "asked only while a group serves"
        return group

    def _with_fewest_suspects(self, loads: Collection[GroupLoad]) -> list[GroupLoad]:
        """Keep apart the requests that `PoisonDetector.may_end_pods`, so that the next loss points at one of them."""
        placed = (request for rid in self.redirected if (request := self.in_flight[rid]).entry.attempt is not None)
        suspects = Counter(request.attempt.group for request in placed if self.detector.may_end_pods(request))
        fewest = min(suspects[load.lifecycle.group] for load in loads)
        return [load for load in loads if suspects[load.lifecycle.group] == fewest]

    def relocate(self, request: RequestT, cause: Cause, group: int | None = None) -> None:
        """Take a request off its group, unless the fence has, and send it to ``group``.

        After a failover or for a retry, it goes through the hold queue, ahead of new requests, so that suspects get
        their trials and many requests go in portions. After a queue move to no group, it stays in the hold queue until
        the reservations admit it.
        """
        entry, source = request.entry, request.entry.attempt
        if source is not None:
            self._take_off(request, cause)
        request.cause = cause
        request.preferred_group = None
        if cause in (Cause.FAILOVER, Cause.RETRY):
            request.preferred_group = group
            self._hold_migrating(request)
        elif group is None:
            if request.budget is not None:
                request.budget.forget_refusals()
            self._hold_accepted(request)
            self.events.held(entry.rid)
        else:
            channel = self.groups.channel(group)
            if source is not None and cause in (Cause.QUEUE_MOVE, Cause.RETRACTION):
                self.events.moved(entry.rid, from_group=source.group, group=group, epoch=channel.epoch)
            if request.call is not None:  # during a rolling update, a request without output may get newer weights
                request.call.weights = channel.lifecycle.weights
            if cause is Cause.QUEUE_MOVE:
                self._send(request, group)
            else:
                self._dispatch(request, group)

    def switch_to(self, request: RequestT, planned: Attempt) -> None:
        """Take a stream off its group for an attempt that another group runs already (`core.planned_moves`)."""
        self._take_off(request, Cause.FAILOVER)
        request.cause = Cause.FAILOVER
        request.preferred_group = None
        self._dispatch(request, planned.group, planned)

    def _take_off(self, request: RequestT, cause: Cause) -> None:
        request.kv_holder = self.demand(request, cause).kv_holder
        if cause is not Cause.RETRY:  # the group has ended that attempt itself
            self.abort_attempt(request)
        self._uncount(request)
        if cause is Cause.QUEUE_MOVE:
            self.journal.withdraw(request.entry)
        elif cause is Cause.HANDOFF:
            self.journal.hand_off(request.entry)
        else:
            self.journal.end_for_migration(request.entry)

    def _uncount(self, request: RequestT, has_ended: bool = False) -> None:
        entry, attempt = request.entry, request.attempt
        unused_tokens = 0 if entry.started else entry.context_tokens - request.cached_tokens_on_group
        self.groups.router.finished(
            attempt.group, attempt.epoch, attempt.reserved_tokens, request.adapter, unused_tokens, has_ended
        )

    def _hold_migrating(self, request: RequestT) -> None:
        entry = request.entry
        if request.abort_requested:
            self.end_aborted(request, self.make_abort(rid=entry.rid))
            return
        if request.refusal_to_move is not None:
            self.refuse(request, request.refusal_to_move)
            return
        if self.eligibility.must_start_again(request):
            self._drop_output(request)
        is_served = self.eligibility.is_served(request)
        # While a group serves, `dispatch_held` checks for refusals instead, because it splits that work into portions.
        is_decided_later = is_served or self.detector.standing(request) is SuspectState.AWAITS_VERDICT
        refusal = None if is_decided_later else self.journal.refusal(entry)
        if refusal is not None:
            self.refuse(request, refusal)
            return
        if not is_served and (origin := self._origin_to_finish_on(request)) is not None:
            self._dispatch(request, origin.group)
            return
        self._hold_accepted(request)
        if not is_served:
            self.events.held(entry.rid)

    def _origin_to_finish_on(self, request: RequestT) -> GroupLifecycle | None:
        """The external worker that has handed over a stream which has not resumed since, if that worker still runs."""
        origin = self.eligibility.origin_of(request)
        if origin is None or origin.known.is_supervised or not origin.is_cordoned or origin.suspicions:
            return None
        has_not_resumed = bool(request.delivered_tokens) and not request.entry.had_token
        is_unsuspected = self.detector.standing(request) in (SuspectState.FREE, SuspectState.PACED)
        return origin if has_not_resumed and is_unsuspected and request.ran_on is not origin else None

    def start_again(self, request: RequestT) -> bool:
        """A request cannot be resumed. Returns whether it starts again, because its client has none of its tokens."""
        entry = request.entry
        # Without a fault, the same would happen again.
        was_interrupted = entry.was_accepted or entry.resends > 0
        is_wanted = not (request.ended or request.abort_requested or request.is_probe)
        if not (entry.delivered and request.may_start_again and was_interrupted and is_wanted):
            return False
        request.budget = request.budget or AttemptBudget()
        if request.budget.restarts >= self.args.max_redirects:
            return False
        request.budget.restarts += 1
        if entry.attempt is None:
            self.waiting.remove(entry.rid)
        else:
            self._take_off(request, Cause.QUEUE_MOVE if self.journal.is_migratable(entry) else Cause.FAILOVER)
        request.cause = Cause.FAILOVER
        request.preferred_group = None
        self._drop_output(request)
        self._hold_accepted(request)
        asyncio.get_running_loop().call_soon(self.pump)
        return True

    def _drop_output(self, request: RequestT) -> None:
        entry = request.entry
        logger.info("Request %r starts again: it cannot be resumed, and its client has no output yet", entry.rid)
        self.journal.start_again(entry)
        request.forget_output()
        request.refused_by = frozenset()
        if request.budget is not None:
            request.budget.forget_output()
        self.clients.forget_output(entry.rid)

    def try_elsewhere(
        self, request: RequestT, needs_tokens: int = 0, may_wait: bool = False, groups_differ: bool = False
    ) -> bool:
        """The request's group has refused it. Returns whether it goes to another group or back to its origin, or else
        starts again.

        ``needs_tokens``: the context that it needs, if the group is too small. Other refusals count only after a move
        by choice, or if ``groups_differ``. ``may_wait``: hold the request if only a group that is starting or drained
        is large enough.
        """
        has_moved = self._move_refused(request, needs_tokens, may_wait, groups_differ)
        return has_moved or (not needs_tokens and self.start_again(request))

    def _move_refused(self, request: RequestT, needs_tokens: int, may_wait: bool, groups_differ: bool) -> bool:
        eligibility = self.eligibility
        here = self._channel_of(request).lifecycle
        if here.known.is_borrowed:
            self.take_back(request, was_refused=True)
            return True
        may_fare_better = bool(needs_tokens) or groups_differ or request.origin is not None
        if request.is_probe or not eligibility.may_move(request) or not may_fare_better:
            return False
        if not needs_tokens:
            request.refused_by |= {here}
        request.min_context_tokens = max(request.min_context_tokens, needs_tokens)
        larger_than = here.max_context_tokens if needs_tokens else 0
        able = eligibility.supporting(request, eligibility.candidates(request), must_leave=bool(needs_tokens))
        others = with_context(larger_than + 1, able)
        origin = eligibility.origin_of(request)
        if others:
            group = next(self.ranking(request, Cause.RETRY, others.values())).lifecycle.group
        elif origin is not None and origin.max_context_tokens > larger_than:
            group = origin.group
        elif may_wait and not eligibility.candidates(request):
            self._hold_for_larger_group(request)
            return True
        else:
            return False
        self.relocate(request, Cause.RELIEF if request.delivered_tokens else Cause.QUEUE_MOVE, group)
        return True

    def take_back(self, request: RequestT, was_refused: bool) -> None:
        """Hold a request that a borrowed group does not run. ``was_refused``: it would not at any other time either."""
        if was_refused:
            request.refused_by |= {self._channel_of(request).lifecycle}
        self.relocate(request, Cause.RELIEF if request.entry.started else Cause.QUEUE_MOVE)

    def _hold_for_larger_group(self, request: RequestT) -> None:
        is_new = not (request.entry.was_accepted or request.delivered_tokens)
        self._take_off(request, Cause.QUEUE_MOVE)
        request.cause = Cause.QUEUE_MOVE
        request.preferred_group = None
        if is_new:
            self._hold_new(request)
        else:
            self._hold_accepted(request)

    def _dispatch(self, request: RequestT, group: int, planned: Attempt | None = None) -> None:
        entry = request.entry
        if entry.redirects:
            self.redirected.add(entry.rid)
            epoch = self.groups.channel(group).epoch
            self.events.redirected(entry.rid, group=group, epoch=epoch, delivered_tokens=request.delivered_tokens)
        elif not entry.handoffs:
            self.events.dispatched(entry.rid)
        self._send(request, group, planned)

    def _send(self, request: RequestT, group: int, planned: Attempt | None = None) -> None:
        entry, channel, router = request.entry, self.groups.channel(group), self.groups.router
        if request.call is not None:
            request.call.begun = True
        self._note_weights(request, channel.lifecycle)
        weights = channel.lifecycle.weights
        attempt = self.journal.begin_attempt(entry, group, channel.epoch, clock.monotonic(), weights, planned)
        if channel.lifecycle.known.marks:
            self.journal.add_marks(entry, channel.lifecycle.known.marks)
        request.found_group_full = router.load_of(group).is_full
        prefill_tokens = router.started(group, self.demand(request, request.cause), self.groups.shadow_holder(group))
        request.cached_tokens_on_group = entry.context_tokens - int(prefill_tokens)
        if entry.redirects and request.delivered_tokens and not channel.reports_progress:
            self.waiting.reservations.stream_waits(channel.lifecycle, request.priority)
        if entry.strikes:
            self.detector.limits.on_dispatch(channel.lifecycle, [strike.incident for strike in entry.strikes])
        if planned is not None:
            return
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

    def _note_weights(self, request: RequestT, target: GroupLifecycle) -> None:
        """Record the weights of a request that goes to ``target``, and mark its response if they call for that."""
        entry, call, journal = request.entry, request.call, self.journal
        if request.is_lent:
            return  # its borrower does this
        if request.adapter is not None and not request.delivered_tokens:
            journal.note_adapter(entry, target.adapter_digest(request.adapter))
        if (needed := request.needed_weights) is not None:
            match = needed.compare(target.identity)
            assert match is not Match.DIFFERENT, f"request {entry.rid} continues with other weights"
            is_at_home = request.ran_on is target and not target.has_changed_weights_since(request.waits_since)
            is_planned = request.cause is Cause.HANDOFF  # under PD disaggregation, every response has two groups
            if match is Match.UNKNOWN and not (is_at_home or is_planned):
                journal.add_mark(entry, "unknown_weights", UNKNOWN_WEIGHTS)
            elif not is_at_home and _may_change_adapter(request, target):
                journal.add_mark(entry, "unknown_weights", UNKNOWN_ADAPTER)
            journal.note_identity(entry, needed)
        elif entry.marks:
            journal.remove_mark(entry, "outdated_weights")
        if target.known.is_outdated:
            journal.add_mark(entry, "outdated_weights", OUTDATED_WEIGHTS)
        if call is not None and (call.identity is None or len(call.requests) < 2):
            call.identity = target.identity.without_name()
        elif call is not None and call.identity is not None and call.identity.differs_from(target.identity):
            journal.add_mark(entry, "unknown_weights", MIXED_CALL)
        request.ran_on = target

    def on_unnoticed_update(self, lifecycle: GroupLifecycle) -> None:
        """Mark the streams that have moved to a group which turns out to have got other weights.

        One without a token from it leaves instead, if it can finish at its origin. The group refuses one that is known
        to differ.
        """
        if not lifecycle.is_ready or lifecycle.group not in self.groups.channels:
            return
        here = {lifecycle.group: self.groups.router.load_of(lifecycle.group)}
        for request in self.requests_on(lifecycle.group, lifecycle.epoch):
            needed, entry = request.needed_weights, request.entry
            if needed is None or not entry.redirects or request.target_compares_weights:
                continue
            if not entry.had_token:
                must_leave = not self.eligibility.without_doubtful_weights(request, here)
                if needed.differs_from(lifecycle.identity) or (must_leave and self.try_elsewhere(request)):
                    continue
            self.journal.add_mark(entry, "unknown_weights", UNKNOWN_WEIGHTS)
        self.pump()

    # ---- requests end --------------------------------------------------------------------------------------------

    def abort(self, abort: Abort) -> None:
        """Abort one request, or all. A request that is on no group ends here, the others when their group says so."""
        if abort.abort_all:
            channels = [*self.groups.channels.values(), *self.groups.borrowed.values()]
            for channel in [channel for channel in channels if channel.lifecycle.is_up_to_date]:
                self.groups.send(channel, self.abort_of_all(abort))
            targets = list(self.in_flight.values())
        else:
            target = self.in_flight.get(abort.rid or "")
            targets = [] if target is None else [target]
        for request in targets:
            request.abort_requested = True
            attempt = request.entry.attempt
            if attempt is None:
                self.waiting.remove(request.entry.rid)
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
        may_return = channel.lifecycle not in request.refused_by and not channel.lifecycle.known.is_borrowed
        if has_accepted and may_return and not request.is_on_retry:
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

    def pass_on_abort(self, request: RequestT) -> None:
        """End a request that `owes_abort`, with the tokens that it has."""
        request.abort_requested = True
        if request.entry.attempt is not None:
            self.abort_attempt(request)
        self.end_aborted(request, self.make_abort(abort_message="Aborted"))

    def _refuse_soon(self, request: RequestT, failure: Failure) -> None:
        """Refuse a request in the next loop iteration, because SGLang still looks the request up in this one."""
        asyncio.get_running_loop().call_soon(self.refuse, request, failure)

    def refuse(self, request: RequestT, failure: Failure, aborts: bool = False) -> None:
        """End a request with an error that names it. Its client never gets a silently different response.
        ``aborts``: its group, if it is on one, has not ended it.

        A request that only cannot be resumed starts again instead, if it may, or else gets the abort that it is owed.
        """
        rid = request.entry.rid
        if self.in_flight.get(rid) is not request:
            return
        if failure.kind == "not_continuable" and self.start_again(request):
            return
        if failure.kind in ("not_continuable", "weights") and owes_abort(request):
            return self.pass_on_abort(request)
        if aborts and request.entry.attempt is not None:
            self.abort_attempt(request)
        if failure.reaches_client:
            self.events.refused(rid, failure.kind, failure.message)
        self.close(request.entry, failure)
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

    def close(self, entry: Entry, refusal: Failure | None = None) -> None:
        """Forget a request that has ended."""
        if self.journal.get(entry.rid) is not entry:
            return  # it is closed already, and its id may belong to another request by now
        request = self.in_flight[entry.rid]
        if entry.attempt is not None:
            self._uncount(request, has_ended=True)
            if entry.had_token and refusal is None:
                self.detector.on_success(request)
            # Relay mode counts no tokens of a response that is not streamed.
            if request.delivered_tokens and not request.is_probe:
                self.groups.router.traffic.output_tokens.add(request.delivered_tokens)
        self.journal.close(entry.rid)
        self.waiting.remove(entry.rid)
        del self.in_flight[entry.rid]
        has_verdict = refusal is not None and refusal.kind in ("poison", "redirect_limit")
        if entry.strikes and (request.abort_requested or refusal is not None) and not has_verdict:
            self._pass_on_strikes(request)
        request.close()
        if request.outcome is not None:
            request.outcome.rids.pop(entry.rid, None)
        self.redirected.discard(entry.rid)
        self.events.gone(entry.rid, _ending_of(request, refusal))

    def _pass_on_strikes(self, request: RequestT) -> None:
        retry = self.detector.on_unfinished(request, self.in_flight.values())
        if retry is not None and retry.entry.rid in self.waiting:
            self.trials.hold(retry)
            self.waiting.requeue([retry.entry.rid])


def _ending_of(request: InFlight, refusal: Failure | None) -> ResponseOutcome:
    if request.is_lent or (refusal is not None and not refusal.reaches_client):
        return "taken_back"
    if refusal is not None:
        return "lost"
    if request.abort_requested:
        return "taken_back" if request.is_from_router else "aborted"
    return "saved"
