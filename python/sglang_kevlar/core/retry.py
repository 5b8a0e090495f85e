"""Retries a request that its worker group has failed with an internal error, to find out what the cause was.

* After most errors the cause is the group or the request, and only another group can tell. If that group serves the
  request, the client does not learn of the failure, and it counts against the first group (`core.failure_detection`).
* After NaN logits the cause may also be corrupt KV, which restarts preserve and other groups copy. So the retry has a
  cache salt of its own and recomputes everything, in another group if there is one. If the retry gets past the failed
  position, the cached KV is discarded (`core.kv_discards`).

If the retry fails too, the client gets the error. No group is blamed and no cache is touched.

The faults of external workers come here too, and `core.faults` decides about them.
"""

from __future__ import annotations

import logging
from array import array
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.faults import RETURNABLE_ABORT, AttemptBudget, Fault, FaultKind, Situation, Step
from sglang_kevlar.core.finish_reasons import Reason, is_internal_error, is_non_finite
from sglang_kevlar.core.group_limits import PROMPT_MARGIN_TOKENS
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import InFlight, PendingRetry
from sglang_kevlar.core.kv_discards import KvDiscards
from sglang_kevlar.core.pause_aborts import PauseAborts
from sglang_kevlar.core.placement import Cause

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class Retries:
    worker_groups: WorkerGroups
    groups: ConnectedGroups
    dispatcher: Dispatcher[Any]
    discards: KvDiscards

    def __post_init__(self) -> None:
        self.aborts = PauseAborts(self.dispatcher)

    def intercept(self, request: InFlight, tokens: array[int], reason: Reason) -> bool:
        """Inspect an output. Returns True if it is a failure after which the request is retried, so that the client
        must not get it."""
        pending = request.retry
        if pending is not None and not pending.settled:
            self._judge(request, pending, tokens, reason)
        if not is_non_finite(reason):
            return pending is None and is_internal_error(reason) and self._retry(request, tokens, reason)
        assert reason is not None
        # A retry that has got past the last NaN may meet corruption that came later.
        nan_recurred = pending is not None and is_non_finite(pending.reason) and not pending.settled
        if not nan_recurred:
            if self._retry(request, tokens, dict(reason)):
                return True
            reason["status_code"] = HTTPStatus.INTERNAL_SERVER_ERROR  # nothing shows that the request is to blame
        is_clients = reason["status_code"] == HTTPStatus.BAD_REQUEST
        reason["err_type"] = "BadRequestError" if is_clients else "InternalServerError"
        return False

    def on_fault(self, request: InFlight, fault: Fault) -> Step:
        """Decide what follows a fault of the request's attempt. Ends the attempt unless it continues."""
        dispatcher, entry, attempt = self.dispatcher, request.entry, request.attempt
        if fault.kind is FaultKind.TOO_LONG:
            return self._on_too_long(request, attempt.group, fault)
        if fault.kind is FaultKind.NOT_RESUMED:
            return self._on_not_resumed(request, fault)
        if _is_refused_handover(request, fault) and dispatcher.try_elsewhere(request):
            return Step.END
        has_followed_update = self.aborts.follow_update(request)
        if fault.kind is FaultKind.UPDATED and has_followed_update:
            return Step.RESEND
        if fault.kind is FaultKind.NO_ADAPTER and self._on_missing_adapter(request):
            return Step.END
        has_failed_over = entry.redirects > entry.uncounted_migrations
        if fault.may_be_overload and (request.delivered_tokens or has_failed_over):
            fault = replace(fault, kind=FaultKind.QUEUE_FULL)  # it waits, where a few quick retries would end it
        request.budget = request.budget or AttemptBudget()
        decision = request.budget.decide(fault, self._situation(request, attempt.group, fault), clock.monotonic())
        if decision.is_counted:
            dispatcher.journal.count_resend(entry)
            _log_retry(request, attempt.group if decision.group is None else decision.group, fault.message)
        if decision.failure is not None:
            message = f"request {entry.rid}: {decision.failure.message}"
            dispatcher.refuse(request, replace(decision.failure, message=message), aborts=True)
        elif decision.step is Step.MIGRATE:
            self._migrate(request, fault, decision.group)
        elif decision.step is not Step.PASS_ON and self._has_lost_weights(request):
            dispatcher.abort_attempt(request)
            dispatcher.relocate(request, Cause.RETRY)
        else:
            return decision.step
        dispatcher.pump()
        return Step.END

    def _on_missing_adapter(self, request: InFlight) -> bool:
        """Returns whether the request is placed anew. It then waits if all workers are replacing the adapter."""
        dispatcher, adapter = self.dispatcher, request.adapter or ""
        lifecycle = self.groups.channel(request.attempt.group).lifecycle
        if any(name not in lifecycle.adapters for name in request.adapters[1:]):
            return False  # a typo in a batch says nothing against its first adapter
        lifecycle.note_missing_adapter(adapter)
        has_attempts = dispatcher.journal.attempts_left(request.entry) > 0
        may_try_again = has_attempts and dispatcher.eligibility.may_migrate(request)
        may_be_replaced = bool(request.entry.adapter_digest) or self.worker_groups.adapters.wants(adapter)
        if not (may_try_again and may_be_replaced):
            return False
        dispatcher.journal.count_resend(request.entry)
        dispatcher.abort_attempt(request)
        dispatcher.relocate(request, Cause.RETRY)
        dispatcher.pump()
        return True

    def _on_not_resumed(self, request: InFlight, fault: Fault) -> Step:
        groups_differ = fault.groups_differ or request.adapter is not None  # in its files, during a rollout
        return Step.END if self.dispatcher.try_elsewhere(request, groups_differ=groups_differ) else Step.PASS_ON

    def _migrate(self, request: InFlight, fault: Fault, group: int | None) -> None:
        if fault.blames_worker or fault.kind is FaultKind.INTERNAL_ERROR:
            reason = {"type": "abort", "status_code": fault.status, "message": fault.message}
            is_settled = not fault.blames_worker or group == request.attempt.group
            _note_failure(request, reason, array("q"), is_settled)
        elif fault.kind is FaultKind.ABORT:
            self.aborts.watch(request, fault)
        self.dispatcher.abort_attempt(request)
        self.dispatcher.relocate(request, Cause.RETRY, group)

    def pass_on_aborts(self) -> None:
        """Move the `PauseAborts.stranded` requests on, or else give their clients the abort."""
        self.aborts.mark_waiting_streams()
        for request in self.aborts.stranded():
            if request.entry.attempt is None or self.on_fault(request, RETURNABLE_ABORT) is Step.PASS_ON:
                self.dispatcher.pass_on_abort(request)

    def _has_lost_weights(self, request: InFlight) -> bool:
        """Whether a stream's worker has got other weights since its last token, as by a restart behind a proxy."""
        lifecycle = self.groups.channel(request.attempt.group).lifecycle
        return bool(request.delivered_tokens) and lifecycle.has_changed_weights_since(
            max(request.waits_since, request.attempt.sent_at)
        )

    def _on_too_long(self, request: InFlight, group: int, fault: Fault) -> Step:
        """Try a larger worker, or wait for one. Without any, serve what fits, unless no worker ever took more."""
        limits, total = self.groups.channels[group].lifecycle.known.limits, fault.prompt_tokens + fault.max_new_tokens
        if not self.groups.limits.is_short(limits):
            return Step.PASS_ON
        needs = total - PROMPT_MARGIN_TOKENS if fault.max_new_tokens else total
        prompt_fits = 0 < fault.prompt_tokens <= limits.max_req_input_len
        may_shorten = prompt_fits and total <= self.groups.limits.full.max_req_len
        may_wait = not (may_shorten and request.entry.delivered)  # see `InFlight.context_need`
        if self.dispatcher.try_elsewhere(request, max(needs, limits.max_req_input_len + 1), may_wait):
            return Step.END
        return Step.SHORTEN if may_shorten else Step.PASS_ON

    def on_served(self, request: InFlight, has_ended: bool) -> None:
        """The request has its first output from its current group, or has ended well there."""
        pending = request.retry
        # A first token says enough only if the first group had none. Otherwise a later one may fail again.
        if pending is not None and not pending.settled and (has_ended or pending.before_first_token):
            pending.settled = True
            self.worker_groups.on_internal_error(pending.attempt.group, pending.attempt.epoch, request.fingerprint)

    def other_groups(self, request: InFlight, group: int) -> list[int]:
        """The groups but ``group`` that could serve the request, the best first."""
        others = (load for other, load in self.dispatcher.eligibility.candidates(request).items() if other != group)
        return [load.lifecycle.group for load in self.dispatcher.ranking(request, Cause.RETRY, others)]

    def _situation(self, request: InFlight, group: int, fault: Fault) -> Situation:
        dispatcher, entry = self.dispatcher, request.entry
        may_migrate = not request.is_probe and dispatcher.eligibility.may_migrate(request)
        why_final = entry.non_resumable_reason if entry.has_begun or entry.delivered else None
        has_run = entry.redirects > entry.uncounted_migrations or entry.resends or request.delivered_tokens
        others = self.other_groups(request, group) if may_migrate else []
        if fault.kind is FaultKind.ABORT:
            others = self.aborts.targets(fault, others)
        elif fault.kind is FaultKind.QUEUE_FULL:
            others = [other for other in others if self._may_queue_on(request, other)]
        return Situation(
            group,
            others,
            request.delivered_tokens,
            0 if request.is_probe else dispatcher.journal.attempts_left(entry),
            why_final,
            # A new request gets the worker's own refusal, unless it has waited here.
            waits_for_capacity=bool(has_run or entry.moves or entry.was_held or fault.is_outage),
            was_running=may_migrate and entry.had_token and not entry.is_progress_presumed,
        )

    def _may_queue_on(self, request: InFlight, group: int) -> bool:
        if request.delivered_tokens:  # a group that cannot resume the stream would send it back at once
            return self.groups.channel(group).lifecycle not in request.refused_by
        return self.dispatcher.waiting.reservations.spares_streams(self.groups.router.groups[group], request.priority)

    def _retry(self, request: InFlight, tokens: array[int], reason: Reason) -> bool:
        if request.is_probe or not self.dispatcher.journal.is_migratable(request.entry):
            return False
        if request.budget is not None and request.budget.has_passed_on:
            return False
        others = self.other_groups(request, request.attempt.group)
        if is_nan := is_non_finite(reason):
            request.avoid_cached_kv()
        elif not others:
            return False
        target = others[0] if others else request.attempt.group
        _log_retry(request, target, reason and reason.get("message"), " without cached KV" if is_nan else "")
        _note_failure(request, reason, tokens)
        self.dispatcher.relocate(request, Cause.RETRY, target)
        return True

    def _judge(self, request: InFlight, pending: PendingRetry, tokens: array[int], reason: Reason) -> None:
        ended_well = reason is not None and reason.get("type") != "abort"
        if is_non_finite(pending.reason):
            self._judge_kv(request, pending, tokens)
        elif ended_well or tokens:
            self.on_served(request, ended_well)

    def _judge_kv(self, request: InFlight, pending: PendingRetry, tokens: array[int]) -> None:
        entry, position = request.entry, len(pending.output_ids)
        if len(entry.delivered) + len(tokens) <= position:
            return
        pending.settled = True
        if (entry.delivered + tokens)[:position] != pending.output_ids:
            return  # the retry sampled other tokens, so it proves nothing; a client could flush caches this way
        group = pending.attempt.group
        if self.discards.recurs(pending.failed_at) and request.attempt.group != group:
            self.worker_groups.on_internal_error(group, pending.attempt.epoch, request.fingerprint)
        evidence = f"Request {entry.rid!r} got NaN logits on worker group {group}, and none without cached KV"
        self.discards.request(pending.failed_at, evidence)


def _note_failure(request: InFlight, reason: Reason, tokens: array[int], is_settled: bool = False) -> None:
    """``tokens``: those of the failed output, which the client does not get."""
    had_none, output_ids = not (request.entry.had_token or tokens), request.entry.delivered + tokens
    request.retry = PendingRetry(
        request.attempt, reason, had_none, clock.monotonic(), output_ids, is_settled, request.delivered_tokens
    )


def _log_retry(request: InFlight, target: int, why: object, how: str = "") -> None:
    said = "Request %r failed on worker group %d; retrying on group %d%s: %.300s"
    logger.warning(said, request.entry.rid, request.attempt.group, target, how, why)


def _is_refused_handover(request: InFlight, fault: Fault) -> bool:
    """Whether a stream would wait or fail on its new worker, while the one that handed it over could still run it."""
    origin = request.origin
    has_been_handed_over = origin is not None and origin.sibling is not None and origin.is_cordoned and origin.is_ready
    has_not_resumed = bool(request.delivered_tokens) and not request.entry.had_token and request.ran_on is not origin
    return has_been_handed_over and has_not_resumed and fault.kind in (FaultKind.QUEUE_FULL, FaultKind.INTERNAL_ERROR)
