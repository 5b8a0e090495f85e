"""A relayed request in flight, as the core sees it."""

from __future__ import annotations

import asyncio
import hashlib
from array import array
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from typing import Any

from sglang_kevlar.core.context_limits import ContextNeed
from sglang_kevlar.core.dispatcher import owes_abort
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.in_flight import InFlight, WeightsConstraint
from sglang_kevlar.core.journal import Attempt, Entry
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.observability.metrics import RelayReason
from sglang_kevlar.router.relay.client_response import ClientResponse
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.migration_report import MigrationReport
from sglang_kevlar.router.relay.prompt_estimate import PromptEstimate, ignores_eos
from sglang_kevlar.router.relay.record import CarriedRecord
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, RelayedStream
from sglang_kevlar.router.relay.resume.transcript import TranscriptLostError
from sglang_kevlar.router.relay.withheld_abort import WithheldAbort
from sglang_kevlar.router.shared.output_limit import output_limit
from sglang_kevlar.router.workers.server_info import ServerFacts


@dataclass(frozen=True, slots=True)
class RelayJob:
    """What to relay, and how."""

    http: HttpRequest
    #: why the request is in relay mode; None if it only asks about a worker, so that no mode applies
    reason: RelayReason | None
    #: False for a route that the router does not know, which may change a worker's state
    is_idempotent: bool = True
    #: the worker that should get the request, if the caller has chosen one
    group: int | None = None
    #: whether it asks about limits, so that the worker with the longest context has to respond
    wants_largest: bool = False
    #: None unless the request has a version constraint
    constraint: WeightsConstraint | None = None


