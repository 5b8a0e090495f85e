"""The lender's side: runs the requests of siblings on an own replica, as far as they fit beside the own ones.

A lent request is in the journal, so that placement, capacity and blame see it. It is bound to its replica, and never
held, moved or retried here. Whatever would disturb it ends it, and its borrower resumes it elsewhere.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from sglang_kevlar.core import clock
from sglang_kevlar.core.capacity import Capacity
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.siblings.borrower import is_from_load
from sglang_kevlar.siblings.protocol import (
    BorrowerNeed,
    Cancel,
    LenderFailure,
    Link,
    Marks,
    Offer,
    Replica,
    Request,
    Return,
    Withdrawal,
)

#: How often a borrower gets a changed offer: one whose own replica serves, and one that borrows.
OFFER_INTERVAL_S, BORROWING_OFFER_INTERVAL_S = 1.0, 0.2
#: A replica whose queue has not been empty for this long is full. Any request waits there for a step or two.
BACKLOG_S = 0.5
#: Loans are returned when an own request has been queued for this long, even if their borrowers have no replica.
RETURN_LOANS_AFTER_S = 2.0
MAX_REASON_CHARS = 1000
#: how often the audits are asked whether this server is the peer of a borrower that needs one
PEER_INTERVAL_S = 0.5


@dataclass(eq=False)
class Client:
    """One frontend of a borrower."""

    link: Link
    name: str
    #: whether it has proven a key. Otherwise its requests get no precedence over anybody's.
    has_key: bool = True
    #: returns why this borrower is not served yet, or an empty string
    refusal: Callable[[], str] = str
    #: whether it is known to be a server of the fleet, and no client that has the API key
    is_member: Callable[[], bool] = lambda: True
    need: BorrowerNeed = field(default_factory=BorrowerNeed)
    #: None while it gets none
    replica: GroupLifecycle | None = None
    #: `Replica.epoch`
    epoch: int = 0
    #: by the borrower's wire id
    requests: dict[str, InFlight] = field(default_factory=dict)
    #: what it was told last, and when it gets the next offer (monotonic time)
    offer: Offer | None = None
    reason: str = ""
    offer_due_at: float = 0.0
    #: `Offer.is_peer`, and when the audits are next asked for it (monotonic time)
    is_peer: bool = False
    peer_due_at: float = 0.0


@dataclass(eq=False)
class Loan:
    client: Client
    #: the borrower's wire id
    rid: str
    #: the last ones that the borrower was sent
    marks: dict[str, str] = field(default_factory=dict)


class LacksAdapterError(ValueError):
    """This server does not have the files of a request's LoRA adapter under its name."""


class OpenRequest(Protocol):
    def __call__(self, payload: bytes, rid: str, group: int, client: Client) -> InFlight:
        """Validate a request, and open its entry in the journal, bound to ``group``. Raises ValueError."""


