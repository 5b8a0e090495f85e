"""Records what happens at each failover, for the log, for /kevlar/status and for the metrics.

The logger ``sglang_kevlar.events`` gets one line of JSON for each event. Requests appear there by their ids only, and
never with a prompt or an output.
"""

from __future__ import annotations

import json
import logging
import statistics
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple, get_args

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import ResponseOutcome
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.core.traced_rids import as_client_knows_it
from sglang_kevlar.observability.failover_record import INDIRECT_KIND, SAME_FAULT_WITHIN_S, FailoverRecord, ReportedHang
from sglang_kevlar.observability.interruptions import TrackedResponse
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.observability.stalls import Stall
from sglang_kevlar.pod_protocol.fault_report import FaultReport

logger = logging.getLogger("sglang_kevlar.events")

HISTORY = 256
#: Ids come from clients, so they are cut to this length.
RID_CHARS = 128
#: how many ids one line lists
REFUSED_LISTED = 1000
#: A reason for which requests wait is logged once it has lasted this long, and again at this interval.
WAIT_LOGGED_AFTER_S = 1.0
WAIT_LOG_INTERVAL_S = 60.0
#: So many of the latest failovers with a hang report show its whole text, and the others its summary.
HANG_TEXTS_SHOWN = 4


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


class ReportingPod(NamedTuple):
    """A router's worker that reports its faults (`pod_protocol.fault_report`)."""

    #: `SiblingReport.server`
    server: str
    group: int
    epoch: int
    host: str
    #: Each of its streams has had a token since then (monotonic time), even if a parser has held it back.
    tokens_since: float = 0.0


