"""Decides what becomes of a request that an external worker has failed while that worker stays in service.

Both router modes ask this module, so they differ only in how they resume. Each request has one budget for all its
attempts: failovers and resends count together for --max-redirects, and `_RULES` limits each kind of fault besides.
`router.workers.faults` says which fault a status, an error event or a broken connection is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from sglang_kevlar.core.adapter_holders import without_other_adapters
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure

#: How long a request waits at a worker whose queue is full.
QUEUE_FULL_TIMEOUT_S = 60.0
#: The same for a stream that has begun. The responses ahead of it may take many minutes.
STREAM_QUEUE_FULL_TIMEOUT_S = 3600.0
#: So many other workers are asked for an adapter that one has refused. It may be a client's typo.
MAX_ADAPTER_RETRIES = 3
#: How often a request without new output goes back to a worker whose pause has aborted it, to wait there.
MAX_PAUSE_RETURNS = 3


class FaultKind(Enum):
    #: The worker has refused the request, or has dropped it from its queue.
    QUEUE_FULL = auto()
    #: The worker has aborted the request without an error. The router reports this only if a pause was the cause.
    ABORT = auto()
    #: The request refers to a stored response, which only one worker has.
    NOT_STORED = auto()
    #: The worker lacks the request's LoRA adapter.
    NO_ADAPTER = auto()
    #: The request's context is longer than the worker supports.
    TOO_LONG = auto()
    #: The worker cannot resume the response, which another worker may be able to.
    NOT_RESUMED = auto()
    INTERNAL_ERROR = auto()
    #: The connection, or the KV transfer from a prefill worker, broke. Or a proxy has responded in the worker's place.
    CONNECTION = auto()
    #: The worker has resumed the response with another weight version than it had when the request went there.
    UPDATED = auto()
    #: A proxy stopped waiting for the response, which may take as long on any worker.
    GATEWAY_TIMEOUT = auto()
    PREFILL_CRASH = auto()
    #: The request gets no output, and nothing explains that.
    SILENCE = auto()


@dataclass(frozen=True, slots=True)
class Fault:
    kind: FaultKind
    #: the HTTP status for the client, if the request ends here
    status: int
    message: str
    #: whether the fault counts for the worker's --error-budget once another worker has served the request
    blames_worker: bool = False
    #: whether a `QUEUE_FULL` stands for a missing worker or the router's own trouble; a new request waits too
    is_outage: bool = False
    #: of a `CONNECTION`: whether a proxy has sent the request elsewhere, so that it cannot have crashed the worker
    is_misrouted: bool = False
    #: of a `CONNECTION`: whether a proxy may only be shedding load
    may_be_overload: bool = False
    #: of a `CONNECTION`: whether it broke while the worker generated the response, as at a proxy's idle timeout
    is_late: bool = False
    #: of a `TOO_LONG`: the lengths that the worker has named; 0 if it has not
    prompt_tokens: int = 0
    max_new_tokens: int = 0
    #: of an `ABORT`: whether the client's API returns it with token ids, from which the client can continue
    is_returnable: bool = False
    #: of a `NOT_RESUMED`: whether the cause lies in the worker, such as its cluster key or its chat template
    groups_differ: bool = False


ABORT = Fault(FaultKind.ABORT, 503, "the worker aborted it")
RETURNABLE_ABORT = replace(ABORT, is_returnable=True)


class Step(Enum):
    #: end the attempt, and begin one on `Decision.group`
    MIGRATE = auto()
    #: send the request to the same worker again, within the attempt
    RESEND = auto()
    #: the same, after a delay
    WAIT = auto()
    #: the same at once, with no more output than the worker's context has space for
    SHORTEN = auto()
    #: give the client what the worker has sent
    PASS_ON = auto()
    #: the attempt is over, with `Decision.failure` if that is set
    END = auto()


class Decision(NamedTuple):
    step: Step
    group: int | None = None
    failure: Failure | None = None
    #: whether the next try counts for --max-redirects
    is_counted: bool = False


class Situation(NamedTuple):
    """A request at the moment of a fault."""

    group: int
    #: the other groups to which the request can migrate, the best first
    others: Sequence[int] = ()
    #: how much output the client has, in any unit
    output: int = 0
    #: how many more failovers and resends --max-redirects allows
    attempts_left: int = 0
    #: why the request cannot be sent again; None if it can
    why_final: str | None = None
    #: whether the request waits if all queues are full, where it would otherwise get the worker's refusal
    waits_for_capacity: bool = True
    #: whether the current attempt has had output
    was_running: bool = False


class _Rule(NamedTuple):
    #: how often a request is sent again after this kind of fault
    resends: int
    #: whether new output renews those resends, as a long stream through a proxy that cuts connections needs
    is_renewed: bool


_RULES = {
    FaultKind.INTERNAL_ERROR: _Rule(1, False),
    FaultKind.CONNECTION: _Rule(3, True),
    FaultKind.UPDATED: _Rule(3, True),
    FaultKind.GATEWAY_TIMEOUT: _Rule(1, False),
    FaultKind.PREFILL_CRASH: _Rule(2, True),
    FaultKind.SILENCE: _Rule(2, True),
}


def _final_refusal(fault: Fault) -> Decision:
    """The client gets what the worker has sent, unless that names the worker's other adapters."""
    if fault.kind is FaultKind.NO_ADAPTER and (message := without_other_adapters(fault.message)) != fault.message:
        return Decision(Step.END, failure=Failure(400, message, "invalid"))
    return Decision(Step.PASS_ON)


