"""Messages between a group supervisor (DEALER) and the frontend (ROUTER), msgpack over ``Paths.control``.

A report contains everything that the supervisor knows, and does not build on earlier ones. The supervisor sends one at
every change and every ``REPORT_INTERVAL_S``. So a frontend that starts late or restarts needs nothing else.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.evidence import Site
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.recovery import Recovery

#: seconds between two reports when nothing changes
REPORT_INTERVAL_S = 0.5

GroupPhase = Literal["starting", "ready", "down", "stopped"]

#: How an epoch was started: as a warm standby ("ahead"), in the last epoch's ranks ("reset"), around surviving or spare
#: ranks that had their weights ("reformed"), from the fork server ("warm"), or with new processes ("cold").
GroupFormed = Literal["ahead", "reset", "reformed", "warm", "cold"]
#: The state of the warm standby. "none": there is none, or not yet.
NextState = Literal["none", "starting", "ready"]

#: "unfit": the frontend cannot use the group, which does not connect, does not read, or cannot be brought up to date.
#: Only groups on other hosts have "network" (the session ended) and "left" (the group said that it leaves).
LossKind = Literal["exit", "stopped", "hang", "errors", "report", "unfit", "operator", "network", "left"]


class ProcessRef(msgspec.Struct, frozen=True):
    """One process. ``start_ticks`` tells it from a later process with the same pid."""

    name: str  # "supervisor", "rank0", ..., "detokenizer"
    pid: int
    start_ticks: int  # field 22 of /proc/PID/stat


class GroupReportMessage(msgspec.Struct, frozen=True, kw_only=True, tag="report"):
    group: int
    epoch: int
    phase: GroupPhase
    supervisor: ProcessRef
    #: ranks and detokenizer of this epoch; empty while the group is down
    members: list[ProcessRef]
    #: what rank 0 said when it became ready (`core.init_info`)
    init_info: dict[str, object] | None = None
    #: where ranks of other hosts reach the shadow stores of this group, by rank; empty if they cannot
    shadow_endpoints: list[str] = []
    #: why the last epoch ended, or why this one does not start
    cause: str = ""
    #: how the epoch was lost, if only the supervisor can know that
    kind: LossKind | None = None
    #: Whether ranks of this group on other hosts are in a long step, for which the ranks of this host may wait.
    busy_elsewhere: bool = False
    #: what may be wrong with these ranks, but is not proven
    suspicions_elsewhere: list[Suspicion] = []
    #: seconds until the next start, while the group is down
    retry_in: float = 0.0
    #: how this epoch was started, and how many seconds it took to become ready; None until then
    formed: GroupFormed | None = None
    formed_s: float = 0.0
    #: how the group has returned to service; None after a supervisor's first start
    recovery: Recovery | None = None
    #: for how many more seconds the ranks are worn after their reset
    worn_s: float = 0.0
    next_epoch: NextState = "none"
    #: the epoch of the warm standby, once its processes are ready
    next_number: int | None = None
    #: repeated for some seconds after it was taken, also in the next epoch
    hang_report: HangReport | None = None


class StalledMessage(msgspec.Struct, frozen=True, tag="stalled"):
    """Frontend to supervisor: this epoch has stalled, so take a hang report. Repeated while the stall lasts."""

    group: int
    epoch: int


class KillGroupMessage(msgspec.Struct, frozen=True, tag="kill"):
    """Frontend to supervisor: kill this epoch and start the next one. The frontend has declared it lost.

    The supervisor ignores the order if ``epoch`` is not the current one. ``planned``: an operator wants this restart,
    so the supervisor does not back off, and closes its circuit breakers. ``urgent``: requests are held, no other group
    serves, and this epoch had delivered tokens, so the supervisor does not back off; such an order also counts for an
    epoch that has already ended.
    """

    group: int
    epoch: int
    cause: str
    kind: LossKind = "operator"
    planned: bool = False
    urgent: bool = False
    #: which process hangs or is stopped
    site: Site = "rank"
