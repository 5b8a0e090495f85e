"""Records what happens at each failover, for the log, for /kevlar/status and for the metrics.

The logger ``sglang_kevlar.events`` gets one line of JSON for each event. Requests appear there by their ids only, and
never with a prompt or an output.
"""

from __future__ import annotations

import json
import logging
import statistics
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.core.traced_rids import as_client_knows_it
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.observability.stalls import Stall

logger = logging.getLogger("sglang_kevlar.events")

HISTORY = 256
#: For how many requests of one failover the stall is kept, for the median. With more requests it is the median of the
#: first ones.
STALLS_KEPT = 4096
#: Ids come from clients, so they are cut to this length.
RID_CHARS = 128
#: how many ids one line lists
REFUSED_LISTED = 1000
#: A reason for which requests wait is logged once it has lasted this long, and again at this interval.
WAIT_LOGGED_AFTER_S = 1.0
WAIT_LOG_INTERVAL_S = 60.0
#: A hang report belongs to the failovers of its epoch that begin within this time before or after it.
HANG_REPORT_WITHIN_S = 5.0
#: So many of the latest failovers with a hang report show its whole text, and the others its summary.
HANG_TEXTS_SHOWN = 4


@dataclass(frozen=True)
class _ReportedHang:
    at: float  # monotonic seconds
    group: int
    epoch: int
    report: HangReport


@dataclass
class _Failover:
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
    #: requests that ended before they had resumed, because their client disconnected or aborted them
    aborted: int = 0
    refused: list[str] = field(default_factory=list)
    #: how many requests have resumed on each sibling, by its name
    borrowed: Counter[str] = field(default_factory=Counter)
    #: the stall of each resumed request in seconds; emptied when the line is written
    stalls: list[float] = field(default_factory=list)
    stall_max: float = 0.0
    stall_ms: dict[str, float] | None = None
    #: None until the group is ready again, and if it does not say how
    recovery: Recovery | None = None
    hang_report: HangReport | None = None

    def take_if_own(self, reported: _ReportedHang) -> None:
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
        self.stall_ms = self.stall()
        self.stalls = []

    def counts(self) -> dict[str, Any]:
        """What the log and /kevlar/status have in common."""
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
            "aborted": self.aborted,
            **({"host": self.host} if self.host else {}),
            **({"borrowed": dict(self.borrowed)} if self.borrowed else {}),
        }

    def status(self, shows_hang_text: bool) -> dict[str, Any]:
        at = datetime.fromtimestamp(self.at, UTC).isoformat(timespec="milliseconds")
        requests = {"refused": len(self.refused), "pending": len(self.pending)}
        hang = None
        if self.hang_report is not None:
            hang = {"summary": self.hang_report.summary, "text": self.hang_report.text if shows_hang_text else None}
        recovery = msgspec.to_builtins(self.recovery)
        return {"at": at, **self.counts(), **requests, "recovery": recovery, "hang_report": hang}


@dataclass(frozen=True)
class Redirect:
    """A migrated request that has its next token. Times are in seconds of the clock of `FailoverEvents`."""

    from_group: int
    from_epoch: int
    to_group: int
    to_epoch: int
    cause: str
    kind: str
    stall_s: float
    recomputed_tokens: int
    restored_tokens: int


