"""Decides which requests of a server without a healthy replica go to which sibling.

Borrowing must not spread a failure. So these requests wait for their own replica, as they would without siblings:

* a suspect that needs a trial, and any request that was on a sibling when that failed without an explanation;
* a request that has failed here, and on another server before our router sent it;
* the other requests of such a request's call, which is why one call uses only one sibling at a time;
* after a crash from load, new requests except short ones, and streams that would form a like batch on a lender;
* requests that lenders have returned or lost too often, or whose LoRA adapter no lender has;
* requests that a lender could not hand back, because they cannot resume.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from sglang_kevlar.core import clock
from sglang_kevlar.core.batch_limits import may_be_load
from sglang_kevlar.core.batch_sizes import FLOOR_REQUESTS, BatchSize
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.borrowing import Borrowing
from sglang_kevlar.core.evidence import BlameVerdict, EpochId, Incident, Stage, Strike
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad, Speed
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.queue_report import MAX_RESERVED_TOKENS
from sglang_kevlar.core.stall_relief import StallRelief
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.pod_protocol.request_report import RequestReport
from sglang_kevlar.siblings.protocol import BorrowerNeed, Marks, Return
from sglang_kevlar.siblings.source import NO_OFFER, Sibling, SiblingGroups

logger = logging.getLogger(__name__)

#: how long a sibling gets no request after it has returned one for lack of capacity
FULL_BACKOFF_S = 1.0
#: A request is lent no more once it has been moved so often, or so many lenders have failed under it. It
#: may need what no offer shows, such as a slot for its adapter, and each return restarts its --hold-timeout.
MAX_RETURNS, MAX_LOST_LENDERS = 12, 2
#: Clients choose their requests' ids, and a `BorrowerNeed` is sent often. A loan with a longer id is not listed.
MAX_LISTED_ID_CHARS = 512
#: how long `Borrowing.ask_for_peer` lasts
PEER_REQUEST_S = 5.0


class Borrower(Borrowing, RequestHooks):
    def __init__(
        self,
        failover: Failover[Any],
        source: SiblingGroups,
        refusal: Callable[[], str],
        kv_holder: Callable[[Channel], Channel | None] = lambda own: None,
        on_approximate: Callable[[InFlight, str], None] = lambda request, why: None,
        has_failed_elsewhere: Callable[[InFlight], bool] = lambda request: False,
    ) -> None:
        """
        Args:
            failover: has ``source`` among its groups. The caller adds this object to its hooks.
            source: the siblings.
            refusal: returns why this server borrows nothing now, or an empty string.
            kv_holder: see `Borrowing.kv_holder`.
            on_approximate: is told of a response that a lender has resumed only approximately.
            has_failed_elsewhere: returns the request's `RouterAttempt.is_suspect`.
        """
        self._failover = failover
        self._groups = failover.groups
        self._dispatcher = failover.dispatcher
        self._detector = failover.dispatcher.detector
        self._source = source
        self._refusal = refusal
        self._kv_holder = kv_holder
        self._on_approximate = on_approximate
        self._has_failed_elsewhere = has_failed_elsewhere
        self._log = RareLog(logger)
        #: of the own replica that was ready last; empty until then
        self._identity = WeightsIdentity()
        #: of the own replica that served last; that of a sibling is taken to be the same
        self._speed: Speed | None = None
        #: the losses since an own replica was last healthy, also those of siblings that had requests of ours
        self._incidents: dict[EpochId, Incident] = {}
        #: what these incidents allow a lender's batches to become; empty if they set no limit
        self._batch_limit = BatchSize()
        #: the requests that were lent under a limit of the prefill, and may still be in theirs
        self._prefilling: list[InFlight] = []
        #: for each call in flight that has used a sibling: the last such replica
        self._lender_of: dict[Call, Channel] = {}
        #: the calls with a suspect, each with the incidents of lenders that made it one
        self._suspect_calls: dict[Call, set[Incident]] = {}
        #: the replicas that have returned a request because they lack its adapter
        self._lacking_adapter: WeakKeyDictionary[InFlight, frozenset[Channel | None]] = WeakKeyDictionary()
        self._has_waiting_streams = False
        self._needs_peer_until = -math.inf
        #: The streams that are yet to leave a stalled own replica, with their KV. Found at most once in each poll.
        self._stalled_streams: dict[InFlight, int] | None = None
        #: of each sibling that has stalled
        self._reliefs: dict[Channel, StallRelief] = {}
        source.aborted_by = self._aborted_by
        source.on_offer = self._on_offer
        source.has_requests = self._has_requests
        source.on_server_gone = self._on_server_gone
        self._groups.borrowing = self

    # ---- which request may go where --------------------------------------------------------------------------------

    def lenders_for(self, request: InFlight) -> Iterator[int]:
        if self.is_unlendable(request) or self._refusal():
            return
        is_stream = bool(request.delivered_tokens)
        if not is_stream and self._would_delay_streams(request):
            return
        if not is_stream and self._may_repeat_crash(request.entry.prompt_tokens):
            return
        only = self._only_lender_for(request)
        for sibling in self._usable_for(request):
            is_open = is_stream or sibling.offer.takes_new_requests
            is_allowed = only is None or only is sibling.channel
            if is_open and is_allowed and self._fits(request, sibling) and self._keeps_batch_limit(request, sibling):
                yield sibling.id

    def _would_delay_streams(self, request: InFlight) -> bool:
        """Long contexts leave a stalled replica gradually, so the lenders' capacity is kept for them."""
        if self._has_waiting_streams:
            return True
        if self._stalled_streams is None:
            self._stalled_streams = {each: each.entry.reserved_tokens for each in self._streams_due_to_leave()}
        if not self._stalled_streams:
            return False
        loads = [self._load_of(sibling) for sibling in self._usable() if sibling.offer.tokens]
        free_places = sum(load.places - load.all_requests if load.places else math.inf for load in loads)
        free_tokens = sum(load.capacity_tokens - load.tokens for load in loads)
        needed_tokens = sum(self._stalled_streams.values()) + request.entry.reserved_tokens
        return free_places <= len(self._stalled_streams) or free_tokens < needed_tokens

    def _streams_due_to_leave(self) -> Iterator[InFlight]:
        for channel in self._groups.channels.values():
            if (stall := channel.lifecycle.watch.stall) is None:
                continue
            for request in self._dispatcher.requests_on(channel.group, channel.epoch):
                is_movable_stream = bool(request.delivered_tokens) and not self.is_unlendable(request)
                if is_movable_stream and self._detector.may_be_relieved(request, stall):
                    yield request

    def _fits(self, request: InFlight, sibling: Sibling) -> bool:
        is_congested = sibling.link is None or sibling.link.is_congested
        if not sibling.offer.tokens or is_congested or clock.monotonic() < sibling.full_until:
            return False
        return self._load_of(sibling).can_run(self._tokens_to_start(request))

    def _tokens_to_start(self, request: InFlight) -> int:
        """The KV that a scheduler must have free, as `core.capacity` counts it for the lender."""
        entry, max_req_len = request.entry, self._groups.limits.present.max_req_len
        longest = min(max_req_len, entry.prompt_tokens + (request.max_new_tokens or max_req_len))
        return max(entry.context_tokens, min(longest, entry.context_tokens + MAX_RESERVED_TOKENS))

    def _keeps_batch_limit(self, request: InFlight, sibling: Sibling) -> bool:
        limit = self._batch_limit
        if 0 < limit.requests <= self._load_of(sibling).all_requests:
            return False
        there = [each for each in self._prefilling if _is_in_prefill(each) and each.attempt.group == sibling.id]
        return not there or sum(each.entry.context_tokens for each in (*there, request)) <= limit.prefill_tokens

    def is_unlendable(self, request: InFlight) -> bool:
        """Whether no sibling may get the request, whatever their capacity."""
        entry = request.entry
        cannot_return = entry.non_resumable_reason is not None or entry.bound_to is not None
        was_refused = any(lifecycle.known.is_borrowed for lifecycle in request.refused_by)
        if cannot_return or was_refused or request.is_probe or self._has_tried_too_often(request):
            return True
        if request in self._lacking_adapter and not self._usable_for(request):
            return True
        if self._has_failed_here(request) and self._has_failed_elsewhere(request):
            return True
        standing = self._detector.standing(request)
        return standing.is_tried or standing is SuspectState.AWAITS_VERDICT or bool(self._suspected_of(request))

    def _has_tried_too_often(self, request: InFlight) -> bool:
        entry, siblings = request.entry, self._source.table.groups
        lost_lenders = sum(strike.is_counted and strike.incident.group in siblings for strike in entry.strikes)
        return entry.moves + entry.redirects >= MAX_RETURNS or lost_lenders >= MAX_LOST_LENDERS

    def is_suspect(self, request: InFlight) -> bool:
        """A request is not kept from its router for a server that has gone, unless it was in another failure too.

        If it has taken that whole server down, it would take this one down as well, and the router would then retry it
        all the same. So holding it would only crash this server too.
        """
        if not (of_lenders := self._suspected_of(request)):
            return False
        incidents = {*of_lenders, *(strike.incident for strike in request.entry.strikes if strike.is_evidence)}
        return len(incidents) > 1 or not incidents.pop().is_server_gone

    def report_on(self, request: InFlight) -> RequestReport:
        """What our router is told. A server that has gone whole counts for nothing, because nodes are often reclaimed
        together. The router's own count bounds a request that ends whole servers."""
        excused = {strike.incident for strike in request.entry.strikes if _is_excused(strike)}
        lenders = {each.id for each in self._suspected_of(request) if not each.is_server_gone and each not in excused}
        attempt, lent_tokens = request.entry.attempt, None
        if attempt is not None and (lender := self._source.table.groups.get(attempt.group)) is not None:
            if lender.offer.is_stalled:
                lenders.add((attempt.group, attempt.epoch))
            else:
                lent_tokens = request.delivered_tokens
        has_failed_here = self._has_failed_here(request)
        is_suspect = has_failed_here or bool(lenders)
        has_failed_twice = len(lenders) > 1 or (has_failed_here and bool(lenders))
        is_quarantined = has_failed_twice or (is_suspect and self._has_failed_elsewhere(request))
        return RequestReport(is_suspect, is_quarantined, lent_tokens)

    def _has_failed_here(self, request: InFlight) -> bool:
        """Whether the request may have caused a failure or the present stall of an own replica."""
        entry = request.entry
        own = None if entry.attempt is None else self._groups.channels.get(entry.attempt.group)
        if own is not None and own.lifecycle.is_stalled and entry.started:
            return True
        # A request that was only queued may be a copy of one that ran.
        has_copies = request.call is not None and len(request.call.requests) > 1
        own_strikes = (strike for strike in entry.strikes if strike.incident.group not in self._source.table.groups)
        counted = (strike for strike in own_strikes if not _is_excused(strike))
        return any(strike.is_open if has_copies else strike.is_evidence for strike in counted)

    def _note_prefill_suspects(self, requests: Sequence[InFlight]) -> None:
        """``requests``: those on a replica that is lost. A replica does not decode during a prefill, so a request that
        was in its prefill at the failures of two servers explains both."""
        for request in requests:
            strikes = [strike for strike in request.entry.strikes if strike.is_evidence]
            has_only_prefilled = not request.delivered_tokens and all(each.stage is Stage.PREFILL for each in strikes)
            is_in_this_loss = bool(strikes) and strikes[-1] is request.entry.strikes[-1]
            if has_only_prefilled and is_in_this_loss and self.report_on(request).is_quarantined:
                for strike in strikes:
                    strike.incident.has_prefill_suspect = True

    def _suspected_of(self, request: InFlight) -> list[Incident]:
        """The failures and stalls of lenders that the request, or another of its call, may have caused."""
        of_call = () if request.call is None else self._suspect_calls.get(request.call, ())
        return [*(each for each in of_call if each.verdict is not BlameVerdict.NOBODY), *self._open_incidents(request)]

    def _open_incidents(self, request: InFlight) -> list[Incident]:
        """The unexplained failures and stalls of lenders under this request."""
        siblings = self._source.table.groups
        incidents = (strike.incident for strike in request.entry.strikes if strike.run_s >= 0 and strike.is_open)
        return [each for each in incidents if each.group in siblings]

    def queue_key(self, request: InFlight) -> Hashable:
        """A request that fits no sibling must not hold up the smaller ones."""
        if self.is_unlendable(request):
            return None
        is_too_long = self._may_repeat_crash(request.entry.prompt_tokens)
        lenders = self._only_lender_for(request), self._lacking_adapter.get(request)
        return self._tokens_to_start(request).bit_length(), is_too_long, lenders

    def has_lender(self) -> bool:
        """Whether a sibling lends a replica that makes progress. That replica may be full."""
        return any(not sibling.offer.is_stalled for sibling in self._usable())

    def may_lend_new_requests(self) -> bool:
        return self.has_lender() and not self._refusal() and not self._may_repeat_crash(prompt_tokens=1)

    def may_give_second_opinion(self, request: InFlight) -> bool:
        return self.has_lender() and not self._refusal() and not self.is_unlendable(request)

    def ask_for_peer(self) -> bool:
        self._needs_peer_until = clock.monotonic() + PEER_REQUEST_S
        peers = self._asked_as_peers()
        return any(sibling.offer.is_peer and not sibling.offer.is_stalled for sibling in peers)

    def _asked_as_peers(self) -> list[Sibling]:
        """All siblings are asked until one agrees. The rest are then free for other servers."""
        if clock.monotonic() >= self._needs_peer_until or self._refusal():
            return []
        usable = list(self._usable())
        agreeing = [each for each in usable if each.need.needs_peer and each.offer.is_peer]
        return [each for each in agreeing if not each.offer.is_stalled][:1] or usable

    def kv_holder(self, own: Channel) -> Channel | None:
        return self._kv_holder(own)

    def _usable(self) -> Iterator[Sibling]:
        return (each for each in self._source.table.groups.values() if each.lends and not self.why_unusable(each))

    def _usable_for(self, request: InFlight) -> list[Sibling]:
        lacking = self._lacking_adapter.get(request, frozenset())
        return [sibling for sibling in self._usable() if sibling.channel not in lacking]

    def why_unusable(self, sibling: Sibling) -> str:
        """Why this server does not use a replica that is lent; empty if it does."""
        return "it has loaded other weights" if self._identity.differs_from(sibling.lifecycle.identity) else ""

    def _load_of(self, sibling: Sibling) -> GroupLoad:
        return self._groups.router.load_of(sibling.id)

    def _has_requests(self, sibling: Sibling) -> bool:
        return bool(self._groups.router.requests_on(sibling.id))

    def _only_lender_for(self, request: InFlight) -> Channel | None:
        """The sibling that the request's call is using. A lost one stays that until its requests are judged."""
        call = request.call
        if call is None or call.requests in ([], [request.entry.rid]):  # a call lists a request after placing it
            return None
        lender = self._lender_of.get(call)
        return None if lender is None or lender.closed else lender

    def _may_repeat_crash(self, prompt_tokens: int) -> bool:
        """Whether a new request is kept from lenders after a crash from load.

        After a failed prefill, a short prompt is not. A router sends more to a server whose streams have ended on
        siblings, so more requests would be given back than without them.
        """
        for incident in self._incidents.values():
            if is_from_load(incident, self._failover):
                limit = _limit_after(incident, self._failover)
                if limit.requests or prompt_tokens > limit.prefill_tokens:
                    return True
        return False

    # ---- what happens ----------------------------------------------------------------------------------------------

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        self._identity = WeightsIdentity(fingerprint=ready.lifecycle.identity.fingerprint)

    def on_group_lost(self, group: int, epoch: int) -> None:
        self._note_incident(self._detector.incident(group, epoch))
        self._note_prefill_suspects(self._dispatcher.requests_on(group, epoch))

    def on_lender_lost(self, lifecycle: GroupLifecycle, requests: Sequence[InFlight]) -> None:
        self._note_incident(self._detector.incident(lifecycle.group, lifecycle.epoch))
        self._note_suspect_calls(requests)
        self._note_prefill_suspects(requests)

    def _on_server_gone(self, epoch_id: EpochId) -> None:
        self._detector.incident(*epoch_id).is_server_gone = True

    def _note_suspect_calls(self, requests: Sequence[InFlight]) -> None:
        for request in requests:
            if request.call is not None and (incidents := self._open_incidents(request)):
                self._suspect_calls.setdefault(request.call, set()).update(incidents)

    def _note_incident(self, incident: Incident) -> None:
        self._incidents[incident.id] = incident
        self._batch_limit = self._batch_limit.strictest(_limit_after(incident, self._failover))
        self._send_need()  # ahead of the requests that migrate

    def on_groups_changed(self) -> None:
        for load in self._groups.router.groups.values():
            self._speed = load.speed
            if not load.lifecycle.suspicions:
                self._incidents.clear()
                self._batch_limit = BatchSize()
                self._prefilling.clear()
        for sibling in self._source.table.groups.values():
            self._follow_offer(sibling)

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        if (channel := self._groups.borrowed.get(request.attempt.group)) is None:
            return
        if self._stalled_streams:
            self._stalled_streams.pop(request, None)
        if request.call is not None:
            self._lender_of[request.call] = channel
        if self._batch_limit.prefill_tokens:
            others = (each for each in self._prefilling if each is not request and _is_in_prefill(each))
            self._prefilling = [*others, request]

    def on_message(self, channel: Channel, message: object) -> bool:
        if not isinstance(message, Return | Marks):
            return False
        if (request := self._dispatcher.find(message.rid, channel)) is None:
            return True
        if isinstance(message, Marks):
            self._mark(request, message)
            return True
        if request.abort_requested:
            return True  # its abort follows in the channel, and would not find it in the hold queue
        if message.lacks_adapter:
            self._lacking_adapter[request] = self._lacking_adapter.get(request, frozenset()) | {channel}
            said = "Sibling %s does not have the LoRA adapter of request %r, or has other files for it"
            self._log("adapter", said, channel.place.name, request.entry.rid[:128])
        elif message.refusal:
            said = "Sibling %s has refused request %r, which waits for its own replica: %s"
            self._log("refused", said, channel.place.name, request.entry.rid[:128], message.refusal)
        else:
            self._source.table.groups[channel.group].full_until = clock.monotonic() + FULL_BACKOFF_S
        self._dispatcher.take_back(request, was_refused=bool(message.refusal) and not message.lacks_adapter)
        return True

    def _mark(self, request: InFlight, message: Marks) -> None:
        if "approximate" in message.marks and "approximate" not in request.entry.marks:
            self._on_approximate(request, message.marks["approximate"])
        self._failover.journal.add_marks(request.entry, message.marks)

    def _on_offer(self, sibling: Sibling) -> None:
        self._follow_offer(sibling)
        self._dispatcher.pump()

    def _follow_offer(self, sibling: Sibling) -> None:
        if sibling.lends and sibling.replica is not None:
            load = self._load_of(sibling)
            load.speed = self._speed or load.speed
            load.places = sibling.replica.places
            load.capacity_tokens = sibling.offer.tokens
            sibling.lifecycle.foreign_requests = sibling.offer.other_requests
            sibling.lifecycle.watch.quiet.note(sibling.offer.quiet_s, clock.monotonic())
            self._settle_broken_link(sibling)

    def _settle_broken_link(self, sibling: Sibling) -> None:
        """If the same replica is back and makes progress, only the link has failed, and not the lender."""
        broken = sibling.broken_link
        if broken is None or sibling.replica is None or not _makes_progress(sibling):
            return
        sibling.broken_link = None
        if not broken.was_to(sibling.replica):
            return
        incident_id = sibling.id, broken.epoch
        self._detector.on_recovery(*incident_id, evidence=f"sibling {sibling.name} lends the same replica again")
        for request in self._dispatcher.in_flight.values():
            for strike in request.entry.strikes:
                if strike.incident.id == incident_id:
                    strike.is_counted = False
        self._requeue_held()

    def _aborted_by(self, abort: Any, lifecycle: GroupLifecycle) -> list[str]:
        journal = self._failover.journal
        is_of_all = abort.abort_all or abort.rid == journal.mark
        if not is_of_all:
            return [abort.rid]
        entries = journal.running_on(lifecycle.group, lifecycle.epoch)
        return [entry.attempt.wire_rid for entry in entries if entry.attempt is not None]

    # ---- with time -------------------------------------------------------------------------------------------------

    async def poll(self) -> None:
        is_borrowing = self._groups.is_borrowing()

        def is_in_use(sibling: Sibling) -> bool:
            return self._has_requests(sibling) or (is_borrowing and sibling.lends)

        self._source.review(is_in_use)
        self._has_waiting_streams = is_borrowing and self._any_stream_waits()
        self._stalled_streams = None
        self._send_need()
        if self._lender_of:
            calls = self._dispatcher.calls
            self._lender_of = {call: lender for call, lender in self._lender_of.items() if call in calls}
            self._suspect_calls = {call: each for call, each in self._suspect_calls.items() if call in calls}
        has_stalled_lender = any(sibling.offer.is_stalled for sibling in self._usable())
        if len(self._dispatcher.waiting) or has_stalled_lender or self._reliefs:
            async with self._failover.lock:
                self._leave_stalled_siblings()
                self._return_to_drained_replica()

    def _send_need(self) -> None:
        is_borrowing = self._groups.is_borrowing()
        peers = self._asked_as_peers()
        for sibling in self._source.table.groups.values():
            returnable = frozenset(() if is_borrowing else self._returnable_wire_rids(sibling))
            need = BorrowerNeed(
                is_borrowing, self._has_waiting_streams, self._batch_limit.requests, returnable, sibling in peers
            )
            if sibling.link is not None and sibling.is_connected and sibling.need != need:
                sibling.need = need
                sibling.link.send(need)

    def _returnable_wire_rids(self, sibling: Sibling) -> list[str]:
        """Of the requests on a sibling that an own replica would take, even if they must queue there."""
        if not sibling.lends or not self._has_requests(sibling):
            return []
        healthy = [load for load in self._groups.router.groups.values() if not load.lifecycle.suspicions]
        requests = self._dispatcher.requests_on(sibling.id, sibling.epoch)
        wire_rids = (each.attempt.wire_rid for each in requests if self._may_return(each, healthy))
        return [wire_rid for wire_rid in wire_rids if len(wire_rid) <= MAX_LISTED_ID_CHARS]

    def _may_return(self, request: InFlight, own: Sequence[GroupLoad]) -> bool:
        if any(strike.incident.verdict is BlameVerdict.REPLICA for strike in request.entry.strikes):
            return False  # it would crash that replica again
        is_suspect = self._detector.standing(request) is not SuspectState.FREE
        return not is_suspect and bool(self._dispatcher.eligibility.able_to_take(request, own))

    def _any_stream_waits(self) -> bool:
        heads = (self._dispatcher.in_flight[held.rid] for held, _ in self._dispatcher.waiting.queue.heads())
        return not self._refusal() and any(each.delivered_tokens and not self.is_unlendable(each) for each in heads)

    def _return_to_drained_replica(self) -> None:
        """A stream that has left a drained replica for a sibling would have finished there without siblings."""
        own = (channel.lifecycle for channel in self._groups.channels.values())
        if self._groups.router.any_serves() or not any(each.is_up_to_date for each in own):
            return
        dispatcher = self._dispatcher
        for held in list(dispatcher.waiting):
            request = dispatcher.in_flight[held.rid]
            is_free_stream = bool(request.delivered_tokens) and held.rid not in dispatcher.trials
            origin = dispatcher.eligibility.origin_of(request) if is_free_stream else None
            if origin is not None and not dispatcher.eligibility.is_served(request):
                dispatcher.dispatch_held(request, origin.group)

    def _leave_stalled_siblings(self) -> None:
        """Only for the own replica, because a request may take the stall along."""
        now = clock.monotonic()
        before, self._reliefs = self._reliefs, {}
        for sibling in self._usable():
            if (channel := sibling.channel) is None or not sibling.offer.is_stalled:
                continue
            relief = self._reliefs[channel] = before.get(channel) or StallRelief(channel, self._dispatcher, now)
            if sibling.offer.is_detokenizer_stalled:
                relief.stall = relief.stall._replace(site="detokenizer")
            if self._groups.is_borrowing():
                requests = self._dispatcher.requests_on(sibling.id, sibling.epoch)
                going = [each for each in requests if relief.may_leave(each) and self._is_only_drained_away(each)]
            else:
                going = [*relief.plan(now)]
            if going:
                self._take_back(going, sibling)
        for earlier in before:
            if earlier not in self._reliefs and not earlier.lifecycle.is_over:
                self._on_lender_recovered(earlier)

    def _is_only_drained_away(self, request: InFlight) -> bool:
        """Whether this is a stream for `_return_to_drained_replica`, whose replica is healthy and has its KV."""
        origin = self._dispatcher.eligibility.origin_of(request)
        return bool(request.delivered_tokens) and origin is not None and not origin.suspicions

    def _on_lender_recovered(self, channel: Channel) -> None:
        self._detector.on_recovery(channel.group, channel.epoch)
        self._requeue_held()

    def _requeue_held(self) -> None:
        """They may have become lendable."""
        waiting = self._dispatcher.waiting
        waiting.requeue([held.rid for held in waiting])

    async def recall(self) -> None:
        """Take all requests back, as before a pause."""
        async with self._failover.lock:
            for sibling in self._source.table.groups.values():
                if sibling.lends:
                    self._take_back(self._dispatcher.requests_on(sibling.id, sibling.epoch), sibling)

    def _take_back(self, requests: list[InFlight], sibling: Sibling) -> None:
        if requests and sibling.offer.is_stalled:
            self._detector.on_relief(sibling.id, sibling.epoch, requests, clock.monotonic())
            self._note_suspect_calls(requests)
        for request in requests:
            self._dispatcher.relocate(request, Cause.FAILOVER)
        self._dispatcher.pump()


