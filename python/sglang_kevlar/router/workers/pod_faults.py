"""The router's side of `pod_protocol.fault_report`."""

from __future__ import annotations

from dataclasses import dataclass, field

from sglang_kevlar.core import clock
from sglang_kevlar.observability.events import FailoverEvents, ReportingPod
from sglang_kevlar.observability.failover_record import FailoverRecord
from sglang_kevlar.observability.interruptions import TrackedResponse
from sglang_kevlar.pod_protocol.fault_report import REPEAT_S, FaultReport
from sglang_kevlar.pod_protocol.sibling_report import SiblingReport

#: Ended attempts are forgotten when the number of attempts has doubled, and is at least this.
MIN_ATTEMPTS_TO_PRUNE = 256


@dataclass
class _KnownFault:
    record: FailoverRecord
    #: the part of `FaultReport.stalls_s` that the record has
    stalls_s: dict[str, float | None] = field(default_factory=dict)


class PodFaults:
    """Records the faults that one epoch of a worker reports, and what they did to this router's requests."""

    def __init__(self, events: FailoverEvents) -> None:
        self._events = events
        #: By `RouterAttempt.name`. A response may end before the report of its fault comes.
        self._attempts: dict[str, TrackedResponse] = {}
        self._prune_at = MIN_ATTEMPTS_TO_PRUNE
        #: those of the last report, by `FaultReport.id`
        self._faults: dict[str, _KnownFault] = {}

    def on_attempt(self, name: str, rid: str) -> None:
        if len(self._attempts) >= self._prune_at:
            oldest = clock.monotonic() - REPEAT_S
            attempts = self._attempts.items()
            self._attempts = {key: each for key, each in attempts if each.ended_at is None or each.ended_at > oldest}
            self._prune_at = max(MIN_ATTEMPTS_TO_PRUNE, 2 * len(self._attempts))
        self._attempts[name] = self._events.track(rid)

    def note(self, report: SiblingReport, group: int, epoch: int, host: str) -> None:
        if report.faults is None:
            return
        tokens_since = 0.0 if report.longest_pause_s is None else clock.monotonic() - report.longest_pause_s
        pod = ReportingPod(report.server, group, epoch, host, tokens_since)
        self._events.pod_polled(pod)
        self._faults = {fault.id: self._follow(pod, fault) for fault in report.faults}

    def _follow(self, pod: ReportingPod, fault: FaultReport) -> _KnownFault:
        is_new = fault.id not in self._faults
        known = _KnownFault(self._events.pod_fault(pod, fault)) if is_new else self._faults[fault.id]
        if fault.is_ongoing:
            known.record.seen_at = clock.monotonic()
        own = {name: stall_s for name, stall_s in fault.stalls_s.items() if name in self._attempts}
        news = {name: stall_s for name, stall_s in own.items() if (name, stall_s) not in known.stalls_s.items()}
        known.stalls_s = own
        if is_new or news:
            self._events.pod_interrupted(known.record, {self._attempts[name]: news[name] for name in news})
        return known
