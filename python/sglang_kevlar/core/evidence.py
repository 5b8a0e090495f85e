"""What is known about failures: the incidents of groups, and the strikes of the requests that were in them.

`core.blame` adds to this evidence, and draws its verdicts from them.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Literal

import msgspec

from sglang_kevlar.core.batch_sizes import LastBatches
from sglang_kevlar.core.failure import Failure

#: a group and one of its epochs
EpochId = tuple[int, int]
#: Two failures are alike if they have the same site, whether the process crashed or hung.
Site = Literal["rank", "detokenizer"]


def site_of(process: str) -> Site:
    """``process``: its name in `ProcessRef`."""
    return "detokenizer" if process == "detokenizer" else "rank"


class BlameVerdict(StrEnum):
    """Who is to blame for an incident."""

    #: not known yet, so the requests that the group ran are suspects
    OPEN = auto()
    #: a poison request, which is refused
    REQUEST = auto()
    #: the size of a batch, which is limited (`core.batch_limits`)
    LOAD = auto()
    #: an optional feature, which is switched off
    FEATURE = auto()
    #: a GPU or its links
    DEVICE = auto()
    #: the replica, for a cause that is not known: its suspect has run well since, or a canary has failed too
    REPLICA = auto()
    #: an operator or a signal has ended the group, its host or network has failed, or its stall has ended by itself
    NOBODY = auto()


class Diagnosis(msgspec.Struct, frozen=True):
    """The part of a group that has certainly failed."""

    #: `BlameVerdict.FEATURE` or `BlameVerdict.DEVICE`
    verdict: BlameVerdict
    feature: str = ""


class FailureFacts(msgspec.Struct, frozen=True):
    """The facts of an epoch's end. Blame, the reset and device failover decide by them, and read no text.

    The group's supervisor assembles it once (`runtime.monitor.failure_watch`). The defaults stand for a host that
    tells nothing.
    """

    site: Site = "rank"
    #: whether the cause is certainly outside the group: a signal that is not the OOM killer's, or the network
    is_from_outside: bool = False
    batch: LastBatches | None = None
    #: the type of a rank's exception; empty if no rank has raised one of its own
    exception: str = ""
    #: The module and line that have raised it. Empty for a GPU's error, which surfaces in whichever code runs next.
    place: str = ""
    #: of a process that has exited; negative for a signal. None if all processes still ran, as in a hang.
    exit_status: int | None = None
    diagnosis: Diagnosis | None = None
    is_out_of_memory: bool = False
    #: whether the bisection has identified a request as the cause (`worker.poison_bisect`)
    is_poison: bool = False
    #: whether an operator has ordered the exception (--allow-chaos)
    is_injected: bool = False
    #: whether a rank has failed only because another one had gone
    has_lost_peer: bool = False
    #: whether every start of this launch will fail, but a new launch may not (`core.causes.OutdatedLaunchError`)
    needs_new_launch: bool = False
    #: whether the epoch ran in the processes of the last one
    was_reset: bool = False
    #: what was left of the last reset's probation (`core.recovery.PROBATION_S`); None unless the supervisor has said
    probation_s: float | None = None

    @property
    def signature(self) -> str:
        """Equal for repetitions of the same crash. Empty if nothing has crashed."""
        if self.is_out_of_memory:
            return "out of memory"
        if self.exception and self.place:
            return f"{self.exception} in {self.place}"
        # A GPU's error aborts the process if one of PyTorch's own threads sees it first.
        if self.exception or self.exit_status == -signal.SIGABRT:
            return "an abort or a GPU's error"
        return "" if self.exit_status is None else f"exit status {self.exit_status}"

    @property
    def is_hardware(self) -> bool:
        return self.diagnosis is not None and self.diagnosis.verdict is BlameVerdict.DEVICE

    @property
    def was_recently_reset(self) -> bool:
        """Whether a rank has failed so soon after a reset that the reset may be the cause."""
        return self.was_reset and bool(self.probation_s) and self.site == "rank"  # the detokenizer is a new process

    def __str__(self) -> str:
        if self.is_from_outside:
            return "the cause is outside the group"
        if self.site != "rank" or self.batch is None:
            return f"a {self.site} failed"
        if self.batch.is_too_large:
            return f"a rank ran out of memory with {self.batch.running}, and not with smaller batches"
        failed = f"a rank failed ({self.signature})" if self.signature else "a rank failed"
        if not self.batch.ran_well:
            return f"{failed} with {self.batch.running}, before any batch had finished"
        return f"{failed} with {self.batch.running}, after it had run up to {self.batch.ran_well}"


@dataclass(eq=False, slots=True)
class Incident:
    """The stall or the loss of one epoch. Later evidence may change the verdict."""

    group: int
    epoch: int
    verdict: BlameVerdict = BlameVerdict.OPEN
    facts: FailureFacts = field(default_factory=FailureFacts)
    #: monotonic time by which the failure had certainly begun
    began_at: float = 0.0
    #: when the group was declared lost; None while it only stalls
    lost_at: float | None = None
    #: whether another group failed at the same time, and no request can have carried the failure between them
    is_common: bool = False
    #: In a *crash loop*, the crash before this one: of the same group, or of one whose requests it had taken. The
    #: group has served for at most `core.blame.LOOP_INTERVAL_S` in between.
    follows: EpochId | None = None
    #: earlier incidents whose requests had reached this group before it failed
    sources: set[EpochId] = field(default_factory=set)
    #: whether a request was the only one without a token, and has yet to be tried alone for that
    has_prime_suspect: bool = False
    #: whether the loss was evidence against only one request of a client
    has_sole_suspect: bool = False
    #: whether the lost group was another server's
    is_borrowed: bool = False
    #: whether that other server, or an external worker, has gone whole, as with a reclaimed node
    is_server_gone: bool = False
    #: Whether it was one of our pods, and had announced no shutdown and was not drained. A pod outlives its replicas.
    is_pod_lost: bool = False
    #: Whether a request that has never had a token was in its prefill here, and in a failure of another server too.
    #: The requests that were decoding are then not quarantined for this incident (`siblings.borrower`).
    has_prefill_suspect: bool = False
    #: the wire id of the attempt with which a bisection has reproduced the crash, and what its client would be told
    identified: tuple[str, Failure] | None = None

    @property
    def id(self) -> EpochId:
        return self.group, self.epoch

    def __str__(self) -> str:
        return f"worker group {self.group} (epoch {self.epoch})"


class Stage(Enum):
    """How far a request had come on a group that failed."""

    #: It only waited in the queue, or it arrived after the failure had begun. That is no evidence against it.
    ABSENT = auto()
    #: It had just arrived, and the group had not scheduled it.
    INTAKE = auto()
    #: It was scheduled, and had no token from this group.
    PREFILL = auto()
    DECODE = auto()
    #: Its prefill was presumably done, but it shows no output before its end.
    UNSEEN = auto()


@dataclass(eq=False, slots=True)
class Strike:
    """A request was on a group during an incident."""

    incident: Incident
    stage: Stage
    #: how many tokens its client had
    tokens: int
    #: for how long it had been on that group
    run_s: float
    #: whether the migration counted for --max-redirects
    is_counted: bool
    #: whether the incident points at this request more than at the others, so that its next trial is alone
    is_singled_out: bool = False
    #: whether a canary had run well in this epoch, after the request's previous failure
    follows_canary: bool = False
    #: If this server holds the incident against this request alone: what its client is told once that is proven.
    refusal: Failure | None = None
    #: how many tokens beyond ``tokens`` its group may have generated
    max_unreported_tokens: int = 0

    def tokens_until(self, tokens: int) -> int:
        """How far a request with ``tokens`` has certainly come beyond the incident; negative if it is before it."""
        ahead = tokens - self.tokens
        return ahead if ahead <= 0 else max(0, ahead - self.max_unreported_tokens)

    @property
    def is_open(self) -> bool:
        """Whether the request may yet be found to have caused the incident."""
        is_identified = self.refusal is not None and self.incident.identified is not None
        return self.incident.verdict is (BlameVerdict.REQUEST if is_identified else BlameVerdict.OPEN)

    @property
    def is_evidence(self) -> bool:
        return self.is_open and (self.stage is not Stage.ABSENT or self.refusal is not None)

    @property
    def is_before_token(self) -> bool:
        return self.stage in (Stage.INTAKE, Stage.PREFILL)

    @property
    def is_refunded(self) -> bool:
        """Whether the request gets this failover back."""
        is_explained = self.incident.verdict in (BlameVerdict.REQUEST, BlameVerdict.LOAD)
        return self.is_counted and (is_explained or self.incident.is_common or self.incident.facts.was_recently_reset)
