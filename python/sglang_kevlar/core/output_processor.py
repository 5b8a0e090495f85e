"""Writes each output of a group into the journal, and then gives it to the client.

An output counts only if the journal knows its attempt. Outputs of a fenced attempt never reach a client.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any

from sglang.srt.constants import HEALTH_CHECK_RID_PREFIX
from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import wire
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.finish_reasons import is_poison, is_refused_resume
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight, TextMismatchError
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.outcome import Failure
from sglang_kevlar.core.response_sink import BatchOutput, ResponseSink
from sglang_kevlar.core.retry import Retries
from sglang_kevlar.kv.disaggregation.handoff import Handoffs
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.latency import RollingLatency
from sglang_kevlar.observability.metrics import FailureKind
from sglang_kevlar.observability.stalls import STALL_MIN_S, StallDetector
from sglang_kevlar.router.external.messages import ApproximateOutput, QueueFullOutput, WorkerFieldsOutput
from sglang_kevlar.router.external.worker_meta import WorkerMeta
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import CopiedKvOutput, StartedReqOutput

#: Upstream silently skips outputs under such an id, so `OutputProcessor` gives this id to what a fenced attempt sends.
FENCED_RID = f"{HEALTH_CHECK_RID_PREFIX}_FENCED"


class OutputProcessor:
    """Gives clients what the groups send, and what another frontend recorded of a request that it no longer serves."""

    def __init__(
        self,
        clients: ResponseSink,
        opinions: Retries,
        requests: Dispatcher,
        hand_overs: Handoffs,
        events: FailoverEvents,
        turn: asyncio.Lock,
    ) -> None:
        self._clients = clients
        self._opinions = opinions
        self._requests = requests
        self._hand_overs = hand_overs
        self._events = events
        #: see `core.failover`. `handle` is called with the lock held, `replay` takes it.
        self._turn = turn
        self.latency = RollingLatency()
        self.stalls = StallDetector(self._usual_gap)

    async def handle(self, channel: Channel, message: Any) -> None:
        """Act on one message of a group."""
        channel.received += 1
        if isinstance(message, BatchStrOutput | BatchTokenIDOutput | BatchEmbeddingOutput):
            await self._deliver(channel, message)
        elif isinstance(message, AbortReq):
            entry = self._requests.journal.accept(message.rid or "", channel.group, channel.epoch)
            if entry is not None and is_poison(message.finished_reason):
                channel.lifecycle.poison_found = True
                culprit = self._requests.in_flight[entry.rid]
                told = str(message.finished_reason["message"]).replace(message.rid, entry.rid)
                self._requests.culprits.add(culprit.message, told, time.monotonic())
                self._refuse(culprit, message.finished_reason, "poison")
            elif entry is not None and is_refused_resume(entry, message.finished_reason):
                self._refuse(self._requests.in_flight[entry.rid], message.finished_reason, "not_continuable")
            elif entry is not None:
                reason = message.finished_reason or {}
                if "message" in reason:
                    reason["message"] = str(reason["message"]).replace(message.rid, entry.rid)
                message.rid = entry.rid
                self._clients.finish_aborted(message)
                self._requests.close(entry)
        elif isinstance(message, StartedReqOutput):
            entry = self._requests.journal.accept(message.rid or "", channel.group, channel.epoch)
            if entry is not None:
                entry.started = True
                request = self._requests.in_flight[entry.rid]
                request.recomputed_now = message.recomputed_tokens
                request.begun_at = time.monotonic()
                if request.handed_over is None:
                    entry.recomputed_tokens += message.recomputed_tokens
        elif isinstance(message, ApproximateOutput):
            entry = self._requests.journal.accept(message.rid, channel.group, channel.epoch)
            if entry is not None:
                self._events.approximate(entry.rid, message.why, first=not entry.approximate)
                entry.approximate = message.why
        elif isinstance(message, WorkerFieldsOutput):
            entry = self._requests.journal.accept(message.rid, channel.group, channel.epoch)
            if entry is not None:
                request = self._requests.in_flight[entry.rid]
                request.worker_meta = request.worker_meta or WorkerMeta()
                request.worker_meta.update(message.fields)
        elif isinstance(message, QueueFullOutput):
            entry = self._requests.journal.accept(message.rid, channel.group, channel.epoch)
            if entry is not None:
                self._opinions.avoid_full_group(self._requests.in_flight[entry.rid], channel.group)
        elif isinstance(message, CopiedKvOutput):
            self._hand_overs.copied(channel, message)
        else:
            self._clients.control_reply(channel.group, channel.epoch, message)

    async def _deliver(self, channel: Channel, batch: BatchOutput) -> None:
        """Write a batch into the journal, take out what is fenced, and give the rest to the clients."""
        ended: list[Entry] = []
        begun: list[InFlight] = []
        mismatched: list[InFlight] = []
        refused: list[tuple[InFlight, Any]] = []
        failed: list[tuple[str, Exception]] = []
        recorded: dict[int, Progress] = {}
        now, past_endpoints = time.monotonic(), 0
        adds_only = isinstance(batch, BatchStrOutput) and not batch.spec_correct_drafts_histogram
        for i, wire_rid in enumerate(batch.rids):
            entry = self._requests.journal.accept(wire_rid, channel.group, channel.epoch)
            if entry is None:
                batch.rids[i] = FENCED_RID
                continue
            request = self._requests.in_flight[entry.rid]
            try:
                since = request.waits_since
                if since is not None and now - since > STALL_MIN_S and entry.had_token:
                    new, retracted = len(outputs_api.tokens(batch, i)), outputs_api.was_retracted(batch, i)
                    self.stalls.went_on(channel.lifecycle, entry.rid, since, now, new, retracted)
                line = request.line
                if (
                    line is not None
                    and adds_only
                    and batch.finished_reasons[i] is None
                    and line.give(batch.output_strs[i], outputs_api.tokens(batch, i), len(entry.delivered), now)
                ):
                    past_endpoints += 1
                    batch.rids[i] = FENCED_RID
                    continue
                if is_refused_resume(entry, batch.finished_reasons[i]):
                    refused.append((request, batch.finished_reasons[i]))
                    batch.rids[i] = FENCED_RID
                    continue
                reason = batch.finished_reasons[i]
                if (reason is not None or request.doubt is not None) and self._opinions.asks_another(request, batch, i):
                    batch.rids[i] = FENCED_RID
                    continue
                if request.direct is not None:
                    request.direct.close()
                if not entry.had_token:
                    begun.append(request)
                    channel.lifecycle.has_delivered |= request.waits_since is not None  # or it is a health probe
                self._write_down(request, batch, i, now)
                batch.rids[i] = entry.rid
                # Until a retry has settled its doubt, its outputs have to pass `Retries`.
                is_watched = request.replaying or (request.doubt is not None and not request.doubt.settled)
                if request.direct is not None and request.line is None and not is_watched:
                    request.line = FastPathWriter(
                        self._requests.journal, request, request.direct, self.latency, self._clients.count_tokens
                    )
                kept = None if request.outcome is None else request.outcome.kept
                if kept is not None and kept.is_recorded and kept.unrecordable is None:
                    recorded[i] = kept
                if reason is not None:
                    request.ended = True
                    ended.append(entry)
            except TextMismatchError:
                mismatched.append(request)
                batch.rids[i] = FENCED_RID
            except Exception as error:
                failed.append((entry.rid, error))
                batch.rids[i] = FENCED_RID
        if recorded:
            messages.write(batch, recorded)
        if past_endpoints < len(batch.rids):
            await self._clients.deliver(batch)
        for entry in ended:
            self._requests.close(entry)
        for request, reason in refused:
            self._refuse(request, reason, "not_continuable")
        for rid, cause in failed:
            self._requests.fail(rid, cause)
        for request in mismatched:
            self._requests.abort_attempt(request)
            differs = "the group that continued it decodes its earlier tokens to another text"
            failure = Failure(500, f"request {request.entry.rid}: {differs}", "not_continuable")
            self._requests.refuse(request, failure)
        for request in begun:
            self._hand_overs.begin(request)

    def _usual_gap(self, now: float) -> float:
        gap = self.latency.rolling(now)["inter_token_ms"]["p50"]
        return float("inf") if gap is None else gap / 1e3

    def token_sink(self, channel: Channel, wire_rid: str) -> FastPathWriter | None:
        """The short way of an attempt's tokens. None if its endpoint takes part, and before its first token."""
        entry = self._requests.journal.accept(wire_rid, channel.group, channel.epoch)
        return None if entry is None else self._requests.in_flight[entry.rid].line

    def _refuse(self, request: InFlight, reason: Any, kind: FailureKind) -> None:
        """End a request of which its group said that no group can compute it."""
        attempt = request.entry.attempt
        assert attempt is not None
        if request.doubt is not None and kind == "not_continuable":
            reason = request.doubt.reason  # two groups have failed it, and the first said why
        message = str(reason.get("message", "")).replace(attempt.wire_rid, request.entry.rid)
        self._requests.refuse(request, Failure(500, message, kind))

    def _write_down(self, request: InFlight, batch: BatchOutput, i: int, now: float) -> None:
        """Write output ``i`` of a batch into the journal. Raises TextMismatchError, see `InFlight.new_text`."""
        entry = request.entry
        if isinstance(batch, BatchEmbeddingOutput):
            return
        tokens = outputs_api.tokens(batch, i)
        if isinstance(batch, BatchStrOutput) and request.replaying:
            batch.output_strs[i] = request.new_text(batch.output_strs[i], self._clients.delivered_text(entry.rid))
        if entry.delivered:
            # A client's usage stays as its first group reported it: the client does not pay for what we compute again.
            outputs_api.set_cached_tokens(batch, i, entry.cached_tokens)
        else:
            entry.cached_tokens = outputs_api.cached_tokens(batch, i, entry.cached_tokens)
        begins = not entry.delivered
        if begins and entry.ever_started and len(tokens):
            # The new group took the request for a new one, and did not report what it computed again.
            request.recomputed_now = entry.prompt_tokens - entry.cached_tokens
            entry.recomputed_tokens += request.recomputed_now
        if request.handed_over is not None and len(tokens):
            self._hand_overs.went_on(request, now)
        steps = len(tokens) if request.holds_back else 1
        if request.waits_since is not None and len(tokens):
            self.latency.tokens(now, now - request.waits_since, len(tokens), begins, steps)
            request.waits_since = now
        self._requests.journal.deliver(entry, tokens)
        entry.input_logprobs_sent = True
        if batch.spec_correct_drafts_histogram:
            entry.correct_drafts = batch.spec_correct_drafts_histogram[i]
        if request.outcome is not None and len(tokens):
            request.outcome.first_token = True
        if entry.redirects and len(tokens):
            # If no group had begun the request, no work on it was lost.
            had = 0 if begins and not entry.ever_started else entry.context_tokens - len(tokens)
            restored = had - request.recomputed_now
            # The first of several tokens was there earlier, but its text could have become a stop string.
            late = (now - request.begun_at) * (1 - 1 / steps)
            redirect = self._events.resumed(entry.rid, request.recomputed_now, restored, late)
            if redirect is not None:
                self._clients.redirect_through(entry.rid, redirect)

    async def replay(self, request: InFlight, recorded: Recorded) -> None:
        """Give the endpoint the outputs that a lost frontend recorded of this request, each when the endpoint asks for
        it; then let a group continue the request."""
        rid, entry, requests = request.entry.rid, request.entry, self._requests
        assert request.outcome is not None and request.outcome.kept is not None
        for output in recorded.outputs:
            await recorded.wanted()
            async with self._turn:
                for message in output:
                    if requests.in_flight.get(rid) is not request:
                        return
                    if recorded.left:
                        requests.end_aborted(request, AbortReq(rid=rid))
                        return
                    try:
                        batch = messages.read(message)
                    except wire.NotEncodableError as problem:
                        why = f"request {rid}: what its frontend recorded of it cannot be used: {problem}"
                        requests.refuse(request, Failure(500, why, "not_continuable"))
                        return
                    batch.rids[0] = rid
                    cached = outputs_api.cached_tokens(batch, 0, entry.cached_tokens)
                    requests.journal.take_over(entry, outputs_api.tokens(batch, 0), cached)
                    if batch.spec_correct_drafts_histogram:
                        entry.correct_drafts = batch.spec_correct_drafts_histogram[0]
                    if request.outcome.kept.is_recorded:
                        messages.write(batch, {0: request.outcome.kept})
                    request.outcome.first_token = True
                    request.ended = batch.finished_reasons[0] is not None
                    await self._clients.deliver(batch)
                    if request.ended:
                        requests.close(entry)
                        return
        if recorded.outputs:
            await recorded.wanted()
        async with self._turn:
            if requests.in_flight.get(rid) is not request:
                return
            if recorded.failure is not None:
                requests.refuse(request, Failure(*recorded.failure))  # type: ignore[arg-type]
            elif recorded.ended or recorded.left or request.abort_requested:
                requests.end_aborted(request, AbortReq(rid=rid))
            else:
                requests.journal.go_on(entry)
                request.waits_since = time.monotonic()
                requests.place_first(request)
