"""The router's side of `pod_protocol.request_report`. Nothing here does I/O or reads a clock."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Mapping

from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.pod_protocol.request_report import RequestReport, RouterAttempt


class PodRequests:
    """The requests on one epoch of a worker that runs SGLang-Kevlar."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(16)
        #: whether the last report has named any request, of whichever router
        self._has_reports = False
        #: the wire ids of the requests that it has named as `RequestReport.is_quarantined`
        self.quarantined: set[str] = set()

    def header_line(self, request: InFlight) -> bytes:
        return RouterAttempt(self._secret_of(request), _has_failed_elsewhere(request)).header_line

    def _secret_of(self, request: InFlight) -> bytes:
        return hashlib.blake2b(request.attempt.wire_rid.encode(), key=self._key, digest_size=12).hexdigest().encode()

    def is_news(self, reports: Mapping[str, RequestReport]) -> bool:
        """False while nothing fails, so that a poll then visits no request."""
        return self._has_reports or bool(reports)

    def note(self, reports: Mapping[str, RequestReport], requests: Iterable[InFlight]) -> None:
        """Give each of the worker's ``requests`` its part of `SiblingReport.requests`."""
        self._has_reports = bool(reports)
        self.quarantined.clear()
        for request in requests:
            report = reports.get(RouterAttempt(self._secret_of(request)).name)
            if report is None:
                request.pod_reports.pop(request.attempt, None)
                continue
            request.pod_reports[request.attempt] = report
            if report.is_quarantined:
                self.quarantined.add(request.attempt.wire_rid)


def _has_failed_elsewhere(request: InFlight) -> bool:
    """A pod knows why its replica has failed, so the router's own strike counts only where the pod has said nothing."""
    reported = {(attempt.group, attempt.epoch) for attempt in request.pod_reports}
    has_strike = any(strike.is_evidence and strike.incident.id not in reported for strike in request.entry.strikes)
    return has_strike or any(report.is_suspect for report in request.pod_reports.values())
