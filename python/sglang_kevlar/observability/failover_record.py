"""One row of ``ctl failovers``, and what belongs to the same row. Nothing here does I/O or reads a clock."""

from __future__ import annotations

from array import array
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import msgspec

from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.observability.interruptions import Tally

#: For how many requests of one failover the stall is kept, for the median. With more requests it is the median of the
#: first ones.
STALLS_KEPT = 4096
#: A hang report belongs to the failovers of its epoch that begin within this time before or after it.
HANG_REPORT_WITHIN_S = 5.0
#: What begins within this time after the last sign of a pod's fault may be the same fault.
SAME_FAULT_WITHIN_S = 5.0
PLANNED_KINDS = ("operator", "left")
#: the kind of a pod's fault that is known only by its effects: the pod has no replica, or has ended its loans
INDIRECT_KIND = "report"


@dataclass(frozen=True)
class ReportedHang:
    at: float  # monotonic seconds
    group: int
    epoch: int
    report: HangReport


@dataclass
class FailoverRecord:
    """One failover. It stays open while requests are pending; then its line is written."""

    at: float  # seconds since 1970
    lost_at: float  # monotonic seconds
    group: int
    epoch: int
    cause: str
    kind: str
    detect_ms: float
    pending: set[str]
    #: `Place.host` of the group
    host: str
    redirected: int = 0
    recomputed_tokens: int = 0
    restored_tokens: int = 0
    held: int = 0
    refused: list[str] = field(default_factory=list)
    #: how many requests have resumed on each sibling, by its name
    borrowed: Counter[str] = field(default_factory=Counter)
    #: the stall of each resumed request in seconds; emptied when no more can come
    stalls: array[float] = field(default_factory=lambda: array("d"))
    stall_max: float = 0.0
    stall_ms: dict[str, float] | None = None
    #: None until the group is ready again, and if it does not say how
    recovery: Recovery | None = None
    hang_report: HangReport | None = None
    tally: Tally = field(init=False)
    #: when it was last updated, or was known to last (monotonic seconds)
    seen_at: float = 0.0
    #: In a pod: `FaultReport.stalls_s`.
    stalls_for_router: dict[str, float | None] = field(default_factory=dict)
    #: In a router: the `SiblingReport.server` that has failed. Empty unless that pod reports its faults.
    server: str = ""
    #: In a router: `FaultReport.replica`, once the pod has reported this fault.
    replica: str = ""

    def __post_init__(self) -> None:
        self.tally = Tally(is_planned=self.kind in PLANNED_KINDS)

    @property
    def lacks_cause(self) -> bool:
        """Whether this is a fault of a pod that reports its faults, and has not yet reported this one."""
        return self.kind == INDIRECT_KIND and bool(self.server) and not self.replica

    def is_same_fault(self, other: FailoverRecord) -> bool:
        """Whether a newer record is another sign of this fault of a pod.

        The pod reports its fault, its borrowers lose their loans, and the router moves requests in several portions.
        """
        if not self.server or self.server != other.server:
            return False
        if self.kind == other.kind == "left":
            return True
        if other.lost_at > self.seen_at + SAME_FAULT_WITHIN_S or self.lost_at > other.seen_at + SAME_FAULT_WITHIN_S:
            return False
        if self.replica and other.replica:
            return self.replica == other.replica
        if self.tally.is_planned:
            return other.kind == INDIRECT_KIND
        if other.tally.is_planned:
            return False
        ends_stall = self.kind == "hang" and (other.kind == "hang" or bool(other.replica))
        return ends_stall or INDIRECT_KIND in (self.kind, other.kind)

    def absorb(self, other: FailoverRecord) -> None:
        """Take another sign of this fault. The pod's own word on the cause counts most, and else the latest."""
        self.seen_at = max(self.seen_at, other.seen_at)
        knows_cause = bool(other.replica) or not (self.replica or other.kind == INDIRECT_KIND)
        if knows_cause and not self.tally.is_planned:
            self.cause = other.cause
            self.kind = other.kind
            self.detect_ms = other.detect_ms
            self.replica = other.replica

    def take_if_own(self, reported: ReportedHang) -> None:
        is_same_hang = self.kind == "hang" and (self.group, self.epoch) == (reported.group, reported.epoch)
        began_at = self.lost_at + self.detect_ms / 1000
        if is_same_hang and abs(reported.at - began_at) <= HANG_REPORT_WITHIN_S:
            self.hang_report = reported.report

    def resumed(self, stall_s: float) -> None:
        self.stall_max = max(self.stall_max, stall_s)
        if len(self.stalls) < STALLS_KEPT:
            self.stalls.append(stall_s)

    def stall(self) -> dict[str, float] | None:
        """How long streams stalled, see `FailoverEvents.resumed`; None while none has resumed."""
        if self.stall_ms is not None or not self.stalls:
            return self.stall_ms
        p50 = sorted(self.stalls)[len(self.stalls) // 2]
        return {"p50": round(p50 * 1e3, 3), "max": round(self.stall_max * 1e3, 3)}

    def settled(self) -> None:
        if not self.server:  # a pod's fault may interrupt more requests
            self.stall_ms = self.stall()
            self.stalls = array("d")

    def counts(self) -> dict[str, Any]:
        """What the log and /kevlar/status have in common."""
        outcomes = self.tally.outcomes
        return {
            "group": self.group,
            "epoch": self.epoch,
            "cause": self.cause,
            "kind": self.kind,
            "detect_ms": round(self.detect_ms, 3),
            "redirected": self.redirected,
            "recomputed_tokens": self.recomputed_tokens,
            "restored_tokens": self.restored_tokens,
            "stall_ms": self.stall(),
            "held": self.held,
            "saved": outcomes["saved"],
            "lost": outcomes["lost"],
            "aborted": outcomes["aborted"],
            **({"taken_back": outcomes["taken_back"]} if outcomes["taken_back"] else {}),
            **({"host": self.host} if self.host else {}),
            **({"borrowed": dict(self.borrowed)} if self.borrowed else {}),
        }

    @property
    def time(self) -> str:
        return datetime.fromtimestamp(self.at, UTC).isoformat(timespec="milliseconds")

    def status(self, shows_hang_text: bool) -> dict[str, Any]:
        requests = {"refused": len(self.refused), "pending": len(self.pending)}
        hang = None
        if self.hang_report is not None:
            hang = {"summary": self.hang_report.summary, "text": self.hang_report.text if shows_hang_text else None}
        recovery = msgspec.to_builtins(self.recovery)
        return {"at": self.time, **self.counts(), **requests, "recovery": recovery, "hang_report": hang}
