"""The router's side of `pod_protocol.request_report`. Nothing here does I/O or reads a clock."""

from __future__ import annotations

import hashlib
import math
import secrets
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.pod_protocol.request_report import RouterAttempt
from sglang_kevlar.pod_protocol.sibling_report import SiblingReport

#: An offer holds for this long, unless the next report comes first. The request may have begun to run meanwhile.
OFFER_VALID_S = 2.0


class _Progress(NamedTuple):
    """Of a request that a sibling of its worker runs."""

    tokens: int
    #: monotonic time by which it must have more
    due_at: float


class PodRequests:
    """The requests on one epoch of a worker that runs SGLang-Kevlar."""

    def __init__(self, args: KevlarArgs) -> None:
        self._args = args
        self._key = secrets.token_bytes(16)
        #: whether the next report concerns the requests even if it names none
        self._has_reports = False
        #: the wire ids of the requests that it has named as `RequestReport.is_quarantined`
        self.quarantined: set[str] = set()
        #: The names of all that it has quarantined since it last had none, also for other routers; two at most.
        self._in_quarantine: set[str] = set()
        #: of those that it has named as lent, by wire id
        self._lent: dict[str, _Progress] = {}

    def header_line(self, request: InFlight, wire_rid: str) -> bytes:
        secret = self._secret_of(wire_rid)
        return RouterAttempt(secret, _has_failed_elsewhere(request), request.entry.adapter_digest).header_line

    def name_of(self, wire_rid: str) -> str:
        return RouterAttempt(self._secret_of(wire_rid)).name

    def _secret_of(self, wire_rid: str) -> bytes:
        return hashlib.blake2b(wire_rid.encode(), key=self._key, digest_size=12).hexdigest().encode()

    def is_news(self, of_pod: SiblingReport) -> bool:
        """False while nothing fails or waits, so that a poll then visits no request."""
        return self._has_reports or bool(of_pod.requests or of_pod.offered)

    def expect_news(self) -> None:
        self._has_reports = True

    def note(self, of_pod: SiblingReport, requests: Iterable[InFlight], is_healthy: bool, now: float) -> None:
        """Give each of the worker's ``requests`` its report. One that makes no progress does not count as lent."""
        self._has_reports = bool(of_pod.requests or of_pod.offered) or not is_healthy
        self._note_quarantine(of_pod, is_healthy)
        offered = set(of_pod.offered or ())
        self.quarantined.clear()
        lent_before, self._lent = self._lent, {}
        for request in requests:
            attempt = request.attempt
            name = self.name_of(attempt.wire_rid)
            request.offer = attempt, now + OFFER_VALID_S if name in offered else -math.inf
            request.refusal_to_move = None
            earlier = request.pod_reports.pop(attempt, None)
            report = of_pod.requests.get(name)
            # A pod in trouble names all its requests. So this one has just ended there, and is not cleared.
            if report is None and earlier is not None and not is_healthy:
                report = replace(earlier, lent_tokens=None)
            if report is None:
                continue
            if report.is_quarantined:
                self.quarantined.add(attempt.wire_rid)
                if not of_pod.is_healthy:  # otherwise it may have passed its trial
                    request.refusal_to_move = self._refusal_to_move(request)
            if report.lent_tokens is not None:
                # A stream that has begun shows its progress itself, whatever the worker says.
                tokens = request.delivered_tokens or report.lent_tokens
                progress = self._progress(request, tokens, lent_before.get(attempt.wire_rid), now)
                self._lent[attempt.wire_rid] = progress
                if now >= progress.due_at or of_pod.is_leaving:
                    report = replace(report, lent_tokens=None)
            request.pod_reports[attempt] = report

    def _note_quarantine(self, of_pod: SiblingReport, is_healthy: bool) -> None:
        names = [name for name, report in of_pod.requests.items() if report.is_quarantined]
        if is_healthy and not names:
            self._in_quarantine.clear()
        elif len(self._in_quarantine) < 2:
            self._in_quarantine.update(names[:2])

    def _refusal_to_move(self, request: InFlight) -> Failure | None:
        """Requests that were quarantined together get one more pod, because only a further failure tells them apart."""
        if any(each.is_quarantined for each in request.pod_reports.values()):
            why = "it was in failures of three servers"
        elif len(self._in_quarantine) == 1:
            why = "it was the only suspect in failures of two servers"
        else:
            return None
        return Failure(500, f"request {request.entry.rid}: {why}; it is not given to another one", "poison")

    def _progress(self, request: InFlight, tokens: int, before: _Progress | None, now: float) -> _Progress:
        """The limits are those of a worker that hangs. At first the sibling may have to prefill the whole context."""
        if before is None:
            context_tokens = request.entry.prompt_tokens + tokens
            return _Progress(tokens, now + self._args.hang_timeout + self._args.hang_per_ktoken * context_tokens / 1000)
        return before if tokens == before.tokens else _Progress(tokens, now + self._args.hang_timeout)


def _has_failed_elsewhere(request: InFlight) -> bool:
    """A pod knows why its replica has failed, so the router's own strike counts only where the pod has said nothing.

    A pod that has gone whole counts for nothing, as in `Borrower.report_on`.
    """
    reported = {(attempt.group, attempt.epoch) for attempt in request.pod_reports}
    incidents = (strike.incident for strike in request.entry.strikes if strike.is_evidence)
    has_strike = any(each.id not in reported and not each.is_server_gone for each in incidents)
    return has_strike or any(report.is_suspect for report in request.pod_reports.values())