class FailoverEvents:
    """The frontend reports each step here, from one thread.

    When a group is lost, its requests are pending. A request is pending until it has its next token (`resumed`), is
    `refused`, is `gone` (finished, aborted, or its client has left), or loses its group again. When no request is
    pending, the counts are final and the line of the failover is written. It is written before that if HISTORY later
    failovers push this one out, or at `close`.
    """

    def __init__(self, metrics: NoMetrics, wall_clock: Callable[[], float] = time.time) -> None:
        self._metrics = metrics
        self._wall_clock = wall_clock
        self._history: OrderedDict[int, _Failover] = OrderedDict()
        self._count = 0
        self._failover_of: dict[str, int] = {}
        #: for each pending request, the group and epoch to which it was sent
        self._sent_to: dict[str, tuple[int, int]] = {}
        #: for each pending request that was sent to a sibling, the sibling's name
        self._sibling_of: dict[str, str] = {}
        #: for each pending request, the tokens that its current attempt has recomputed so far
        self._recomputed: dict[str, int] = {}
        self._held_since: dict[str, float] = {}
        #: by `WaitReason`: how many requests wait, and when that is logged next
        self._waiting: Mapping[str, int] = {}
        self._wait_log_due: dict[str, float] = {}
        #: the latest ones, for streams that leave a stalled group only after its report has come
        self._hangs: deque[_ReportedHang] = deque(maxlen=HANG_TEXTS_SHOWN)

    def failover(
        self, *, group: int, epoch: int, cause: str, kind: str, detect_ms: float, rids: Iterable[str], host: str = ""
    ) -> None:
        """A group was lost with the requests ``rids``. ``kind`` is one of a few words, and a label in the metrics."""
        lost_at = clock.monotonic() - detect_ms / 1000
        record = _Failover(self._wall_clock(), lost_at, group, epoch, cause, kind, detect_ms, set(rids), host)
        for rid in record.pending:
            self._settle(rid)
        for reported in self._hangs:
            record.take_if_own(reported)
        self._count += 1
        self._history[self._count] = record
        self._failover_of.update(dict.fromkeys(record.pending, self._count))
        self._metrics.failover(group, kind, detect_ms / 1000)
        if not record.pending:
            self._write(record)
        if len(self._history) > HISTORY:
            _, oldest = self._history.popitem(last=False)
            for rid in oldest.pending:
                del self._failover_of[rid]
                self._sent_to.pop(rid, None)
                self._recomputed.pop(rid, None)
            if oldest.pending:
                self._write(oldest)

    def hang_reported(self, group: int, epoch: int, report: HangReport) -> None:
        log_event(logging.WARNING, event="hang_report", group=group, epoch=epoch, summary=report.summary)
        self._hangs.append(_ReportedHang(clock.monotonic(), group, epoch, report))
        for record in self._history.values():
            record.take_if_own(self._hangs[-1])

    def recovered(self, group: int, epoch: int, recovery: Recovery) -> None:
        """A group is ready again, in ``epoch``."""
        self._metrics.recovered(group, recovery.method, recovery.reason)
        log_event(logging.INFO, event="recovery", group=group, epoch=epoch, **msgspec.to_builtins(recovery))
        record = next((each for each in reversed(self._history.values()) if each.group == group), None)
        if record is not None and record.recovery is None:
            record.recovery = recovery

    def redirected(self, rid: str, *, group: int, epoch: int, delivered_tokens: int) -> None:
        """A request of a lost group was sent to another one. It stays pending until it has a token there."""
        self._released(rid)
        record = self._record(rid)
        if record is None:
            return
        self._count_abandoned(rid)
        if rid not in self._sent_to:  # a request that is refused or withdrawn is sent again
            record.redirected += 1
            self._metrics.redirect(record.group)
        self._sent_to[rid] = (group, epoch)
        self._sibling_of.pop(rid, None)
        log_event(
            logging.INFO,
            event="redirect",
            rid=rid,
            from_group=record.group,
            from_epoch=record.epoch,
            **({"from_host": record.host} if record.host else {}),
            group=group,
            epoch=epoch,
            delivered_tokens=delivered_tokens,
        )

    def borrowed(self, rid: str, sibling: str) -> None:
        """A request is sent to the replica of a sibling. For one that has lost its group, this follows `redirected`."""
        self._metrics.borrowed()
        if rid in self._sent_to:
            self._sibling_of[rid] = sibling

    def moved(self, rid: str, *, from_group: int, group: int, epoch: int) -> None:
        """A request that was queued on ``from_group`` was sent to a group with capacity."""
        self._count_abandoned(rid)
        if rid in self._sent_to:
            self._sent_to[rid] = (group, epoch)
        self._metrics.queue_move(from_group)
        log_event(logging.INFO, event="queue_move", rid=rid, from_group=from_group, group=group, epoch=epoch)

    def slowdown(self, group: int, epoch: int, factor: float, is_new_verdict: bool) -> None:
        """See `GroupLifecycle.slowdown`. ``is_new_verdict``: the group has become slow, or is slow no longer."""
        self._metrics.slowdown(group, factor)
        if is_new_verdict:
            level = logging.WARNING if factor > 1 else logging.INFO
            log_event(level, event="slowdown", group=group, epoch=epoch, factor=round(factor, 1))

    def left_slow_group(self, rid: str, *, from_group: int, group: int) -> None:
        log_event(logging.INFO, event="slow_migration", rid=rid, from_group=from_group, group=group)

    def approximate(self, rid: str, why: str, first: bool) -> None:
        """A request has resumed, but not exactly. ``first``: its response was exact until now."""
        if first:
            self._metrics.approximate()
        log_event(logging.WARNING, event="approximate", rid=rid, why=why)

    def recomputed(self, rid: str, tokens: int) -> None:
        """An attempt has recomputed so many tokens by now. They count even if it ends before `resumed`."""
        if rid in self._failover_of:
            self._recomputed[rid] = tokens

    def resumed(
        self,
        rid: str,
        recomputed_tokens: int,
        restored_tokens: int,
        late: float = 0.0,
        last_output_at: float | None = None,
    ) -> Redirect | None:
        """A request got a token. Returns its migration if this is the first token after one, and else None.

        ``restored_tokens``: how many tokens of its context the group already had KV for, in its shadow store or its
        cache. ``late``: seconds for which the token was held back. ``last_output_at``: when the client of a stream got
        its previous output. The stall counts from then, because a group may be silent long before its failure shows.
        For a client that has no output yet, it counts from the failure.
        """
        record = self._record(rid)
        if record is None:
            return None
        self._recomputed.pop(rid, None)
        record.recomputed_tokens += recomputed_tokens
        record.restored_tokens += restored_tokens
        stalled_at = record.lost_at if last_output_at is None else last_output_at
        stall_s = max(0.0, clock.monotonic() - stalled_at - late)
        record.resumed(stall_s)
        self._metrics.resumed(stall_s, recomputed_tokens, restored_tokens)
        if rid in self._sibling_of:
            record.borrowed[self._sibling_of[rid]] += 1
        sent_to = self._sent_to.get(rid)
        self._settle(rid)
        if sent_to is None:
            return None
        lost, why = (record.group, record.epoch), (record.cause, record.kind)
        return Redirect(*lost, *sent_to, *why, stall_s, recomputed_tokens, restored_tokens)

    def held(self, rid: str) -> None:
        """The request waits for a group. It may be new, or have lost its group."""
        self._held_since.setdefault(rid, clock.monotonic())
        self._metrics.held(len(self._held_since))
        record = self._record(rid)
        if record is not None:
            record.held += 1

    def waiting(self, reasons: Mapping[str, int]) -> None:
        """How many requests wait in the frontend now, by `WaitReason`. Call this at each poll."""
        if reasons != self._waiting:
            self._waiting = reasons
            self._metrics.waiting(reasons)
        now = clock.monotonic()
        self._wait_log_due = {reason: self._wait_log_due.get(reason, now + WAIT_LOGGED_AFTER_S) for reason in reasons}
        for reason, due_at in self._wait_log_due.items():
            if now >= due_at:
                self._wait_log_due[reason] = now + WAIT_LOG_INTERVAL_S
                log_event(logging.INFO, event="waiting", reason=reason, requests=reasons[reason])

    def dispatched(self, rid: str) -> None:
        """A new request goes to a group. For a request that lost its group, `redirected` is called."""
        self._released(rid)

    def refused(self, rid: str, kind: str, reason: str) -> None:
        """The request ends with an error of ours. ``reason`` must not contain text of the request."""
        self._released(rid)
        self._metrics.refused(kind)
        log_event(logging.WARNING, event="refused", rid=rid, kind=kind, reason=reason)
        record = self._record(rid)
        if record is not None:
            record.refused.append(rid)
            self._settle(rid)

    def gone(self, rid: str, is_aborted: bool = False) -> None:
        """A request has ended. Call this for every request. ``is_aborted``: its client has left, or has aborted it."""
        self._released(rid)
        if is_aborted and (record := self._record(rid)) is not None:
            record.aborted += 1
        self._settle(rid)

    def history(self) -> list[dict[str, Any]]:
        """``failovers`` of /kevlar/status, the oldest first."""
        hangs = [number for number, record in self._history.items() if record.hang_report is not None]
        return [record.status(number in hangs[-HANG_TEXTS_SHOWN:]) for number, record in self._history.items()]

    def close(self) -> None:
        """The server shuts down: write the lines of failovers that are still open."""
        for record in self._history.values():
            if record.pending:
                self._write(record)
                record.pending.clear()
        self._failover_of.clear()
        self._sent_to.clear()

    def _record(self, rid: str) -> _Failover | None:
        number = self._failover_of.get(rid)
        return None if number is None else self._history[number]

    def _count_abandoned(self, rid: str) -> None:
        """The request's attempt has ended without `resumed`."""
        if (tokens := self._recomputed.pop(rid, 0)) and (record := self._record(rid)) is not None:
            record.recomputed_tokens += tokens
            self._metrics.recomputed(tokens)

    def _settle(self, rid: str) -> None:
        self._count_abandoned(rid)
        self._sibling_of.pop(rid, None)
        number = self._failover_of.pop(rid, None)
        if number is None:
            return
        self._sent_to.pop(rid, None)
        record = self._history[number]
        record.pending.discard(rid)
        if not record.pending:
            self._write(record)

    def _released(self, rid: str) -> None:
        since = self._held_since.pop(rid, None)
        if since is not None:
            self._metrics.hold(clock.monotonic() - since)
            self._metrics.held(len(self._held_since))

    def _write(self, record: _Failover) -> None:
        record.settled()
        log_event(
            logging.WARNING,
            event="failover",
            **record.counts(),
            refused=[_logged(rid) for rid in record.refused[:REFUSED_LISTED]],
            refused_count=len(record.refused),
            unsettled=len(record.pending),
        )