class AttemptBudget:
    """The faults that one request has met, on all its workers."""

    def __init__(self) -> None:
        self._faults: Counter[FaultKind] = Counter()
        #: `Situation.output` at the last fault
        self._output = 0
        #: the groups that have failed or refused the request since its last output
        self._tried: set[int] = set()
        #: those of ``_tried`` whose pause has aborted it, and how often it has gone back to one of them
        self._aborted_by: set[int] = set()
        self._pause_returns = 0
        #: monotonic time; None unless the request has waited for capacity since its last output
        self._waits_since: float | None = None
        #: whether the client gets a worker's error, so that nothing else may retry the request
        self.has_passed_on = False
        #: `Situation.output` when the request last moved after a returnable abort; None if it never has
        self._output_at_abort: int | None = None
        #: how often it has started again because it could not be resumed
        self.restarts = 0

    def decide(self, fault: Fault, at: Situation, now: float) -> Decision:
        has_progressed, self._output = at.output > self._output, at.output
        if has_progressed:
            self.forget_refusals()
            self._faults = Counter({kind: n for kind, n in self._faults.items() if not _RULES[kind].is_renewed})
        self._tried.add(at.group)
        other = next((group for group in at.others if group not in self._tried), None)
        if fault.kind is FaultKind.NO_ADAPTER and len(self._tried) > MAX_ADAPTER_RETRIES:
            other = None
        if fault.kind is FaultKind.ABORT and not fault.is_returnable:
            self._aborted_by.add(at.group)
            other = self._return_to_paused(at) if other is None else other
        if fault.kind in _RULES:
            decision = self._after_failure(fault, at, other, has_progressed)
        elif other is not None:
            decision = Decision(Step.MIGRATE, other)
        elif fault.kind is FaultKind.QUEUE_FULL and at.waits_for_capacity and at.why_final is None:
            # A stream that was preempted needs a new attempt, to count as waiting for a place again.
            decision = Decision(Step.MIGRATE, at.group) if at.was_running else self._wait(fault, at, now)
        else:
            decision = _final_refusal(fault)
        self.has_passed_on |= decision.step is Step.PASS_ON
        if fault.is_returnable and decision.step is Step.MIGRATE:
            self._output_at_abort = at.output
        return decision

    def owes_abort(self, output: int) -> bool:
        """Whether the request has had no output since an abort that its client has not got (`core.pause_aborts`)."""
        return self._output_at_abort is not None and output <= self._output_at_abort

    def forget_output(self) -> None:
        """The request starts again."""
        self._output = 0
        if self._output_at_abort is not None:
            self._output_at_abort = 0

    def forget_refusals(self) -> None:
        """Let the request try every group again, and wait anew."""
        self._tried.clear()
        self._aborted_by.clear()
        self._pause_returns = 0
        self._waits_since = None

    def _return_to_paused(self, at: Situation) -> int | None:
        """A group that has aborted the request before. A pause aborts only once, and holds what arrives later."""
        group = next((group for group in at.others if group in self._aborted_by), None)
        if group is None or self._pause_returns >= MAX_PAUSE_RETURNS:
            return None
        self._pause_returns += 1
        return group

    def _wait(self, fault: Fault, at: Situation, now: float) -> Decision:
        if self._waits_since is None:
            self._waits_since = now
        timeout_s = STREAM_QUEUE_FULL_TIMEOUT_S if at.output else QUEUE_FULL_TIMEOUT_S
        if now - self._waits_since <= timeout_s:
            return Decision(Step.WAIT)
        what = "it has waited" if fault.is_outage else "its worker's queue has been full"
        why = f"{what} for {timeout_s:g} s: {fault.message}"
        return Decision(Step.END, failure=Failure(503, why, "queue_full", RETRY_AFTER_S))

    def _after_failure(self, fault: Fault, at: Situation, other: int | None, has_progressed: bool) -> Decision:
        kind, rule = fault.kind, _RULES[fault.kind]
        self._faults[kind] += 1
        may_resend = at.why_final is None and at.attempts_left > 0 and self._faults[kind] <= rule.resends
        if kind is FaultKind.INTERNAL_ERROR:  # only another worker can show that the request is not the cause
            may_migrate = may_resend and other is not None
            return Decision(Step.MIGRATE, other, is_counted=True) if may_migrate else Decision(Step.PASS_ON)
        if not may_resend:
            return Decision(Step.END, failure=self._failure(fault, at.why_final))
        if kind is FaultKind.SILENCE:  # the attempt still waits for its response, so it has to end
            return Decision(Step.MIGRATE, at.group if other is None else other, is_counted=True)
        # A worker whose stream was cut has the request's KV cached.
        if other is None or kind is FaultKind.PREFILL_CRASH or (kind is FaultKind.CONNECTION and has_progressed):
            return Decision(Step.RESEND, is_counted=True)
        return Decision(Step.MIGRATE, other, is_counted=True)

    def _failure(self, fault: Fault, why_final: str | None) -> Failure:
        count = self._faults[fault.kind]
        if why_final is not None:
            return Failure(fault.status, f"{fault.message}, and {why_final}", "not_continuable")
        if fault.kind is FaultKind.PREFILL_CRASH and count > _RULES[fault.kind].resends:
            return Failure(503, f"{count} prefill workers crashed on this prompt", "poison")
        # Long attempts end without Retry-After, because an SDK would repeat all of them.
        if fault.kind in (FaultKind.CONNECTION, FaultKind.PREFILL_CRASH):
            retry_after = None if fault.is_late else RETRY_AFTER_S
            return Failure(fault.status, f"{fault.message}; no attempt is left", "redirect_limit", retry_after)
        return Failure(fault.status, f"{fault.message}; no attempt is left", "timeout")