class FailoverEvents:
    """The frontend reports each step here, from one thread.

    When a group is lost, its requests are pending. A request is pending until it has its next token (`resumed`), is
    `refused`, is `gone` (finished, aborted, or its client has left), or loses its group again. When no request is
    pending, the counts are final and the line of the failover is written. It is written before that if HISTORY later
    failovers push this one out, or at `close`.

    A router has one record for each fault of a `ReportingPod`, and writes its line again whenever it has grown.
    """

    def __init__(self, metrics: NoMetrics, wall_clock: Callable[[], float] = time.time) -> None:
        self._metrics = metrics
        self._wall_clock = wall_clock
        self._history: OrderedDict[int, FailoverRecord] = OrderedDict()
        self._count = 0
        #: the records that the metrics lack, each with the time until which its pod may yet name the cause
        self._uncounted: list[tuple[FailoverRecord, float]] = []
        self._failover_of: dict[str, FailoverRecord] = {}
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
        self._hangs: deque[ReportedHang] = deque(maxlen=HANG_TEXTS_SHOWN)
        #: the requests in flight that were interrupted, or that a pod may report
        self._responses: dict[str, TrackedResponse] = {}
        #: by group
        self._pods: dict[int, ReportingPod] = {}
        #: `Dispatcher.in_flight`
        self.requests: Mapping[str, InFlight] = {}
        #: returns the name of an `InFlight.adapter`
        self.adapter_name: Callable[[str], str] = str
        #: returns a request's `TrackedResponse.name_for_router`
        self.name_for_router: Callable[[InFlight], str] = lambda _: ""

    def failover(
        self, *, group: int, epoch: int, cause: str, kind: str, detect_ms: float, rids: Iterable[str], host: str = ""
    ) -> None:
        """A group was lost with the requests ``rids``. ``kind`` is one of a few words, and a label in the metrics."""
        now, interrupted = clock.monotonic(), set(rids)
        sign = FailoverRecord(
            self._wall_clock(), now - detect_ms / 1000, group, epoch, cause, kind, detect_ms, set(), host
        )
        sign.seen_at = now
        if (pod := self._pods.get(group)) is not None and pod.epoch == epoch:
            sign.server = pod.server
            for rid in interrupted - self._failover_of.keys():
                self.track(rid).last_token_at = pod.tokens_since
        for rid in interrupted:
            self._settle(rid)
        record = self._record_of_fault(sign)
        record.pending |= interrupted
        self._failover_of.update(dict.fromkeys(interrupted, record))
        if not record.tally.is_planned:  # a planned move may be given up, or come too late
            for rid in interrupted:
                self._interrupt(rid, record)
        if not record.pending:
            self._write(record)

    def _record_of_fault(self, sign: FailoverRecord) -> FailoverRecord:
        """Add a record to the history, unless its fault has one already. Returns the fault's record."""
        known = next((each for each in reversed(self._history.values()) if each.is_same_fault(sign)), None)
        if known is not None:
            known.absorb(sign)
            self._count_faults()
            return known
        for reported in self._hangs:
            sign.take_if_own(reported)
        self._count += 1
        self._history[self._count] = sign
        self._uncounted.append((sign, clock.monotonic() + SAME_FAULT_WITHIN_S))
        self._count_faults()
        if len(self._history) > HISTORY:
            _, oldest = self._history.popitem(last=False)
            for rid in oldest.pending:
                del self._failover_of[rid]
                self._sent_to.pop(rid, None)
                self._recomputed.pop(rid, None)
            if oldest.pending:
                self._write(oldest)
        return sign

    def _count_faults(self) -> None:
        """Count new faults in the metrics. A counter cannot be corrected, so one without its cause waits for that."""
        records, self._uncounted = self._uncounted, []
        for record, until in records:
            if record.lacks_cause and clock.monotonic() < until:
                self._uncounted.append((record, until))
            else:
                self._metrics.failover(record.group, record.kind, record.detect_ms / 1000)

    def track(self, rid: str) -> TrackedResponse:
        """Follow a request in flight to its end."""
        if rid not in self._responses:
            self._responses[rid] = TrackedResponse()
            if (request := self.requests.get(rid)) is not None:
                self._responses[rid].name_for_router = self.name_for_router(request)
        return self._responses[rid]

    def _interrupt(self, rid: str, record: FailoverRecord, has_resumed: bool = False) -> TrackedResponse:
        response = self.track(rid)
        is_probe = rid in self.requests and self.requests[rid].is_probe
        if not is_probe:
            response.interrupt(record.tally, has_resumed)
        if response.name_for_router:
            record.stalls_for_router.setdefault(response.name_for_router, None)
        return response

    def _count_result(self, response: TrackedResponse) -> None:
        if (result := response.take_result()) is not None:
            self._metrics.interrupted(*result)

    def pod_polled(self, pod: ReportingPod) -> None:
        self._pods[pod.group] = pod
        self._count_faults()

    def tokens_since(self, group: int, epoch: int) -> float:
        """See `ReportingPod.tokens_since`; 0 if the group has not said."""
        pod = self._pods.get(group)
        return pod.tokens_since if pod is not None and pod.epoch == epoch else 0.0

    def pod_fault(self, reporter: ReportingPod, fault: FaultReport) -> FailoverRecord:
        """Return the record of a fault whose report is new. A lender's fault is listed under the lender."""
        now = clock.monotonic()
        pod = next((each for each in self._pods.values() if each.server == fault.lender), reporter)
        is_direct = not fault.lender and fault.kind in get_args(LossKind)
        kind = fault.kind if is_direct or fault.kind == "left" else INDIRECT_KIND
        at = self._wall_clock() - fault.age_s + fault.detect_s
        cause = fault.cause or f"the pod reports: {fault.kind}"
        sign = FailoverRecord(
            at, now - fault.age_s, pod.group, pod.epoch, cause, kind, fault.detect_s * 1e3, set(), pod.host
        )
        sign.seen_at = now if fault.is_ongoing else sign.lost_at + fault.detect_s
        sign.server = fault.lender or reporter.server
        sign.replica = "" if fault.lender else fault.replica
        return self._record_of_fault(sign)

    def pod_interrupted(self, record: FailoverRecord, stalls_s: Mapping[TrackedResponse, float | None]) -> None:
        """A pod has news of a fault's requests. ``stalls_s``: what has changed in `FaultReport.stalls_s`."""
        for response, stall_s in stalls_s.items():
            response.interrupt(record.tally, has_resumed=stall_s is not None)
            if stall_s is not None:
                record.resumed(stall_s)
            self._count_result(response)
        if not record.pending and None not in stalls_s.values():
            self._write(record)

    def records(self) -> Mapping[int, FailoverRecord]:
        """By their numbers, the oldest first."""
        return self._history

    def hang_reported(self, group: int, epoch: int, report: HangReport) -> None:
        log_event(logging.WARNING, event="hang_report", group=group, epoch=epoch, summary=report.summary)
        self._hangs.append(ReportedHang(clock.monotonic(), group, epoch, report))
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
        self._interrupt(rid, record)
        if rid not in self._sent_to:  # a request that is refused or withdrawn is sent again
            record.redirected += 1
            self._metrics.redirect(record.group)
        self._sent_to[rid] = (group, epoch)
        self._sibling_of.pop(rid, None)
        self._log_request(
            logging.INFO,
            "redirect",
            rid,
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
        self._log_request(logging.INFO, "queue_move", rid, from_group=from_group, group=group, epoch=epoch)

    def slowdown(self, group: int, epoch: int, factor: float, is_new_verdict: bool) -> None:
        """See `GroupLifecycle.slowdown`. ``is_new_verdict``: the group has become slow, or is slow no longer."""
        self._metrics.slowdown(group, factor)
        if is_new_verdict:
            level = logging.WARNING if factor > 1 else logging.INFO
            log_event(level, event="slowdown", group=group, epoch=epoch, factor=round(factor, 1))

    def left_slow_group(self, rid: str, *, from_group: int, group: int) -> None:
        self._log_request(logging.INFO, "slow_migration", rid, from_group=from_group, group=group)

    def approximate(self, rid: str, why: str, first: bool) -> None:
        """A request has resumed, but not exactly. ``first``: its response was exact until now."""
        if first:
            self._metrics.approximate()
        self._log_request(logging.WARNING, "approximate", rid, why=why)

    def recomputed(self, rid: str, tokens: int) -> None:
        """An attempt has recomputed so many tokens by now. They count even if it ends before `resumed`."""
        if rid in self._failover_of:
            self._recomputed[rid] = tokens

    def resumed(
        self,
        rid: str,
        recomputed_tokens: int,
        restored_tokens: int,
        late: float | None = 0.0,
        last_output_at: float | None = None,
    ) -> Redirect | None:
        """A request got a token. Returns its migration if this is the first token after one, and else None.

        ``restored_tokens``: how many tokens of its context the group already had KV for, in its shadow store or its
        cache. ``late``: seconds for which the token was held back; None if that is unknown, and so is the stall.
        ``last_output_at``: when the client of a stream got its previous output. The stall counts from then, or from a
        later token that a parser held back, because a group may be silent long before its failure shows. For a client
        that has no output yet, it counts from the failure.
        """
        record = self._record(rid)
        if record is None:
            return None
        self._recomputed.pop(rid, None)
        record.recomputed_tokens += recomputed_tokens
        record.restored_tokens += restored_tokens
        response = self._interrupt(rid, record, has_resumed=True)
        stalled_at = record.lost_at if last_output_at is None else max(last_output_at, response.last_token_at)
        stall_s = max(0.0, clock.monotonic() - stalled_at - (late or 0.0))
        if late is not None:
            record.resumed(stall_s)
        if name := response.name_for_router:  # the requests of a batch have the same
            record.stalls_for_router[name] = max(stall_s, record.stalls_for_router[name] or 0.0)
        self._metrics.resumed(None if late is None else stall_s, recomputed_tokens, restored_tokens)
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
        self._log_request(logging.WARNING, "refused", rid, kind=kind, reason=reason)
        record = self._record(rid)
        if record is not None:
            record.refused.append(rid)
        self.gone(rid, "lost")

    def failed(self, rid: str) -> None:
        """The client gets an error of the request's group."""
        if (response := self._responses.get(rid)) is not None:
            response.ending = "lost"

    def stays(self, rid: str) -> None:
        """The request's planned move was given up."""
        self._settle(rid)

    def gone(self, rid: str, ending: ResponseOutcome = "saved") -> None:
        """A request has ended. Call this for every request. ``ending``: see `TrackedResponse.ending`."""
        self._released(rid)
        if ending != "saved" and (record := self._record(rid)) is not None:
            self._interrupt(rid, record)
        if (response := self._responses.pop(rid, None)) is not None:
            response.end(ending, clock.monotonic())
            self._count_result(response)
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

    def _record(self, rid: str) -> FailoverRecord | None:
        return self._failover_of.get(rid)

    def _log_request(self, level: int, event: str, rid: str, **values: Any) -> None:
        if (request := self.requests.get(rid)) is not None and request.adapter is not None:
            values["adapter"] = self.adapter_name(request.adapter)[:RID_CHARS]
        log_event(level, event=event, rid=rid, **values)

    def _count_abandoned(self, rid: str) -> None:
        """The request's attempt has ended without `resumed`."""
        if (tokens := self._recomputed.pop(rid, 0)) and (record := self._record(rid)) is not None:
            record.recomputed_tokens += tokens
            self._metrics.recomputed(tokens)

    def _settle(self, rid: str) -> None:
        self._count_abandoned(rid)
        self._sibling_of.pop(rid, None)
        record = self._failover_of.pop(rid, None)
        if record is None:
            return
        self._sent_to.pop(rid, None)
        record.seen_at = clock.monotonic()
        record.pending.discard(rid)
        if not record.pending:
            self._write(record)

    def _released(self, rid: str) -> None:
        since = self._held_since.pop(rid, None)
        if since is not None:
            self._metrics.hold(clock.monotonic() - since)
            self._metrics.held(len(self._held_since))

    def _write(self, record: FailoverRecord) -> None:
        record.settled()
        log_event(
            logging.WARNING,
            event="failover",
            **({"at": record.time} if record.server else {}),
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