class Lender(RequestHooks):
    def __init__(
        self,
        failover: Failover[Any],
        open_request: OpenRequest,
        stores_of: Callable[[Channel], tuple[str, dict[str, str], list[str]]],
        refusal: Callable[[], str],
        server: str = "",
        serve_as_peer: Callable[[str], Awaitable[bool]] | None = None,
        lends_marked: bool = False,
    ) -> None:
        """
        Args:
            failover: the caller adds this object to its hooks.
            open_request: reads a request. Another hook passes its outputs on, with `loan_of` and `end`.
            stores_of: returns `Replica.kv_format`, `Replica.kv_settings` and `Replica.stores` of an own group.
            refusal: returns why this server lends nothing now, or an empty string.
            server: `Replica.server`.
            serve_as_peer: see `ServerPlugin.serve_as_peer`.
            lends_marked: whether a replica is lent although audits suggest that it is corrupt.
        """
        self._groups = failover.groups
        self._failover = failover
        self._dispatcher = failover.dispatcher
        self._open_request = open_request
        self._stores_of = stores_of
        self._refusal = refusal
        self._server = server
        self._serve_as_peer = serve_as_peer
        self._lends_marked = lends_marked
        #: A request may crash a frontend too. But if there are several, a borrower's next link may reach any of them.
        self._frontend_id = "" if failover.journal.mark else secrets.token_hex(8)
        self.clients: list[Client] = []
        self._loans: dict[InFlight, Loan] = {}
        #: valid until the next poll
        self._capacities: dict[GroupLifecycle, Capacity] = {}
        #: since when each replica's queue has not been empty (monotonic time)
        self._queued_since: dict[GroupLifecycle, float] = {}
        #: The loans to return for own requests, as of the last poll. Each is handed back after its next output,
        #: so that one which has just hung or crashed the replica does not leave without a strike.
        self._returning: set[InFlight] = set()
        #: when a loan was last returned (monotonic time); an earlier report of the queue is out of date
        self._returned_at = -math.inf

    # ---- calls from a link -----------------------------------------------------------------------------------------

    def attach(self, client: Client) -> None:
        self.clients.append(client)
        self._review(client)

    def detach(self, client: Client) -> None:
        self.clients.remove(client)
        self._end_all(client)

    def on_client_message(self, client: Client, message: BorrowerNeed | Request | Cancel) -> None:
        if isinstance(message, Request):
            self._on_request(client, message)
        elif isinstance(message, Cancel):
            if (request := client.requests.get(message.rid)) is not None:
                self.end(request)
        else:
            client.need = message
            client.is_peer &= message.needs_peer
            client.offer_due_at = 0.0
            self._review(client)

    def _on_request(self, client: Client, message: Request) -> None:
        self._choose_replica(client)
        replica = client.replica
        if replica is None or replica.is_over or message.epoch != client.epoch or message.rid in client.requests:
            return  # the withdrawal ends the request for its borrower
        if replica.identity.differs_from(WeightsIdentity(fingerprint=message.weights_id)):
            client.link.send(Return(message.rid, "it needs other weights"))
            return
        capacity = self._capacity(replica)  # before the request is in the journal
        rid = f"lent-{secrets.token_hex(8)}"  # no client can guess it, and so none can use it too
        try:
            request = self._open_request(message.payload, rid, replica.group, client)
        except ValueError as error:
            refusal = str(error)[:MAX_REASON_CHARS] or "it is invalid"
            client.link.send(Return(message.rid, refusal, lacks_adapter=isinstance(error, LacksAdapterError)))
            return
        request.is_lent = True
        self._dispatcher.add(request)
        self._loans[request] = Loan(client, message.rid)
        client.requests[message.rid] = request
        if self._dispatcher.detector.refused.find(request.digest) is not None:
            self.hand_back(request, "an equal request has crashed its replica")
        elif not self._fits(request, replica, capacity) or not _keeps_batch_limit(client, self._load_of(replica)):
            self.hand_back(request)
        else:
            capacity.add(request)
            self._dispatcher.place(request)

    # ---- what fits -------------------------------------------------------------------------------------------------

    def _fits(self, request: InFlight, replica: GroupLifecycle, capacity: Capacity) -> bool:
        if not self._takes_requests(replica) or (not request.delivered_tokens and self._streams_wait()):
            return False
        load = self._load_of(replica)
        lacks_slot = 0 < load.adapter_slots <= len(load.adapters) and request.adapter not in load.adapters
        return not load.all_requests or (load.has_place and not lacks_slot and capacity.has_kv_for(request))

    def _load_of(self, replica: GroupLifecycle) -> GroupLoad:
        return self._groups.router.load_of(replica.group)

    def _takes_requests(self, replica: GroupLifecycle) -> bool:
        return not (self._has_backlog(replica) or replica.suspicions)

    def _has_backlog(self, replica: GroupLifecycle) -> bool:
        has_queue = clock.monotonic() - self._queued_since.get(replica, math.inf) >= BACKLOG_S
        return has_queue or len(self._dispatcher.waiting) > len(self._dispatcher.trials)

    def _streams_wait(self) -> bool:
        return any(client.has_key and client.need.has_waiting_streams for client in self.clients)

    def _capacity(self, replica: GroupLifecycle) -> Capacity:
        if replica not in self._capacities:
            load = self._load_of(replica)
            requests = self._dispatcher.requests_on(replica.group, replica.epoch)
            self._capacities[replica] = Capacity(load, requests, waiting=0, threshold=None, is_polled=False)
        return self._capacities[replica]

    def _offer_for(self, client: Client, replica: GroupLifecycle) -> Offer:
        load = self._load_of(replica)
        attempts = (request.entry.attempt for request in client.requests.values())
        used_tokens = sum(attempt.reserved_tokens for attempt in attempts if attempt is not None)
        return Offer(
            other_requests=max(0, load.all_requests - len(client.requests)),
            tokens=used_tokens + self._capacity(replica).spare_tokens if self._takes_requests(replica) else 0,
            takes_new_requests=not self._streams_wait(),
            is_stalled=_makes_no_progress(replica),
            is_detokenizer_stalled=Symptom.DETOKENIZER_STALLED in replica.watch.symptoms,
            quiet_s=replica.watch.quiet.reported_s(clock.monotonic()),
            takes_kv=replica.features_off.isdisjoint(("kv-replication", "kv-promotion")),
            is_peer=client.is_peer,
        )

    # ---- own requests come first -----------------------------------------------------------------------------------

    def _return_loans_on(self, channel: Channel) -> None:
        """Return the loans whose own replica is back, and as many others as the `_shortage` needs, shortest first."""
        replica = channel.lifecycle
        if not self._has_backlog(replica):
            return
        lacking_places, lacking_tokens = self._shortage(channel)
        # A queued loan, such as a retracted one, has no next output, and holds up the requests behind it.
        queued = [each for each in self._queued_loans(channel) if lacking_places or not self._lacks_own_replica(each)]
        if queued:
            for request in queued:
                self._return_loan(request)
            return
        running = [
            each for each, loan in self._loans.items() if loan.client.replica is replica and each.entry.had_token
        ]
        for request in sorted(running, key=lambda each: (self._lacks_own_replica(each), each.entry.context_tokens)):
            if self._lacks_own_replica(request) and lacking_places <= 0 and lacking_tokens <= 0:
                return
            lacking_places -= 1
            lacking_tokens -= request.entry.context_tokens
            self._returning.add(request)

    def _queued_loans(self, channel: Channel) -> list[InFlight]:
        queued = (self._dispatcher.find(wire_rid, channel) for wire_rid, _ in channel.queued())
        return [request for request in queued if request is not None and request.is_lent]

    def _lacks_own_replica(self, request: InFlight) -> bool:
        loan = self._loans[request]
        return loan.rid not in loan.client.need.returnable

    def _shortage(self, channel: Channel) -> tuple[int, int]:
        """The places and the tokens of KV that overdue own requests lack. Behind a long prefill they lack neither."""
        replica, due_since = channel.lifecycle, clock.monotonic() - RETURN_LOANS_AFTER_S
        has_lasted = self._queued_since.get(replica, math.inf) <= due_since
        is_prefilling = any(rank.is_prefilling for rank in replica.ranks.values())
        if not has_lasted or is_prefilling or replica.reported_at <= self._returned_at:
            return 0, 0
        queued = dict(channel.queued())
        due = (self._dispatcher.find(wire_rid, channel) for wire_rid, since in queued.items() if since <= due_since)
        overdue = [request for request in due if request is not None and not request.is_lent]
        of_other_frontends = max(0, replica.queued_requests - len(queued))
        if not overdue and not of_other_frontends:
            return 0, 0
        places = min(len(overdue) + of_other_frontends, self._load_of(replica).requests_without_place)
        free_tokens = sum(rank.free_tokens or 0 for rank in replica.ranks.values())
        tokens = sum(request.entry.context_tokens for request in overdue) - free_tokens
        return max(1, places), tokens  # a scheduler also reserves KV for outputs

    def _return_loan(self, request: InFlight) -> None:
        self._returned_at = clock.monotonic()
        self.hand_back(request)

    # ---- which replica is lent -------------------------------------------------------------------------------------

    def why_not(self) -> str:
        """Why no replica is lent; empty if one is."""
        reasons = [self._why_not_lent(channel.lifecycle) for channel in self._groups.channels.values()]
        return self._refusal() or min(reasons, default="its replica is down")

    def _why_not_lent(self, replica: GroupLifecycle) -> str:
        limit = self._dispatcher.detector.limits.by_group.get(replica.group)
        if replica.is_cordoned:
            return "its replica is drained"
        if "corruption" in replica.known.marks and not self._lends_marked:
            return "its replica has failed an audit"
        if not replica.serves:
            return "its replica does not serve"
        if replica.weights != AT_START:
            return "its weights were changed at run time"
        if self._dispatcher.trials.is_trying:
            return "it is trying a suspected request"
        if limit is not None and not limit.is_permanent:
            return "load may have crashed its replica"
        return ""

    def _choose_replica(self, client: Client) -> None:
        replica = client.replica
        if replica is not None and replica.is_over:
            return  # `on_group_lost` follows, and has the verdict
        own_refusal = client.refusal()
        reason = own_refusal or self.why_not() or ("" if replica is None else self._why_not_lent(replica))
        if reason:
            self._withdraw(client, Withdrawal(reason, _stall_of(replica), awaits_listing=bool(own_refusal)))
        if client.replica is None and not own_refusal and not self.why_not():
            self._lend(client)

    def _lend(self, client: Client) -> None:
        def count_clients(channel: Channel) -> int:
            return sum(each.replica is channel.lifecycle for each in self.clients)

        lendable = (each for each in self._groups.channels.values() if not self._why_not_lent(each.lifecycle))
        channel = min(lendable, key=count_clients)
        replica = channel.lifecycle
        client.replica = replica
        client.epoch += 1
        client.offer = None
        client.offer_due_at = 0.0
        client.reason = ""
        places = self._load_of(replica).places
        limits = replica.known.limits
        weights_id = replica.identity.fingerprint
        kv_format, kv_settings, stores = self._stores_of(channel)
        instance = f"{self._frontend_id}/{replica.group}/{replica.epoch}"
        client.link.send(
            Replica(client.epoch, weights_id, limits, places, kv_format, stores, self._server, instance, kv_settings)
        )

    def _withdraw(self, client: Client, withdrawal: Withdrawal) -> None:
        if client.replica is not None or client.reason != withdrawal.reason:
            client.replica = None
            client.reason = withdrawal.reason
            client.is_peer = False
            for request in client.requests.values():
                self._send_marks(request)
            client.link.send(withdrawal)
            self._end_all(client)

    def review(self) -> None:
        """Follow a change of the server's state. All requests are ended at once if it lends no more."""
        for client in self.clients:
            self._review(client)

    def _review(self, client: Client) -> None:
        self._choose_replica(client)
        now, replica = clock.monotonic(), client.replica
        if replica is None or replica.is_over:
            return
        if now < client.offer_due_at and not _is_misleading(client.offer, replica, now):
            return
        client.offer_due_at = now + (BORROWING_OFFER_INTERVAL_S if client.need.is_borrowing else OFFER_INTERVAL_S)
        if (offer := self._offer_for(client, replica)) != client.offer:
            client.offer = offer
            client.link.send(offer)

    # ---- lent requests end -----------------------------------------------------------------------------------------

    def loan_of(self, request: InFlight) -> Loan | None:
        """Call this before an output is passed on. None if the borrower must not get it."""
        if request.abort_requested:  # by this server's operator, whom the request does not concern
            self.hand_back(request)
        if (loan := self._loans.get(request)) is None:
            return None
        if request in self._returning:
            asyncio.get_running_loop().call_soon(self._return_loan, request)  # the output may end it
        self._send_marks(request)
        return loan

    def _send_marks(self, request: InFlight) -> None:
        loan = self._loans[request]
        marks = request.entry.marks
        if marks != loan.marks:
            loan.marks = dict(marks)
            loan.client.link.send(Marks(loan.rid, {kind: why[:MAX_REASON_CHARS] for kind, why in marks.items()}))

    def hand_back(self, request: InFlight, refusal: str = "") -> None:
        """See `Return`."""
        if (loan := self._loans.get(request)) is not None:
            loan.client.link.send(Return(loan.rid, refusal[:MAX_REASON_CHARS]))
            self.end(request)

    def end(self, request: InFlight) -> None:
        """Forget a request, and stop it unless it has `InFlight.ended`."""
        loan = self._loans.pop(request)
        del loan.client.requests[loan.rid]
        attempt = request.entry.attempt
        is_running = attempt is not None and not request.ended and attempt.group in self._groups.channels
        if is_running:
            self._dispatcher.abort_attempt(request)
        self._dispatcher.close(request.entry)

    def _end_all(self, client: Client) -> None:
        for request in list(client.requests.values()):
            self.end(request)

    def count_requests(self) -> Mapping[str, int]:
        """By the name of each borrower."""
        counts = Counter(loan.client.name for loan in self._loans.values())
        return {client.name: counts[client.name] for client in self.clients if client.replica is not None}

    def wire_rids(self) -> set[str]:
        """Those of the lent requests, on this server's replicas."""
        return {request.entry.attempt.wire_rid for request in self._loans if request.entry.attempt is not None}

    # ---- hooks -----------------------------------------------------------------------------------------------------

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        if self._loans and request.tried_until == math.inf:
            self.review()  # ahead of the suspect, which may crash the replica
        if self._loans and not request.is_lent:
            self._return_loan_for_arrival(request.attempt.group)

    def _return_loan_for_arrival(self, group: int) -> None:
        """Under a borrower's batch limit, each own arrival returns a loan. A router does not see the loans, and so
        keeps sending."""
        for client in self.clients:
            is_there = bool(client.requests) and client.replica is not None and client.replica.group == group
            if is_there and 0 < client.need.max_requests < self._groups.router.load_of(group).all_requests:
                self.hand_back(min(client.requests.values(), key=lambda each: each.entry.context_tokens))
                return

    def on_groups_changed(self) -> None:
        self.review()

    def on_group_lost(self, group: int, epoch: int) -> None:
        incident = self._dispatcher.detector.incident(group, epoch)
        failure = LenderFailure(
            is_unexplained=incident.verdict in (BlameVerdict.OPEN, BlameVerdict.LOAD),
            is_from_load=is_from_load(incident, self._failover),
            lasted_s=_since(incident.began_at),
        )
        for client in self.clients:
            if client.replica is not None and (client.replica.group, client.replica.epoch) == (group, epoch):
                # Whoever kills a replica that hangs does not clear the requests that may have hung it.
                is_killed_in_stall = incident.facts.is_from_outside and client.replica.is_stalled
                stall = _stall_of(client.replica) if is_killed_in_stall else None
                self._withdraw(client, Withdrawal("its replica has failed", stall or failure))

    async def poll(self) -> None:
        if not self.clients:
            return
        now, in_flight = clock.monotonic(), self._dispatcher.in_flight
        self._capacities.clear()
        queued = (channel.lifecycle for channel in self._groups.channels.values() if channel.lifecycle.queued_requests)
        self._queued_since = {replica: self._queued_since.get(replica, now) for replica in queued}
        # The dispatcher may have refused one: for a limit of the queue, or as a poison request.
        for request in [each for each in self._loans if in_flight.get(each.entry.rid) is not each]:
            self.hand_back(request, "it has ended with an error")
        self._returning.clear()
        for channel in self._groups.channels.values() if self._loans else ():
            self._return_loans_on(channel)
        self.review()
        for client in self.clients:
            if _needs_peer(client) and now >= client.peer_due_at:
                client.peer_due_at = math.inf
                self._failover.spawn(self._renew_peer(client))

    async def _renew_peer(self, client: Client) -> None:
        """A borrower that is out already comes first: it may be restarting, and cannot return for lack of a peer."""
        is_any_out = any(_needs_peer(each) and each.need.is_borrowing for each in self.clients)
        has_turn = client.is_peer or client.need.is_borrowing or not is_any_out
        is_peer = has_turn and self._serve_as_peer is not None and await self._serve_as_peer(client.name)
        client.is_peer = is_peer and _needs_peer(client)
        client.peer_due_at = clock.monotonic() + PEER_INTERVAL_S
        client.offer_due_at = 0.0


