"""Writes each output of a worker group into the journal, and then delivers it to the client.

An output counts only if the journal knows its attempt, so outputs of a fenced attempt never reach a client.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from sglang.srt.constants import HEALTH_CHECK_RID_PREFIX
from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.finish_reasons import is_poison, is_refused_resume, is_refused_stream
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.marks import why_truncated
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.retry import Retries
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.stall_reports import StallReports
from sglang_kevlar.observability.stalls import STALL_MIN_S
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.server.in_flight import SglangRequest, TextMismatchError
from sglang_kevlar.server.response_sink import BatchOutput, ResponseSink
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import MISSING_ADAPTER, QueueReportOutput, StartedReqOutput

logger = logging.getLogger(__name__)

#: SGLang silently skips rows with such an id. Rows get it if they are fenced, retried, refused, or already written by
#: the fast path.
SKIPPED_RID = f"{HEALTH_CHECK_RID_PREFIX}_SKIPPED"


class OutputProcessor:
    """All methods are called with the failover lock held."""

    def __init__(
        self,
        clients: ResponseSink,
        dispatcher: Dispatcher[SglangRequest],
        retries: Retries,
        groups: ConnectedGroups,
        events: FailoverEvents,
        hooks: Sequence[RequestHooks],
    ) -> None:
        self._clients = clients
        self._dispatcher = dispatcher
        self._journal = dispatcher.journal
        self._retries = retries
        self._limits = groups.limits
        self._events = events
        self._hooks = hooks
        self.latency = RollingLatency()
        self.stalls = StallReports(self.latency, groups.router)

    async def handle(self, channel: Channel, message: Any) -> None:
        """Handle one message of a group."""
        if isinstance(message, QueueReportOutput):  # it shows no progress of any request
            return self._on_queue_report(channel, message)
        channel.received += 1
        if isinstance(message, BatchStrOutput | BatchTokenIDOutput | BatchEmbeddingOutput):
            await self._deliver(channel, message)
        elif isinstance(message, AbortReq):
            if (request := self._dispatcher.find(message.rid or "", channel)) is None:
                self._on_unjournaled(message.rid or "", message, None)
            elif request.is_lent:
                self._on_lent(message, {0: request})
            else:
                self._on_aborted(channel, request, message)
        elif isinstance(message, StartedReqOutput):
            if (request := self._dispatcher.find(message.rid or "", channel)) is not None:
                self._on_started(request, message)
        elif not any(hook.on_message(channel, message) for hook in self._hooks):
            self._clients.control_reply(channel.group, channel.epoch, message)

    def _on_started(self, request: SglangRequest, report: StartedReqOutput) -> None:
        is_copy = request.has_start_report and not report.is_repeated  # the version may have changed since
        request.has_start_report = True
        if report.weight_version is not None and not is_copy:
            self._journal.note_version(request.entry, report.weight_version, report.first_token)
        if not report.is_repeated:
            uncounted = max(0, report.recomputed_tokens - request.recomputed_now)  # two reports have the same count
            request.recomputed_now += uncounted
            request.begun_at = clock.monotonic()
            is_handed_off = request.cause is Cause.HANDOFF
            self._journal.mark_started(request.entry, 0 if is_handed_off else uncounted)
            self._events.recomputed(request.entry.rid, request.recomputed_now)
        if request.is_lent:
            self._on_lent(report, {0: request})

    def _on_queue_report(self, channel: Channel, report: QueueReportOutput) -> None:
        channel.lifecycle.report_queues({report.dp_rank: report.rank}, now := clock.monotonic())
        channel.lifecycle.cap_foreign_requests()
        for wire_rid in report.removed:
            channel.reported_queue.remove(wire_rid)
        for wire_rid in report.added:
            if (request := self._dispatcher.find(wire_rid, channel)) is not None:
                # A retracted request's first tokens may still be on their way.
                is_stream = request.entry.started or bool(request.delivered_tokens)
                channel.reported_queue.add(wire_rid, (request.priority, is_stream), now)

    async def _deliver(self, channel: Channel, batch: BatchOutput) -> None:
        """Journal a batch, and deliver the rows that count. One request's exception does not affect the others."""
        #: the rows that go through SGLang's endpoints
        rows: dict[int, SglangRequest] = {}
        lent: dict[int, SglangRequest] = {}
        begun: list[SglangRequest] = []
        #: ends the requests that failed, after the others have their outputs
        failures: list[Callable[[], None]] = []
        now, written = clock.monotonic(), 0
        only_text = isinstance(batch, BatchStrOutput) and not batch.spec_correct_drafts_histogram
        accept, in_flight = self._journal.entry_of_attempt, self._dispatcher.in_flight
        for i, wire_rid in enumerate(batch.rids):
            batch.rids[i] = SKIPPED_RID
            if (entry := accept(wire_rid, channel.group, channel.epoch)) is None:
                self._on_unjournaled(wire_rid, batch, i)
                continue
            request = in_flight[entry.rid]
            try:
                since, reason, writer = request.waits_since, batch.finished_reasons[i], request.writer
                if now - since > STALL_MIN_S and _shows_stalls(request):
                    new, retracted = len(outputs_api.tokens(batch, i)), outputs_api.was_retracted(batch, i)
                    self.stalls.detector.on_output(channel.lifecycle, entry.rid, since, now, new, retracted)
                if (
                    writer is not None
                    and only_text
                    and reason is None
                    and writer.write(batch.output_strs[i], outputs_api.tokens(batch, i), len(entry.delivered), now)
                ):
                    written += 1
                elif request.is_lent:
                    lent[i] = request
                elif is_refused_resume(entry, reason):
                    failures.append(partial(self._refuse, channel, request, reason))
                elif not self._retry_if_failed(channel, request, batch, i):
                    if not entry.had_token:
                        begun.append(request)
                        channel.lifecycle.has_delivered |= not request.is_probe
                    self._take_row(request, batch, i, now)
                    batch.rids[i], rows[i] = entry.rid, request
            except TextMismatchError:
                failures.append(partial(self._refuse_mismatch, request))
            except Exception as error:
                failures.append(partial(self._dispatcher.fail, entry.rid, error))
        if lent:
            self._on_lent(batch, lent)
        if written + len(lent) < len(batch.rids):
            for hook in self._hooks:
                hook.on_outputs(batch, rows)
            await self._clients.deliver(batch)
        self._after_delivery(rows.values(), failures, begun)

    def _after_delivery(
        self, delivered: Iterable[SglangRequest], failures: list[Callable[[], None]], begun: list[SglangRequest]
    ) -> None:
        for request in delivered:
            if request.ended:
                self._dispatcher.close(request.entry)
        for end in failures:
            end()
        for request in begun:
            for hook in self._hooks:
                hook.on_first_output(request)

    def _on_lent(self, message: Any, rows: dict[int, SglangRequest]) -> None:
        for hook in self._hooks:
            hook.on_lent_output(message, rows)

    def _on_unjournaled(self, wire_rid: str, message: Any, row: int | None) -> None:
        for hook in self._hooks:
            hook.on_unjournaled_output(wire_rid, message, row)

    def _retry_if_failed(self, channel: Channel, request: SglangRequest, batch: BatchOutput, i: int) -> bool:
        reason = batch.finished_reasons[i]
        if reason is None and request.retry is None:
            return False
        tokens = array("q", () if isinstance(batch, BatchEmbeddingOutput) else outputs_api.tokens(batch, i))
        if is_refused_stream(request.entry, reason) and self._dispatcher.try_elsewhere(request):
            return True
        if reason is not None and reason.get("type") == "length" and self._outgrows(channel, request, len(tokens)):
            # The larger group generates the tokens of this last output again.
            has_limit = request.max_new_tokens is not None
            if self._dispatcher.try_elsewhere(request, channel.lifecycle.max_context_tokens + 1, may_wait=has_limit):
                return True
            self._mark_truncated(channel, request)
        return self._retries.intercept(request, tokens, reason)

    def _outgrows(self, channel: Channel, request: SglangRequest, new_tokens: int) -> bool:
        entry, limits = request.entry, channel.lifecycle.known.limits
        output_tokens = len(entry.delivered) + new_tokens
        return self._limits.has_cut_short(limits, entry.prompt_tokens, output_tokens, request.max_new_tokens)

    def _mark_truncated(self, channel: Channel, request: SglangRequest) -> None:
        why = why_truncated(channel.lifecycle.known.limits.max_req_len)
        logger.warning("Request %r ends early: %s", request.entry.rid, why)
        self._journal.add_mark(request.entry, "truncated", why)

    def _take_row(self, request: SglangRequest, batch: BatchOutput, i: int, now: float) -> None:
        """Prepare row ``i`` for SGLang's endpoint, and open the fast path for the rows after it."""
        stream = request.fast_path
        if stream is not None:
            stream.close()
        if not isinstance(batch, BatchEmbeddingOutput):
            self._journal_row(request, batch, i, now)
        # The fast path would bypass `new_text` for resent text, and `Retries` for the outputs of an unsettled retry.
        needs_inspection = request.is_resending_text or (request.retry is not None and not request.retry.settled)
        if stream is not None and request.writer is None and not needs_inspection:
            request.writer = FastPathWriter(self._journal, request, stream, self.latency, self._clients.count_tokens)
        if batch.finished_reasons[i] is not None:
            request.ended = True
            self._note_error(request.entry.rid, batch.finished_reasons[i])

    def _note_error(self, rid: str, reason: Any) -> None:
        if reason and reason.get("status_code"):
            self._events.failed(rid)

    def _journal_row(self, request: SglangRequest, batch: BatchOutput, i: int, now: float) -> None:
        """Raises TextMismatchError, see `SglangRequest.new_text`."""
        entry, tokens = request.entry, outputs_api.tokens(batch, i)
        if isinstance(batch, BatchStrOutput) and request.is_resending_text:
            batch.output_strs[i] = request.new_text(batch.output_strs[i], self._clients.delivered_text(entry.rid))
        is_first, cached = not entry.delivered, entry.cached_tokens
        if is_first:
            cached = outputs_api.cached_tokens(batch, i, cached)
        else:  # usage stays as the first group reported it: the client does not pay for what is recomputed
            outputs_api.set_cached_tokens(batch, i, cached)
        if is_first and entry.ever_started and len(tokens):
            # The new group took the request for a new one, and so did not report what it recomputed.
            request.recomputed_now = entry.prompt_tokens - cached
            self._journal.mark_started(entry, request.recomputed_now)
        steps = len(tokens) if request.has_stop_strings or not request.is_streamed else 1
        last_output_at = request.waits_since if request.is_streamed and not is_first else None
        if len(tokens) and not request.is_probe:
            self.latency.tokens(now, now - request.waits_since, len(tokens), is_first, steps, request.is_streamed)
            request.waits_since = now
        self._journal.append_tokens(entry, tokens)
        drafts = batch.spec_correct_drafts_histogram
        self._journal.note_reported(entry, cached, drafts[i] if drafts else None)
        if request.outcome is not None and len(tokens):
            request.outcome.first_token = True
        if entry.redirects and len(tokens):
            had_no_work = is_first and not entry.ever_started  # no group had started the request
            context = 0 if had_no_work else entry.context_tokens - len(tokens)
            # The first of several tokens was ready earlier, but waited for a report, or for the end of a stop string.
            held_back_s = (now - request.begun_at) * (1 - 1 / steps)
            self._report_resume(request, context, held_back_s, last_output_at)

    def _report_resume(
        self, request: SglangRequest, context_tokens: int, held_back_s: float, last_output_at: float | None
    ) -> None:
        rid, recomputed = request.entry.rid, request.recomputed_now
        redirect = self._events.resumed(rid, recomputed, context_tokens - recomputed, held_back_s, last_output_at)
        if redirect is not None:
            self._clients.on_migration_complete(rid, redirect)

    def _on_aborted(self, channel: Channel, request: SglangRequest, abort: AbortReq) -> None:
        entry, reason = request.entry, abort.finished_reason
        if is_poison(reason):
            failure = Failure(500, str(reason["message"]).replace(abort.rid, entry.rid), "poison")
            self._dispatcher.refuse_poison(self._dispatcher.detector.on_identified(request, failure))
        elif is_refused_resume(entry, reason):
            self._refuse(channel, request, reason)
        elif (other := self._group_with_adapter(channel, request, reason)) is not None:
            request.refused_by |= {channel.lifecycle}
            self._dispatcher.relocate(request, Cause.RETRY, other)
        elif not (is_refused_stream(entry, reason) and self._dispatcher.try_elsewhere(request)):
            if reason and "message" in reason:
                reason["message"] = str(reason["message"]).replace(abort.rid, entry.rid)
            abort.rid = entry.rid
            self._note_error(entry.rid, reason)
            self._clients.finish_aborted(abort)
            self._dispatcher.close(entry)

    def _group_with_adapter(self, channel: Channel, request: SglangRequest, reason: Any) -> int | None:
        """If the request's group lacks its LoRA adapter: the next group to try. Each group is tried once."""
        if (
            not reason
            or reason.get("err_type") != MISSING_ADAPTER
            or not self._dispatcher.eligibility.may_migrate(request)
        ):
            return None
        tried = {lifecycle.group for lifecycle in request.refused_by}
        return next((group for group in self._retries.other_groups(request, channel.group) if group not in tried), None)

    def _refuse(self, channel: Channel, request: SglangRequest, reason: Any) -> None:
        """End a request that its new group cannot resume, unless another group may."""
        attempt = request.attempt
        needs_tokens = channel.lifecycle.max_context_tokens + 1 if self._outgrows(channel, request, 0) else 0
        if not request.entry.had_token and self._dispatcher.try_elsewhere(
            request, needs_tokens, may_wait=bool(needs_tokens)
        ):
            return
        if request.retry is not None:
            reason = request.retry.reason  # two groups have failed it, and the first said why
        message = str(reason.get("message", "")).replace(attempt.wire_rid, request.entry.rid)
        self._dispatcher.refuse(request, Failure(500, message, "not_continuable"))

    def _refuse_mismatch(self, request: SglangRequest) -> None:
        if self._dispatcher.try_elsewhere(request):
            return
        self._dispatcher.abort_attempt(request)
        why = "the group that resumed it decodes its earlier tokens to another text"
        self._dispatcher.refuse(request, Failure(500, f"request {request.entry.rid}: {why}", "not_continuable"))


def _shows_stalls(request: SglangRequest) -> bool:
    """Between two rare reports, many short waits would add up to a stall."""
    return request.entry.had_token and not request.is_probe and not request.max_unreported_tokens
