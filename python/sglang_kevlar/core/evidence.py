"""What is known about failures: the incidents of groups, and the strikes of the requests that were in them.

`core.blame` adds to these records, and draws its verdicts from them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Literal

import msgspec

from sglang_kevlar.core.batch_sizes import BatchRecord

#: a group and one of its epochs
EpochId = tuple[int, int]
#: Two failures are alike if they have the same site, whether the process crashed or hung.
Site = Literal["rank", "detokenizer"]


def site_of(process: str) -> Site:
    """``process``: its name in `ProcessRef`."""
    return "detokenizer" if process == "detokenizer" else "rank"


class FailureFacts(msgspec.Struct, frozen=True):
    """What a group's host has seen of a failure. The defaults stand for a host that tells nothing."""

    site: Site = "rank"
    #: whether the cause is certainly outside the group: a signal that is not the OOM killer's, or the network
    is_from_outside: bool = False
    batch: BatchRecord | None = None

    def __str__(self) -> str:
        if self.is_from_outside:
            return "the cause is outside the group"
        if self.site != "rank" or self.batch is None:
            return f"a {self.site} failed"
        if self.batch.is_too_large:
            return f"a rank ran out of memory with {self.batch.running}, and not with smaller batches"
        if not self.batch.ran_well:
            return f"a rank failed with {self.batch.running}, before any batch had finished"
        return f"a rank failed with {self.batch.running}, after it had run up to {self.batch.ran_well}"


class Verdict(Enum):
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
    #: an operator or a signal has ended the group, its host or network has failed, or its stall has ended by itself
    NOBODY = auto()


@dataclass(eq=False, slots=True)
class Incident:
    """The stall or the loss of one epoch. Later evidence may change the verdict."""

    group: int
    epoch: int
    verdict: Verdict = Verdict.OPEN
    site: Site = "rank"
    #: monotonic time by which the failure had certainly begun
    began_at: float = 0.0
    #: when the group was declared lost; None while it only stalls
    lost_at: float | None = None
    #: whether another group failed at the same time, and no request can have carried the failure between them
    is_common: bool = False
    #: whether a rank failed so soon after a reset that the reset may be the cause (`core.recovery.PROBATION_S`)
    is_worn: bool = False
    #: whether a batch limit had made the chunks of its prefills as small as they can be
    had_smallest_chunks: bool = False
    #: earlier incidents whose requests had reached this group before it failed
    sources: set[EpochId] = field(default_factory=set)
    #: whether a request was the only one without a token, and has yet to be tried alone for that
    has_prime_suspect: bool = False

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

    @property
    def is_evidence(self) -> bool:
        return self.stage is not Stage.ABSENT and self.incident.verdict is Verdict.OPEN

    @property
    def is_before_token(self) -> bool:
        return self.stage in (Stage.INTAKE, Stage.PREFILL)

    @property
    def is_refunded(self) -> bool:
        """Whether the request gets this failover back."""
        is_explained = self.incident.verdict in (Verdict.REQUEST, Verdict.LOAD)
        return self.is_counted and (is_explained or self.incident.is_common or self.incident.is_worn)
