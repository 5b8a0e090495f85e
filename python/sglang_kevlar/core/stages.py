"""How far a request had come on a group when that failed or stalled. `core.blame` weighs its strike by that."""

from __future__ import annotations

from collections.abc import Sequence

from sglang_kevlar.core.evidence import Stage
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.stall import Stall

#: A group may crash on receiving a request, before it schedules the request. A request is suspected of that only if it
#: was sent between these two numbers of seconds before the crash. A sooner crash has another cause, for instance that
#: several groups were killed at once.
MIN_INTAKE_CRASH_S = 0.005
MAX_INTAKE_CRASH_S = 2.0
#: A crashed rank may take this long to exit. After a segmentation fault, tvm_ffi needs seconds to print a backtrace.
MAX_EXIT_S = 10.0


def possible_exit_s(requests: Sequence[InFlight], noticed_at: float) -> float:
    """How long before it was noticed a group may have crashed: since its last token, unless it had other work."""
    exit_s = MAX_EXIT_S
    for request in requests:
        stage = stage_of(request, noticed_at, is_crash=False)
        if stage in (Stage.PREFILL, Stage.UNSEEN):
            return 0.0
        if stage is Stage.DECODE and not request.is_probe:
            exit_s = min(exit_s, noticed_at - request.waits_since)
    return max(0.0, exit_s)


def stage_of(request: InFlight, began_at: float, is_crash: bool, exit_s: float = 0.0) -> Stage:
    entry = request.entry
    if entry.had_token and not entry.is_progress_presumed:
        return Stage.DECODE
    run_s = began_at - request.attempt.sent_at
    if run_s < 0:
        return Stage.ABSENT
    if entry.started:
        return Stage.UNSEEN if entry.is_progress_presumed else Stage.PREFILL
    has_just_arrived = not entry.ever_started and MIN_INTAKE_CRASH_S <= run_s <= MAX_INTAKE_CRASH_S + exit_s
    return Stage.INTAKE if is_crash and has_just_arrived else Stage.ABSENT


def may_hang_in_prefill(request: InFlight, stall: Stall) -> bool:
    """Whether the stalled group may be taking in this request, or prefilling it."""
    if stall.site == "detokenizer":
        return False  # it holds back the first token of every prefill that ends
    sent_at = request.attempt.sent_at
    match stage_of(request, stall.certain_since, is_crash=False):
        case Stage.PREFILL:
            return True
        case Stage.UNSEEN:
            return sent_at >= stall.prefilled_before
        case Stage.ABSENT:
            return stall.intake_since <= sent_at <= stall.certain_since
    return False