def is_from_load(incident: Incident, failover: Failover[Any]) -> bool:
    """Whether there is evidence that load has caused a crash. A poison request may run out of memory too.

    A decode step with more requests than ever before is enough. A batch limit waits for a second such crash, but four
    siblings would have theirs at once. A prefill of a new size is not, because many poison requests are long.
    """
    if incident.verdict is not BlameVerdict.OPEN:
        return incident.verdict is BlameVerdict.LOAD
    has_evidence = incident.facts.is_out_of_memory or failover.dispatcher.detector.limits.may_explain(incident)
    return has_evidence or _unproven(incident).requests > FLOOR_REQUESTS


def _unproven(incident: Incident) -> BatchSize:
    """Those sizes of a crashed batch that had never run well in its epoch."""
    batch = incident.facts.batch
    return batch.running.above(batch.ran_well) if batch is not None and may_be_load(incident) else BatchSize()


def _limit_after(incident: Incident, failover: Failover[Any]) -> BatchSize:
    """Half of a batch whose size may have caused a crash. The lender's own arrivals come on top."""
    failed, batch = _unproven(incident), incident.facts.batch
    if batch is not None and is_from_load(incident, failover):
        # Under the overlap schedule, a decode step is in flight beside most prefills.
        prefill_tokens = batch.running.prefill_tokens
        failed = BatchSize(prefill_tokens, failed.requests if prefill_tokens else batch.running.requests)
    return BatchSize(failed.prefill_tokens // 2, failed.requests // 2 if failed.requests > FLOOR_REQUESTS else 0)


def _is_excused(strike: Strike) -> bool:
    return strike.stage is Stage.DECODE and strike.incident.has_prefill_suspect


def _makes_progress(sibling: Sibling) -> bool:
    offer = sibling.offer
    return offer is not NO_OFFER and not offer.is_stalled and not offer.quiet_s


def _is_in_prefill(request: InFlight) -> bool:
    return request.entry.attempt is not None and not request.entry.had_token
