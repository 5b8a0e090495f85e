"""A server's side of the `SiblingReport`: which holder, requests and faults it names."""

from __future__ import annotations

import hashlib
import secrets
from collections import defaultdict
from collections.abc import Callable
from itertools import chain, islice
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.fleet import stays_as_suspect
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.observability.failover_record import FailoverRecord
from sglang_kevlar.pod_protocol.fault_report import MAX_CAUSE_CHARS, MAX_FAULTS, REPEAT_S, FaultReport
from sglang_kevlar.pod_protocol.request_report import RequestReport, RouterAttempt
from sglang_kevlar.server.failover import SglangFailover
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
    without_slot = map(RouterAttempt.of, failover.slots.waiting_headers.values())
    attempts = filter(None, chain(map(_attempt_of, whole), without_slot))
    return [attempt.name for attempt in islice(attempts, MAX_OFFERS)]


def _count_parts(request: InFlight) -> int:
    return 1 if request.call is None else len(request.call.requests)


def _merged(one: RequestReport, other: RequestReport) -> RequestReport:
    lent = [each.lent_tokens for each in (one, other) if each.lent_tokens is not None]
    return RequestReport(
        is_suspect=one.is_suspect or other.is_suspect,
        is_quarantined=one.is_quarantined or other.is_quarantined,
        lent_tokens=sum(lent) if lent else None,
    )


def longest_pause_s(failover: SglangFailover) -> float | None:
    """`SiblingReport.longest_pause_s`."""
    streams = (each for each in failover.dispatcher.in_flight.values() if each.is_streamed and each.entry.delivered)
    oldest = min((each.waits_since for each in streams if not each.is_lent), default=None)
    return None if oldest is None else max(0.0, clock.monotonic() - oldest)


class ReportedFaults(RequestHooks):
    """Builds `SiblingReport.faults` from this frontend's failovers."""

    def __init__(self, failover: SglangFailover, source: SiblingGroups, shows_causes: bool) -> None:
        self._failover = failover
        self._source = source
        self._shows_causes = shows_causes
        self._id_prefix = secrets.token_hex(4)
        #: by group: the `SiblingReport.server` of the sibling that has last got a request there
        self._lenders: dict[int, str] = {}
        failover.events.name_for_router = _name_for_router

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        sibling = self._source.table.groups.get(request.attempt.group)
        if sibling is not None and sibling.replica is not None:
            self._lenders[sibling.id] = sibling.replica.server

    def reports(self) -> tuple[FaultReport, ...]:
        now, reports = clock.monotonic(), []
        records = self._failover.events.records()
        latest = {record.group: record for record in records.values()}
        for number, record in records.items():
            is_recent = now - record.seen_at < REPEAT_S
            is_ongoing = bool(record.pending) or (is_recent and record is latest[record.group] and self._lasts(record))
            if is_ongoing:
                record.seen_at = now
                self._name_stalled_requests(record)
            if is_ongoing or is_recent:
                reports.append(self._report(number, record, is_ongoing, now))
        return tuple(reports[-MAX_FAULTS:])

    def _lasts(self, record: FailoverRecord) -> bool:
        """Whether the own replica of this record is still down or stalled."""
        if record.tally.is_planned or record.group in self._source.table.groups:
            return False
        channel = self._failover.groups.channels.get(record.group)
        return channel is None or not channel.lifecycle.is_up_to_date or channel.lifecycle.is_stalled

    def _name_stalled_requests(self, record: FailoverRecord) -> None:
        """Those that no sibling has a place for stay on a stalled replica, and so are in no failover here."""
        if record.kind == "hang":
            stalled = self._failover.dispatcher.requests_on(record.group, record.epoch)
            for name in filter(None, map(_name_for_router, stalled)):
                record.stalls_for_router.setdefault(name, None)

    def _report(self, number: int, record: FailoverRecord, is_ongoing: bool, now: float) -> FaultReport:
        return FaultReport(
            id=f"{self._id_prefix}.{number}",
            replica=f"{record.group}.{record.epoch}",
            kind=record.kind,
            cause=record.cause[:MAX_CAUSE_CHARS] if self._shows_causes else "",
            age_s=max(0.0, now - record.lost_at),
            detect_s=max(0.0, record.detect_ms / 1000),
            is_ongoing=is_ongoing,
            lender=self._lenders.get(record.group, ""),
            stalls_s=dict(record.stalls_for_router),
        )


def _name_for_router(request: InFlight) -> str:
    attempt = _attempt_of(request)
    return "" if attempt is None else attempt.name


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
