"""Decides whether a request that looks like poison is refused. Nothing here does I/O.

A broken server can give by itself all the evidence that `core.blame` collects, and in a fleet the others could serve
the request. So there that evidence only makes a refusal *pending*, until one of these proves it:

* The request has failed on another server too. If a sibling lends its replica, the request waits for this *second
  opinion*. A lender's own finding is pending as well, until the borrower's replica confirms it.
* Without such a sibling, a canary (`core.canaries`) has run well between the request's last two failures.

If the request passes instead, or the canary fails, the replica is to blame.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from sglang_kevlar.core.canaries import Canaries
from sglang_kevlar.core.evidence import BlameVerdict, Incident, Strike
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Journal

logger = logging.getLogger(__name__)

#: how long a request waits for a sibling's capacity; after that, a canary has to do
MAX_SECOND_OPINION_WAIT_S = 30.0


@dataclass
class PendingRefusal:
    """The refusal of a request, until it is proven or dropped."""

    #: the one with the `Strike.refusal`
    strike: Strike
    opened_at: float
    awaits_second_opinion: bool


class PendingRefusals:
    """The requests whose refusal is pending."""

    def __init__(self, journal: Journal, clean_tokens: int) -> None:
        """``clean_tokens``: a request with more tokens than this after that strike is cleared."""
        self._journal = journal
        self._clean_tokens = clean_tokens
        #: None outside a fleet, where the failures of own groups need no proof
        self.canaries: Canaries | None = None
        self._pending: dict[InFlight, PendingRefusal] = {}
        #: the suspects whose canary has failed, until `take_cleared`
        self._cleared: list[InFlight] = []

    def __contains__(self, request: InFlight) -> bool:
        return request in self._pending

    def __iter__(self) -> Iterator[InFlight]:
        return iter(self._pending)

    def open(self, request: InFlight, strike: Strike, now: float) -> None:
        may_be_lent = self.canaries is not None and not strike.incident.is_borrowed
        awaits_second_opinion = may_be_lent and self._journal.attempts_left(request.entry) >= 0
        self._pending[request] = PendingRefusal(strike, now, awaits_second_opinion)

    def awaits_second_opinion(self, request: InFlight) -> bool:
        return self._pending[request].awaits_second_opinion

    def awaits_verdict(self, request: InFlight) -> bool:
        """Whether the request must not run before `take_proven`."""
        if not self._pending:
            return False
        if (pending := self._pending.get(request)) is not None:
            return self._is_proven(request, pending)
        # The requests of a call may be copies of each other, and fail together anyway.
        return request.call is not None and any(each.call is request.call for each in self._pending)

    def on_canary_failed(self, request: InFlight, strikes: Sequence[Strike], incident: Incident) -> None:
        """Clear a suspect of ``strikes``, because the canary that stood in for it has failed in ``incident``."""
        was_cleared_before = any(strike.incident.verdict is BlameVerdict.REPLICA for strike in request.entry.strikes)
        own = [strike.incident for strike in strikes if not strike.incident.is_borrowed]
        _blame_replica(own, f"a canary has failed too, on {incident}")
        # No router can retry a stream that has begun, so it waits for a second canary. By then safe mode has been
        # tried. But another frontend's suspect may have crashed both, which must not end a stream.
        is_hopeless = was_cleared_before and not self._journal.mark
        if is_hopeless or not request.delivered_tokens or request.may_start_again:
            self._cleared.append(request)

    def take_cleared(self) -> list[tuple[InFlight, Failure]]:
        """The suspects whose canary has failed too, each with its error if no other group can take it."""
        cleared, self._cleared = self._cleared, []
        why = "this server's replica fails on a harmless request too: try another server"
        return [(each, Failure(503, f"request {each.entry.rid}: {why}", "no_group", RETRY_AFTER_S)) for each in cleared]

    def take_proven(self, now: float, has_lender: Callable[[InFlight], bool]) -> Iterator[tuple[InFlight, Strike]]:
        """Drop the refusals whose outcome is known, and yield those that are proven.

        Refuse each request before taking the next, because its refusal may clear that one.
        """
        for request, pending in list(self._pending.items()):
            entry, strike = request.entry, pending.strike
            if pending.awaits_second_opinion and entry.attempt is None:
                is_overdue = now - pending.opened_at > MAX_SECOND_OPINION_WAIT_S
                pending.awaits_second_opinion = not is_overdue and has_lender(request)
            is_proven = strike.is_open and self._is_proven(request, pending)
            if strike.is_open and not is_proven and self._has_passed(request, strike):
                _blame_replica([strike.incident], f"request {entry.rid[:128]!r} has run well on {request.ran_on}")
            has_left = self._journal.get(entry.rid) is not entry
            if is_proven or has_left or not strike.is_open:
                del self._pending[request]
            if is_proven:
                yield request, strike

    def _has_passed(self, request: InFlight, strike: Strike) -> bool:
        has_ended_well = request.ended and not request.abort_requested
        return has_ended_well or request.delivered_tokens - strike.tokens > self._clean_tokens

    def _is_proven(self, request: InFlight, pending: PendingRefusal) -> bool:
        strike = pending.strike
        if self.canaries is None:
            return not strike.incident.is_borrowed
        # A server that dies whole may not have said that it had started the request.
        reached = (each for each in request.entry.strikes if each.is_open and each.run_s >= 0)
        alike = [each for each in reached if abs(each.tokens - strike.tokens) <= self._clean_tokens]
        is_blamed_here = any(each.refusal is not None and not each.incident.is_borrowed for each in alike)
        has_failed_elsewhere = any(each.incident.is_borrowed for each in alike)
        is_proven_by_canary = strike.follows_canary and not pending.awaits_second_opinion
        return is_blamed_here and (has_failed_elsewhere or is_proven_by_canary)


def _blame_replica(incidents: Sequence[Incident], evidence: str) -> None:
    for incident in incidents:
        incident.verdict = BlameVerdict.REPLICA
        logger.warning("Verdict on %s: the replica. Evidence: %s.", incident, evidence)
