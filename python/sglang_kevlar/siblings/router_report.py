"""A server's side of the `SiblingReport`: which holder and requests it names."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable
from itertools import islice
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.fleet import stays_as_suspect
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.pod_protocol.request_report import RequestReport, RouterAttempt
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.siblings.source import SiblingGroups

#: After this long the earlier holder lacks too much, however little a new one has.
MAX_CATCH_UP_S = 30.0
#: One report offers at most so many requests, the oldest first.
MAX_OFFERS = 1024


def server_id(launch_id: str) -> str:
    """The launch's id itself is not for clients: it names files, and is a ticket for the weights."""
    return hashlib.sha256(b"sglang-kevlar server: " + launch_id.encode()).hexdigest()[:16]


def _attempt_of(request: InFlight) -> RouterAttempt | None:
    outcome = request.outcome
    return RouterAttempt.of(outcome.headers) if isinstance(outcome, RequestOutcome) else None


def has_failed_elsewhere(request: InFlight) -> bool:
    attempt = _attempt_of(request)
    return attempt is not None and attempt.is_suspect


def has_healthy_replica(failover: Failover[Any]) -> bool:
    return any(each.lifecycle.serves and not each.lifecycle.suspicions for each in failover.groups.channels.values())


def request_reports(
    failover: Failover[Any], report_on: Callable[[InFlight], RequestReport]
) -> dict[str, RequestReport]:
    """`SiblingReport.requests`. To a router, the requests of a batch or of n > 1 are one."""
    reports: dict[str, RequestReport] = {}
    is_healthy = has_healthy_replica(failover)
    for request in failover.dispatcher.in_flight.values():
        is_ordinary = is_healthy and not request.entry.strikes
        if is_ordinary or (attempt := _attempt_of(request)) is None:
            continue
        report = report_on(request)
        if report.is_suspect or not is_healthy:
            name = attempt.name
            reports[name] = _merged(report, reports[name]) if name in reports else report
    return reports


def offered_requests(failover: Failover[Any], has_lender: bool) -> list[str]:
    """`SiblingReport.offered`. ``has_lender``: whether any sibling's replica is healthy, even if it is full."""
    # If the siblings have failed too, so may have others, and the router does not know that yet.
    if not has_lender and not failover.groups.router.any_serves():
        return []
    dispatcher = failover.dispatcher

    def may_leave(request: InFlight) -> bool:
        entry = request.entry
        is_waiting = entry.attempt is None or not entry.started
        loses_work = bool(entry.delivered) and request.may_start_again
        return is_waiting and not loses_work and not stays_as_suspect(dispatcher.detector.standing(request))

    # To a router, the requests of a batch or of n > 1 are one. So all of them must wait, and none may have ended.
    waiting: defaultdict[Call | InFlight, list[InFlight]] = defaultdict(list)
    for request in filter(may_leave, dispatcher.in_flight.values()):
        waiting[request.call or request].append(request)
    whole = (parts[0] for parts in waiting.values() if len(parts) >= _count_parts(parts[0]))
    return [attempt.name for attempt in islice(filter(None, map(_attempt_of, whole)), MAX_OFFERS)]


def _count_parts(request: InFlight) -> int:
    return 1 if request.call is None else len(request.call.requests)


def _merged(one: RequestReport, other: RequestReport) -> RequestReport:
    lent = [each.lent_tokens for each in (one, other) if each.lent_tokens is not None]
    return RequestReport(
        is_suspect=one.is_suspect or other.is_suspect,
        is_quarantined=one.is_quarantined or other.is_quarantined,
        lent_tokens=sum(lent) if lent else None,
    )


class ReportedHolder(RequestHooks):
    """Follows the sibling that has this server's KV, which is not always the one that gets it.

    A new holder has nothing at first. A router that sent it all streams would make it prefill them at once, while the
    earlier holder may still have their KV. A server without a replica sends nothing, so its last holder stays.
    """

    def __init__(self, failover: Failover[Any], source: SiblingGroups) -> None:
        self._failover = failover
        self._source = source
        #: `SiblingReport.holder`
        self.server = ""
        self._is_catching_up = False
        #: when that holder was last up to date (monotonic time)
        self._complete_at = clock.monotonic()

    def _receiver(self) -> str:
        groups = self._failover.groups
        holders = set(map(groups.shadow_holder, groups.channels))
        lent = (sibling.replica for sibling in self._source.table.groups.values() if sibling.id in holders)
        return next((replica.server for replica in lent if replica is not None), "")

    async def poll(self) -> None:
        receiver, now = self._receiver(), clock.monotonic()
        if receiver == self.server or not self._failover.groups.channels:
            self._complete_at = now
        elif now - self._complete_at > MAX_CATCH_UP_S:
            self.server = receiver
        elif receiver and not self._is_catching_up:
            self._is_catching_up = True
            self._failover.spawn(self._catch_up())

    async def _catch_up(self) -> None:
        if await self._failover.groups.send_backlog(MAX_CATCH_UP_S):
            self.server = self._receiver() or self.server
        self._is_catching_up = False
