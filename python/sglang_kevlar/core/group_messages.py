"""Messages between a group supervisor (DEALER) and the frontend (ROUTER), msgpack over ``Paths.control``.

A report contains everything that the supervisor knows, and does not build on earlier ones. The supervisor sends one at
every change and every ``REPORT_INTERVAL``. So a frontend that starts late or restarts needs nothing else.
"""

from __future__ import annotations

from typing import Literal

import msgspec

#: seconds between two reports when nothing changes
REPORT_INTERVAL = 0.5

#: key under which a rank that became ready says where ranks of other hosts reach its shadow store
SHADOW_ENDPOINT = "shadow_endpoint"
#: key under which the first rank says whether it can copy KV from other groups of its launch
COPIES_KV = "copies_kv"
#: key under which the first rank of a group that sends KV by SGLang's transfer says where it is asked for it; empty if
#: the group is one to which it is sent
KV_SOURCE = "kv_source"
#: key under which each rank says at which address other hosts reach it for that transfer; empty if they do not
KV_ADDRESS = "kv_address"
#: key under which each rank says whether its group computes prompts for others
FOR_PROMPTS = "for_prompts"
#: key under which each rank says where its weights came from: "files", its "memory", "shared memory", the
#: "weight cache", or "group N"
WEIGHTS_FROM = "weights_from"
#: key under which each rank says where ranks of other hosts can copy the weights of its start; in reports a list
WEIGHTS_AT = "weights_at"
#: key under which the first rank says the name of the weights (`core.weights_name`) that it found on its GPU
WEIGHTS_NAME = "weights_name"

GroupPhase = Literal["starting", "ready", "down", "stopped"]

#: How an epoch was started: ahead, while the one before it served; around ranks or spares that already had their
#: weights; with processes forked of the template; or with new processes.
GroupFormed = Literal["ahead", "reformed", "warm", "cold"]
#: What is there of the next epoch, which takes over when this one is lost. "none": it is not made ahead, or not yet.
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
    #: what rank 0 said when it became ready (upstream's `Scheduler.get_init_info`)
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
    suspicions_elsewhere: list[str] = []
    #: seconds until the next start, while the group is down
    retry_in: float = 0.0
    #: how this epoch was started, and how many seconds it took to become ready; None until then
    formed: GroupFormed | None = None
    formed_s: float = 0.0
    next_epoch: NextState = "none"
    #: its number, once its processes wait
    next_number: int | None = None


class KillGroupMessage(msgspec.Struct, frozen=True, tag="kill"):
    """Frontend to supervisor: kill this epoch and start the next one. The frontend accepts nothing of it any more.

    The supervisor ignores the order when ``epoch`` is not the current one. ``planned``: an operator wants this restart.
    So the supervisor does not wait before it starts, and tries again what it had stopped doing after failures.
    ``urgent``: requests wait and no other group serves, and this epoch had delivered tokens. So the supervisor does not
    back off. Such an order also counts for an epoch that has ended already.
    """

    group: int
    epoch: int
    cause: str
    kind: LossKind = "operator"
    planned: bool = False
    urgent: bool = False