class RelayedRequest(InFlight):
    """It is its own `Outcome`, because the worker splits a batch into sub-requests, and the router does not."""

    is_relayed = True

    def __init__(
        self,
        entry: Entry,
        job: RelayJob,
        prompt: PromptEstimate,
        adapters: tuple[str, ...],
        response: ClientResponse,
        make_attempt: Callable[[RelayedRequest, Attempt], object],
    ) -> None:
        super().__init__(entry, self)
        self.rids: dict[str, None] = {}
        self.max_new_tokens = output_limit(job.http.fields)
        self.ignores_eos = ignores_eos(job.http.fields)
        self.has_linked_media = prompt.has_linked_media
        self._adapters = adapters
        self.job = job
        self.prompt = prompt
        self.response = response
        self._make_attempt = make_attempt
        #: records the response and resumes it; None unless the response is a stream of a route that can be resumed
        self.stream: RelayedStream | None = None
        #: None unless the worker that began the response was asked for a record
        self.record: CarriedRecord | None = None
        #: What a worker has found in the record since one last resumed from it. No other method may resume it then.
        self.proven_difference = ""
        #: of the worker that began the response
        self.first_facts: ServerFacts | None = None
        #: the groups that were sent the request
        self.sent_to: set[int] = set()
        #: runs the last attempt
        self.task: asyncio.Task[Any] | None = None
        #: how many events the client has received, which is about its number of tokens
        self.events = 0
        #: how many more it has received that the direct path has not recorded yet
        self.unrecorded_events: Callable[[], int] = int
        #: Stops or continues the output of the current attempt. None unless that is a stream which carries a record.
        self.withhold_output: Callable[[bool], None] | None = None
        #: of the last attempt; None unless the request has migrated
        self.migration: MigrationReport | None = None
        self.withheld_abort = WithheldAbort()

    @property
    def blocks(self) -> array[int]:
        return self.prompt.blocks

    @property
    def fingerprint(self) -> frozenset[Hashable]:
        return frozenset([self.digest()])

    @property
    def delivered_tokens(self) -> int:
        return self.events + self.unrecorded_events()

    @property
    def adapter(self) -> str | None:
        return self._adapters[0] if self._adapters else None

    @property
    def adapters(self) -> tuple[str, ...]:
        return self._adapters

    @property
    def constraint(self) -> WeightsConstraint | None:
        return self.job.constraint

    def context_need(self, full_tokens: int) -> ContextNeed:
        """The prompt may be much shorter than its estimate. A worker that is too small after all says so."""
        if self.job.reason is None:  # a question about a worker
            return ContextNeed(0, full_tokens if self.job.wants_largest else 0)
        least, preferred = super().context_need(full_tokens)
        return ContextNeed(least - self.prompt.tokens // 2, preferred)

    @property
    def has_record(self) -> bool:
        return self.record is not None and self.record.is_usable

    @property
    def resumes_from_record(self) -> bool:
        """Whether it has a record, which any worker would take."""
        return self.has_record and self.stream is not None and self.stream.settings.all_write_records()

    @property
    def target_compares_weights(self) -> bool:
        return self.resumes_from_record

    @property
    def can_withhold_output(self) -> bool:
        return self.withhold_output is not None and self.entry.had_token and self.resumes_from_record

    @property
    def migrates_without_loss(self) -> bool:
        needs_stored_response = self.job.http.fields.get("previous_response_id")  # which only its worker has
        if needs_stored_response or self.has_linked_media:
            return False
        if self.response.has_started:
            return self.resumes_from_record or self.is_exact_without_record
        return self.job.is_idempotent and (not self.entry.had_token or self.is_offered)

    @property
    def is_exact_without_record(self) -> bool:
        return self.stream is not None and self.stream.is_recorded and self.stream.resumes_exactly_at_once

    @property
    def resumes_reliably(self) -> bool:
        stream, facts = self.stream, self.first_facts
        if self.has_linked_media:
            return False
        if stream is None or facts is None or stream.settings.exact_only or self.resumes_from_record:
            return self.migrates_without_loss
        return stream.is_recorded and stream.why_unprotected(facts) is None

    @property
    def resume_kind(self) -> ResumeKind:
        kind, stream, facts = super().resume_kind, self.stream, self.first_facts
        is_restored = kind is ResumeKind.APPROXIMATE and stream and facts and stream.prefers_replay(facts)
        return ResumeKind.UNSAFE if is_restored else kind

    @property
    def may_be_sent_again(self) -> bool:
        if self.response.has_started:
            return self.resumes_from_record or (self.stream is not None and self.stream.is_recorded)
        return self.job.is_idempotent and not self.job.http.fields.get("previous_response_id")

    def digest(self) -> bytes:
        return hashlib.sha256(self.job.http.target + b"\n" + self.job.http.body).digest()

    def for_attempt(self, attempt: Attempt, other_host: bool = False) -> object:
        return self._make_attempt(self, attempt)

    def avoid_cached_kv(self) -> None:
        """The router does not see a relayed request's NaN logits, so it never asks for this."""

    def fail(self, failure: Failure) -> bool:
        if failure.kind == "not_continuable":  # a new request would succeed
            failure = replace(failure, status=502, retry_after=RETRY_AFTER_S if self.job.is_idempotent else None)
        self.response.fail(failure)
        return False  # there are no sub-requests to abort

    def close(self) -> None:
        if self.migration is not None:
            self.migration.close()
        if self.abort_requested and owes_abort(self) and not self.response.has_ended:
            self.task = asyncio.get_running_loop().create_task(self._end_with_abort(self.task))
        else:
            self._release()

    async def _end_with_abort(self, last_attempt: asyncio.Task[Any] | None) -> None:
        try:
            if last_attempt is not None:
                await asyncio.wait([last_attempt])  # it is cancelled, and must let go of the stream first
            if self.job.http.is_streamed:
                await self.withheld_abort.end_stream(self.response, self.stream, self.entry.marks)
            else:
                self.withheld_abort.send_body(self.response, self.entry.marks)
        except (CannotResumeError, TranscriptLostError) as why:
            self.fail(Failure(502, f"request {self.entry.rid}: a pause has aborted it, and {why}", "not_continuable"))
        finally:
            self._release()

    def forget_stream(self) -> None:
        """Free what was recorded."""
        if self.stream is not None:
            self.stream.close()
        if self.record is not None:
            self.record.drop()

    def _release(self) -> None:
        self.forget_stream()
        # `Dispatcher.refuse` reports its failure right after this call.
        asyncio.get_running_loop().call_soon(self._after_close)

    def _after_close(self) -> None:
        self.outcome = self.task = None  # reference cycles would keep the body until the next garbage collection
        if not self.response.has_ended:
            self.response.fail(Failure(500, f"request {self.entry.rid} was aborted by /abort_request", "invalid"))
