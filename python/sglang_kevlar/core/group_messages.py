"""Messages between a group supervisor (DEALER) and the frontend (ROUTER), msgpack over ``Paths.control``.

A report contains everything that the supervisor knows, and does not build on earlier ones. The supervisor sends one at
every change and every ``REPORT_INTERVAL_S``. So a frontend that starts late or restarts needs nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.evidence import Site
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.recovery import Recovery

#: seconds between two reports when nothing changes
REPORT_INTERVAL_S = 0.5

#: Keys of the ``init_info`` that ranks report when they are ready:
#: how many requests a DP rank runs at once, whether --max-running-requests was given or SGLang has derived it
REQUEST_PLACES = "request_places"
#: `GroupLoad.adapter_slots`, and whether HiCache keeps what the KV pool evicts
ADAPTER_SLOTS, HAS_HOST_CACHE = "adapter_slots", "has_host_cache"
#: the fields of `core.queue_rules.QueueRules`, as a list
QUEUE_RULES = "queue_rules"
#: `GroupLifecycle.hardware`
HARDWARE = "hardware"
#: the fields of `GroupLifecycle.batch_rules`, as a dictionary
BATCH_RULES = "batch_rules"
#: `GroupLifecycle.gpu_name`
GPU_NAME = "gpu_name"
#: TP size, PP size and share of a `core.layout.ReducedLayout`; absent in the configured layout
REDUCED_LAYOUT = "reduced_layout"
#: the group's `core.feature_switches.Switch` of each feature
SWITCHES = "switches"
#: whether a rank of the group's previous epoch has failed by itself
HAD_CRASHED = "had_crashed"
#: the seconds of the group's slowest start so far
START_S = "start_s"
#: by feature: how many tokens of KV it can keep through a crash
KV_REUSE_TOKENS = "kv_reuse_tokens"
#: the bytes that all ranks together replicate for one token
KV_TOKEN_BYTES = "kv_token_bytes"
#: by name: what must be equal if two groups are to use each other's KV (`config.kv_identity`)
KV_IDENTITY = "kv_identity"
#: the part of `KV_IDENTITY` that has `Configuration.tensor_format`
RESOLVED_FLAGS = "the resolved flags"
#: `GroupLoad.promotion_token_s`
PROMOTION_TOKEN_S = "promotion_token_s"
#: whether the first rank has found its predecessor's KV in the store
INHERITS_STORE = "inherits_store"
#: the address at which ranks of other hosts reach the rank's shadow store
SHADOW_ENDPOINT = "shadow_endpoint"
#: where the first rank of a prefill group serves KV by SGLang's transfer; empty in a decode group
KV_SOURCE = "kv_source"
#: the address at which other hosts reach the rank for that transfer; empty if they cannot
KV_ADDRESS = "kv_address"
#: whether the rank belongs to a prefill group
IS_PREFILL = "for_prompts"
#: the source of the rank's weights: "files", "memory", "shared memory", "weight cache", or "group N"
WEIGHTS_FROM = "weights_from"
#: where ranks of other hosts can copy the rank's initial weights; in reports a list
WEIGHTS_AT = "weights_at"
#: the name of the weights (`core.weights_name`) that the first rank found on its GPU, or kept through a reset
WEIGHTS_NAME = "weights_name"
#: the `weights.kept_changes.KeptChanges` of a group that was reset after updates; otherwise absent
KEPT_CHANGES = "kept_changes"
#: the id of the weights that the ranks have loaded
WEIGHTS_ID = "weights_id"

GroupPhase = Literal["starting", "ready", "down", "stopped"]

#: How an epoch was started: as a warm standby ("ahead"), in the last epoch's ranks ("reset"), around surviving or spare
#: ranks that had their weights ("reformed"), from the fork server ("warm"), or with new processes ("cold").
GroupFormed = Literal["ahead", "reset", "reformed", "warm", "cold"]
#: The state of the warm standby. "none": there is none, or not yet.
NextState = Literal["none", "starting", "ready"]

#: "unfit": the frontend cannot use the group, which does not connect, does not read, or cannot be brought up to date.
#: Only groups on other hosts have "network" (the session ended) and "left" (the group said that it leaves).
LossKind = Literal["exit", "stopped", "hang", "errors", "report", "unfit", "operator", "network", "left"]


def cache_info(flags: Mapping[str, Any]) -> dict[str, object]:
    """The ``init_info`` that follows from SGLang's flags. Workers of SGLang 0.5 have --max-loras-per-batch."""
    adapter_slots = flags.get("max_device_loras") or flags.get("max_loras_per_batch") or 0
    return {ADAPTER_SLOTS: adapter_slots, HAS_HOST_CACHE: bool(flags.get("enable_hierarchical_cache"))}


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
    #: what rank 0 said when it became ready (SGLang's `Scheduler.get_init_info`)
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
