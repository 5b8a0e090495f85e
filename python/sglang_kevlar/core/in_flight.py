"""A request in flight, as the core sees it. The message itself is opaque: `server.in_flight` knows SGLang's."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from array import array
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from sglang_kevlar.core import clock
from sglang_kevlar.core.context_limits import ContextNeed, context_need
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.faults import AttemptBudget
from sglang_kevlar.core.finish_reasons import Reason
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.journal import Attempt, Entry
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.queue_report import Precedence
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.core.weights_identity import Match, WeightsIdentity
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.pod_protocol.request_report import RequestReport


class Outcome(Protocol):
    """The HTTP request that a request belongs to. The sub-requests of a batch, or of n > 1, share one."""

    #: ids of the sub-requests in flight, in order; the dispatcher keeps them
    rids: dict[str, None]

    def fail(self, failure: Failure) -> bool:
        """Record a failure. Returns whether it is the first; the caller then aborts the other sub-requests."""


class WeightsConstraint(Hashable, Protocol):
    """The weights that a client has asked for. Equal constraints accept the same groups."""

    def accepts(self, group: GroupLifecycle) -> bool: ...


@dataclass(slots=True, eq=False)
class Call:
    """One API call. A batch, or n > 1, has several requests, and all of them run on the same weights."""

    #: None until the first request is submitted
    weights: WeightsName | None = None
    #: those of the group that got its first request; a router may have workers of one name with different weights
    identity: WeightsIdentity | None = None
    #: If there is one, only the groups that it accepts get its requests, and no queued one switches to newer weights.
    constraint: WeightsConstraint | None = None
    #: whether any of its requests was dispatched
    begun: bool = False
    #: whether the client has got any output; all requests of the call were submitted before that
    has_output: bool = False
    #: whether no group has the weights any more, so that further requests of this call are refused
    refused: bool = False
    #: the ids that the client gave: one for the whole call, or one for each prompt
    names: list[str] = field(default_factory=list)
    #: those of ``names`` that were aborted
    aborted: set[str] = field(default_factory=set)
    #: whether tokenization of a prompt has begun, and whether an abort of all requests has come since
    tokenizes: bool = False
    all_aborted: bool = False
    #: the ids of its requests
    requests: list[str] = field(default_factory=list)
    #: the ``lora_id`` of each adapter that it uses
    adapters: set[str] = field(default_factory=set)

    def runs(self, in_flight: Mapping[str, InFlight]) -> bool:
        """Whether groups may have more work for the call. The client may take any time to read the response."""
        return not self.has_output or not in_flight.keys().isdisjoint(self.requests)


@dataclass
class PendingRetry:
    """A failure whose cause is unknown until the retry shows it (`core.retry`)."""

    attempt: Attempt
    #: the finish reason that the group gave
    reason: Reason
    #: whether the group failed before it had generated a token
    before_first_token: bool
    #: monotonic time
    failed_at: float
    #: all output tokens before the failed position, including those that the client has not got
    output_ids: array[int]
    #: whether the retry has shown that the request was not the cause
    settled: bool
    #: `InFlight.delivered_tokens` at the failure
    delivered_tokens: int


class InFlight(ABC):
    """A request between its submission and its end. ``entry`` is its part of the journal."""

    #: whether a router forwards the request unparsed; `RequestHooks` are not called for it
    is_relayed = False
    #: Whether another server has sent it, and has its client. Its outputs go to `RequestHooks.on_lent_output`.
    is_lent = False

    def __init__(self, entry: Entry, outcome: Outcome | None) -> None:
        self.entry = entry
        self.outcome = outcome
        self.call: Call | None = None
        self.abort_requested = False
        #: the client's limit of the output; None if there is none
        self.max_new_tokens = entry.max_new_tokens or None
        #: a higher one goes first (`queue_rules.QueueRules.priority_of`)
        self.priority: float = 0
        #: why it was placed last, or is placed next
        self.cause = Cause.ARRIVAL
        #: see `placement.Demand`; after a `Cause.RETRY`, the preferred group gets the request even if it is full
        self.preferred_group: int | None = None
        self.kv_holder: int | None = None
        #: the tokens of its context for which the current attempt's group probably had KV
        self.cached_tokens_on_group = 0
        #: whether that group was full when the attempt began; if not, the request has probably started
        self.found_group_full = False
        #: how often it has moved from one group's queue to another's since it last ran
        self.queue_moves = 0
        #: The queues that it has left since it last ran, also for the hold queue. Each has the latest
        #: `GroupLoad.ended_requests` at which the request left, and how often it left at that count.
        self.left_queues: dict[GroupLifecycle, tuple[int, int]] = {}
        #: whether the output ends only at its limit
        self.ignores_eos = False
        #: whether the last output has come; from then on the client may reuse the request's id
        self.ended = False
        #: Whether an external worker has loaded its media from a URL or a path. The next one would load them again,
        #: when the link may have expired or have other data. So the request leaves only a worker that is lost.
        self.has_linked_media = False
        #: whether this is a health probe, which asks about one group and has no latency to measure
        self.is_probe = False
        #: when the client got its last token, or submitted the request (monotonic time)
        self.waits_since = clock.monotonic()
        #: whether tokens may come late and together, because their text could begin a stop string
        self.has_stop_strings = False
        #: how many tokens the current attempt may be ahead of the journal, if it reports rarely; otherwise 0
        self.max_unreported_tokens = 0
        #: set when a group has failed this request with an internal error
        self.retry: PendingRetry | None = None
        #: None until an external worker has failed or refused this request
        self.budget: AttemptBudget | None = None
        #: the last healthy group that it was taken from, and to which it returns if others refuse it
        self.origin: GroupLifecycle | None = None
        #: the group of its current or last attempt
        self.ran_on: GroupLifecycle | None = None
        #: the groups that could not resume it, or lack its adapter; no move by choice goes there
        self.refused_by: frozenset[GroupLifecycle] = frozenset()
        #: the context that it is known to need, because a group was too small for it
        self.min_context_tokens = 0
        #: when the trial of its current attempt ended (`core.trials`): inf during the trial, and -inf without one
        self.tried_until = -math.inf
        #: whether it has left a slow group, and no group has been fast with it since (`core.slow_groups`)
        self.may_carry_slowness = False
        #: in a router: what its workers have last said about its attempts there
        self.pod_reports: dict[Attempt, RequestReport] = {}
        #: in a router: what its client is told if its worker gives it up now, because no further one may get it
        self.refusal_to_move: Failure | None = None
        #: in a router: the attempt that its worker's last report has covered, and until when it is offered (monotonic)
        self.offer: tuple[Attempt, float] | None = None

    @property
    def attempt(self) -> Attempt:
        """Of a request that is on a group."""
        assert self.entry.attempt is not None, f"request {self.entry.rid} is on no group"
        return self.entry.attempt

    @property
    def pod_report(self) -> RequestReport | None:
        """What its worker says about the current attempt."""
        attempt = self.entry.attempt
        return self.pod_reports.get(attempt) if self.pod_reports and attempt is not None else None

    @property
    def is_quarantined(self) -> bool:
        """Whether its worker says that it may have taken down two servers. Only a fault then moves it."""
        report = self.pod_report
        return report is not None and report.is_quarantined

    @property
    def is_kept_by_pod(self) -> bool:
        """Whether it `is_quarantined`, or its worker has it on a sibling, from where a drain moves it too."""
        report = self.pod_report
        return report is not None and (report.is_quarantined or report.lent_tokens is not None)

    @property
    def is_offered(self) -> bool:
        """Whether its worker has just said that it waits there, and would lose no work elsewhere."""
        if self.offer is None:
            return False
        attempt, expires_at = self.offer
        return attempt is self.entry.attempt and clock.monotonic() < expires_at

    @property
    def is_withheld(self) -> bool:
        """Whether its worker has reported since this attempt began, and does not offer it."""
        return self.offer is not None and self.offer[0] is self.entry.attempt and not self.is_offered

    @property
    def is_on_retry(self) -> bool:
        """Whether a group has failed this request, and the retry has no output yet."""
        return self.retry is not None and self.delivered_tokens <= self.retry.delivered_tokens

    @property
    def needs_exact_group(self) -> bool:
        """Placement hint: whether some kinds of group could not resume this request exactly (`KnownGroup.exact`)."""
        return False

    @property
    def adapter(self) -> str | None:
        """The id of the LoRA adapter with which it runs."""
        return None

    @property
    def adapters(self) -> tuple[str, ...]:
        """All that its group must have. Only a relayed batch has more than `adapter`."""
        return () if self.adapter is None else (self.adapter,)

    def compare_adapter(self, group: GroupLifecycle) -> Match:
        """Compare the files of its adapter with those that an external worker reports under that name."""
        if self.adapter is None:
            return Match.EQUAL
        own, there = self.entry.adapter_digest, group.adapter_digest(self.adapter)
        if not own or not there:
            return Match.UNKNOWN
        return Match.EQUAL if own == there else Match.DIFFERENT

    @property
    def is_from_router(self) -> bool:
        """Whether our router has sent it. That router may abort it to resume it elsewhere."""
        return False

    @property
    def shows_progress(self) -> bool:
        """False if the request may have been running for long without any output."""
        return bool(self.delivered_tokens) or self.migrates_without_loss

    @property
    def delivered_tokens(self) -> int:
        return len(self.entry.delivered)

    @property
    def precedence(self) -> Precedence:
        """Its priority, and whether it is a stream, which goes before unstarted requests of that priority."""
        return self.priority, bool(self.delivered_tokens)

    @property
    def identity(self) -> WeightsIdentity:
        """The weights that have computed its tokens so far."""
        if self.ran_on is None or not self.entry.had_token:
            return self.entry.identity
        return self.entry.identity.followed_by(self.ran_on.identity_at(self.waits_since).without_name())

    @property
    def needed_weights(self) -> WeightsIdentity | None:
        """The weights on which the response must continue; None if it has not begun, or `Entry.spans_update`."""
        return self.identity if self.delivered_tokens and not self.entry.spans_update else None

    @property
    def target_compares_weights(self) -> bool:
        """Whether a group that is to resume it compares the files of the weights and the adapter, and may refuse."""
        return False

    @property
    def can_withhold_output(self) -> bool:
        """Whether its attempt can run on unseen while another group is asked to resume it (`core.planned_moves`)."""
        return False

    @property
    def constraint(self) -> WeightsConstraint | None:
        return None if self.call is None else self.call.constraint

    @property
    def may_start_again(self) -> bool:
        """Whether its client has none of the tokens in the journal, so that other weights can compute them anew."""
        return False

    def forget_output(self) -> None:
        """It starts again (`may_start_again`)."""
        self.ran_on = self.origin = self.retry = None

    def takeover_state(self) -> TakeoverState:
        entry = self.entry
        identity = self.identity
        return TakeoverState(
            identity=identity if identity.probe is None else replace(identity, probe=identity.probe.summary()),
            adapter_digest=entry.adapter_digest,
            cached_tokens=entry.cached_tokens,
            correct_drafts=entry.correct_drafts,
            redirects=entry.redirects,
            recomputed_tokens=entry.recomputed_tokens,
            marks=dict(entry.marks),
            versions=entry.versions if len(entry.versions) > 1 else (),
        )

    def context_need(self, full_tokens: int) -> ContextNeed:
        """See `context_limits.context_need`. A response that has begun resumes wherever its context fits: most end
        long before their limit, and one that outgrows its group migrates again."""
        need = context_need(self.entry.prompt_tokens, self.delivered_tokens, self.max_new_tokens, full_tokens)
        return need._replace(least=self.entry.context_tokens) if self.entry.delivered else need

    @property
    def migrates_without_loss(self) -> bool:
        """Whether a migration keeps the request's progress. A drain lets other requests finish where they are."""
        # A request that cannot be resumed may report nothing before its end.
        is_bound_to_group = self.entry.started and self.entry.non_resumable_reason is not None
        return not (is_bound_to_group or self.has_linked_media)

    @property
    def resumes_reliably(self) -> bool:
        """As `migrates_without_loss`, but the rest of the response may be approximate."""
        return self.migrates_without_loss

    @property
    def resume_kind(self) -> ResumeKind:
        """Of a stream. Its new group may make that worse (`Channel.resume_kind`)."""
        if self.migrates_without_loss:
            return ResumeKind.EXACT
        return ResumeKind.APPROXIMATE if self.resumes_reliably else ResumeKind.UNSAFE

    @property
    def may_be_sent_again(self) -> bool:
        """Whether an attempt without output may be replaced by one on another group."""
        return True

    @property
    @abstractmethod
    def blocks(self) -> array[int]:
        """Hashes of the prompt's blocks (`prefix_index.block_hashes`), for cache-aware routing."""

    @property
    @abstractmethod
    def fingerprint(self) -> frozenset[Hashable]:
        """Requests whose fingerprints intersect may fail for the same reason."""

    @abstractmethod
    def digest(self) -> bytes:
        """Equal for requests for which a scheduler computes the same."""

    @abstractmethod
    def for_attempt(self, attempt: Attempt, other_host: bool = False) -> object:
        """The message that starts this attempt, or resumes it after ``entry.delivered``. Raises CannotSendError."""

    @abstractmethod
    def avoid_cached_kv(self) -> None:
        """Let later attempts find no KV but their own, in any radix tree, pool or shadow."""

    @abstractmethod
    def close(self) -> None:
        """The request has ended."""
