"""Records audits and their findings, for the log, /kevlar/status and the metrics. No record has a prompt or output."""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal, TypeAlias, get_args

from sglang_kevlar.core import clock
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.observability.events import log_event
from sglang_kevlar.observability.metrics import AuditKind, AuditResult, NoMetrics

logger = logging.getLogger(__name__)
Json: TypeAlias = dict[str, Any]

MAX_FINDINGS = 32
#: how many request ids one line of the log has
RIDS_PER_EVENT = 1000
#: stands for an infinite difference, which JSON cannot express
MAX_SHOWN_DIFFERENCE = 1000.0

FindingState = Literal["reported", "repairing", "repaired", "repair failed"]

_WHAT = {"kv": "has corrupt KV in its cache", "known_answer": "gives a wrong answer to a fixed probe"}


@dataclass(eq=False)
class Finding:
    group: int
    kind: AuditKind
    verdict: Verdict
    state: FindingState = "reported"
    at: datetime = field(default_factory=lambda: datetime.now(UTC))
    #: the same moment in monotonic time
    found_at: float = field(default_factory=lambda: clock.monotonic())
    #: ids of this frontend's requests that may have got wrong tokens, in order
    rids: dict[str, None] = field(default_factory=dict)
    #: whether the group only contradicts one other, which may be the wrong one
    is_disputed: bool = False

    @property
    def is_open(self) -> bool:
        return self.state != "repaired"

    @property
    def is_proven_wrong_answer(self) -> bool:
        return self.kind == "known_answer" and not self.is_disputed

    @property
    def description(self) -> str:
        return f"worker group {self.group} {_WHAT[self.kind]}"

    def json(self) -> Json:
        return {
            "at": self.at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "group": self.group,
            "kind": self.kind,
            **_numbers(self.verdict),
            "state": self.state,
            "requests": len(self.rids),
        }


class IntegrityReport:
    def __init__(self, metrics: NoMetrics) -> None:
        self._metrics = metrics
        self._counts: Counter[AuditResult] = Counter()
        self._tokens = 0
        self._last_audit_at: float | None = None
        self.findings: deque[Finding] = deque(maxlen=MAX_FINDINGS)

    def count_tokens(self, tokens: int) -> None:
        self._tokens += tokens
        self._metrics.audit_tokens(tokens)

    def audited(self, group: int, kind: AuditKind, verdict: Verdict) -> Json:
        """Count an audit, and return its row in the response of POST /kevlar/audit. So does `inconclusive`."""
        self._last_audit_at = clock.monotonic()
        return self._count(group, kind, "corrupt" if verdict.is_corrupt else "healthy") | _numbers(verdict)

    def inconclusive(self, group: int, kind: AuditKind, reason: str) -> Json:
        return self._count(group, kind, "inconclusive") | {"reason": reason}

    def _count(self, group: int, kind: AuditKind, result: AuditResult) -> Json:
        self._counts[result] += 1
        self._metrics.audit(kind, result)
        return {"group": group, "kind": kind, "result": result}

    def found(self, finding: Finding, advice: str) -> None:
        """``advice``: what happens next, or what the operator should do."""
        self.findings.append(finding)
        numbers = _numbers(finding.verdict)
        said = "Silent corruption: %s. Its logprobs are off by %g nats, and the threshold is %g. %s"
        logger.error(said, finding.description, numbers["difference"], numbers["threshold"], advice)
        log_event(logging.ERROR, event="corruption", **finding.json())

    def settle(self, finding: Finding, state: FindingState) -> None:
        finding.state = state
        log_event(logging.WARNING if state == "repaired" else logging.ERROR, event="corruption", **finding.json())

    def status(self) -> Json:
        last = self._last_audit_at
        return {
            "audits": {result: self._counts[result] for result in get_args(AuditResult)},
            "tokens": self._tokens,
            "last_audit_s": None if last is None else round(clock.monotonic() - last, 1),
            "findings": [finding.json() for finding in self.findings],
        }


def log_affected(group: int, rids: Sequence[str], is_complete: bool) -> None:
    """``is_complete``: False if earlier requests are affected too, whose ids are no longer known."""
    for begin in range(0, len(rids), RIDS_PER_EVENT):
        some = rids[begin : begin + RIDS_PER_EVENT]
        log_event(logging.WARNING, event="affected_requests", group=group, complete=is_complete, rids=some)


def _numbers(verdict: Verdict) -> Json:
    shown = min(verdict.difference, MAX_SHOWN_DIFFERENCE)
    return {"difference": round(shown, 4), "threshold": round(verdict.threshold, 4)}
