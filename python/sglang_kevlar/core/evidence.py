"""What is known about failures: the incidents of groups, and the strikes of the requests that were in them.

`core.blame` adds to these records, and draws its verdicts from them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

#: a group and one of its epochs
EpochId = tuple[int, int]


class Verdict(Enum):
    """Who is to blame for an incident."""

    #: not known yet, so the requests that the group ran are suspects
    OPEN = auto()
    #: a poison request, which is refused
    REQUEST = auto()
    #: an optional feature, which is switched off
    FEATURE = auto()
    #: a GPU or its links
    DEVICE = auto()
    #: an operator has ended the group, its host or network has failed, or its stall has ended by itself
    NOBODY = auto()


@dataclass(eq=False, slots=True)
class Incident:
    """The stall or the loss of one epoch. Later evidence may change the verdict."""

    group: int
    epoch: int
    verdict: Verdict = Verdict.OPEN
    #: monotonic time by which the failure had certainly begun
    began_at: float = 0.0
    #: when the group was declared lost; None while it only stalls
    lost_at: float | None = None
    #: whether another group failed at the same time, and no request can have carried the failure between them
    is_common: bool = False
    #: earlier incidents whose requests had reached this group before it failed
    sources: set[EpochId] = field(default_factory=set)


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


@dataclass(frozen=True, slots=True)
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

    @property
    def is_evidence(self) -> bool:
        return self.stage is not Stage.ABSENT and self.incident.verdict is Verdict.OPEN

    @property
    def is_before_token(self) -> bool:
        return self.stage in (Stage.INTAKE, Stage.PREFILL)

    @property
    def is_refunded(self) -> bool:
        """Whether the request gets this failover back."""
        return self.is_counted and (self.incident.verdict is Verdict.REQUEST or self.incident.is_common)