def log_event(level: int, **values: Any) -> None:
    if logger.isEnabledFor(level):
        if "rid" in values:
            values["rid"] = _logged(values["rid"])
        if "rids" in values:
            values["rids"] = [*map(_logged, values["rids"])]
        logger.log(level, "%s", json.dumps(values, separators=(",", ":")))


def _logged(rid: str) -> str:
    return as_client_knows_it(rid)[:RID_CHARS]


#: The pauses of this many handoffs are kept, for the median.
PAUSES_KEPT = 1024


class HandoffRecord:
    """Records handoffs from prefill groups to decode groups. They are planned, and so are no failovers."""

    def __init__(self, metrics: NoMetrics) -> None:
        self._metrics = metrics
        self._done = 0
        self._recomputed = 0
        self._pauses: deque[float] = deque(maxlen=PAUSES_KEPT)

    def resumed(self, group: int, pause_s: float, recomputed_tokens: int) -> None:
        """A request of ``group`` has its next token from another group, ``pause_s`` seconds after the last one."""
        self._done += 1
        self._recomputed += recomputed_tokens
        self._pauses.append(pause_s)
        self._metrics.hand_off(group, pause_s, recomputed_tokens)

    def status(self) -> dict[str, Any]:
        """``hand_overs`` of /kevlar/status."""
        pauses = self._pauses
        pause_ms = (
            {"p50": round(statistics.median(pauses) * 1e3, 3), "max": round(max(pauses) * 1e3, 3)} if pauses else None
        )
        return {"done": self._done, "recomputed_tokens": self._recomputed, "pause_ms": pause_ms}


#: how many stalls the status shows
STALL_REPORTS_KEPT = 64


class StallRecord:
    """Records which streams stalled although their group did not crash, and what the group did meanwhile."""

    def __init__(self) -> None:
        self._last: deque[dict[str, Any]] = deque(maxlen=STALL_REPORTS_KEPT)

    def add(self, one: Stall, now: float, requests: int) -> None:
        """``requests``: how many the group has. ``now`` is in monotonic seconds, as the times of ``one``."""
        at = datetime.fromtimestamp(time.time() - (now - one.until), UTC)
        told = {
            "at": at.isoformat(timespec="milliseconds"),
            "group": one.lifecycle.group,
            "epoch": one.lifecycle.epoch,
            "seconds": round(one.until - one.since, 3),
            "streams": len(one.rids),
            "of": max(requests, len(one.rids)),
            "meanwhile": one.meanwhile(requests),
        }
        self._last.append(told)
        log_event(logging.WARNING, event="standstill", **told, rids=one.rids[:REFUSED_LISTED])

    def status(self) -> list[dict[str, Any]]:
        """``standstills`` of /kevlar/status, the oldest first."""
        return list(self._last)