def _needs_peer(client: Client) -> bool:
    return client.need.needs_peer and client.replica is not None


def _makes_no_progress(replica: GroupLifecycle) -> bool:
    return replica.is_stalled or replica.held_up


def _is_misleading(offer: Offer | None, replica: GroupLifecycle, now: float) -> bool:
    """Whether a borrower might move streams by this offer in vain: here if it pauses for the same reason, or away."""
    if offer is None:
        return False
    return replica.watch.quiet.reported_s(now) > offer.quiet_s or _makes_no_progress(replica) != offer.is_stalled


def _keeps_batch_limit(client: Client, load: GroupLoad) -> bool:
    """The borrower keeps its limit too, but does not know what other borrowers have just sent."""
    return not 0 < client.need.max_requests <= load.all_requests


def _stall_of(replica: GroupLifecycle | None) -> LenderFailure | None:
    """A request may have hung a replica that is withdrawn before it is declared lost."""
    if replica is None or not replica.suspicions or replica.held_up:
        return None
    stall = replica.watch.stall
    return LenderFailure(
        is_unexplained=True, is_from_load=False, lasted_s=0 if stall is None else _since(stall.certain_since)
    )


def _since(began_at: float) -> float:
    """For `LenderFailure.lasted_s`."""
    return min(max(0.0, clock.monotonic() - began_at), 1e6)
