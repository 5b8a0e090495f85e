"""A replica's first message: what its first rank reports when it is ready.

SGLang's scheduler makes a dictionary, whose keys differ between releases and appear in ``/server_info``. So the message
travels as that dictionary with our fields added, and whoever reads or writes a field uses `InitInfo`.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from typing import Any

import msgspec

from sglang_kevlar.core.batch_sizes import BatchRules
from sglang_kevlar.core.feature_switches import WEIGHT_DAEMONS, Switch
from sglang_kevlar.core.group_limits import GroupLimits
from sglang_kevlar.core.queue_rules import QueueRules

logger = logging.getLogger(__name__)

#: the part of `InitInfo.kv_identity` that has `Configuration.tensor_format`
RESOLVED_FLAGS = "the resolved flags"


class InitInfo(msgspec.Struct, kw_only=True):
    """A field that is None is not sent. External workers and siblings have few of the fields."""

    # ---- SGLang's own
    max_req_input_len: int | None = None
    max_req_len: int | None = None
    max_total_num_tokens: int | None = None
    #: seconds by phase of the start; the form of a value differs between releases
    startup_time: dict[str, Any] | None = None

    # ---- the scheduler
    #: how many requests a DP rank runs at once, whether --max-running-requests was given or SGLang has derived it
    request_places: int = 0
    #: `GroupLoad.adapter_slots`
    adapter_slots: int = 0
    #: whether HiCache keeps what the KV pool evicts
    has_host_cache: bool = False
    queue_rules: QueueRules | None = None
    batch_rules: BatchRules | None = None
    #: `GroupLifecycle.hardware`
    hardware: str = ""
    gpu_name: str = ""
    #: TP size, PP size and share of a `core.layout.ReducedLayout`; None in the configured layout
    reduced_layout: tuple[int, int, float] | None = None
    #: by optional feature
    switches: dict[str, Switch] | None = None

    # ---- the supervisor
    #: whether a rank of the group's previous epoch has failed by itself
    had_crashed: bool | None = None
    #: the seconds of the group's slowest start so far
    start_s: float | None = None

    # ---- KV
    #: by feature: how many tokens of KV it can keep through a crash
    kv_reuse_tokens: dict[str, int] | None = None
    #: the bytes that all ranks together replicate for one token
    kv_token_bytes: int | None = None
    #: by name: what must be equal if two groups are to use each other's KV (`config.kv_identity`)
    kv_identity: dict[str, Any] | None = None
    #: `GroupLoad.promotion_token_s`
    promotion_token_s: float | None = None
    #: whether the first rank has found its predecessor's KV in the store
    inherits_store: bool | None = None
    #: the address at which ranks of other hosts reach the rank's shadow store
    shadow_endpoint: str | None = None
    #: where a prefill group serves KV by SGLang's transfer; empty in a decode group, None without transfers
    kv_source: str | None = None
    #: the address at which other hosts reach the rank for that transfer; empty if they cannot
    kv_address: str = ""
    is_prefill: bool = msgspec.field(default=False, name="for_prompts")

    # ---- weights
    #: "files", "memory", "shared memory", "weight cache", or "group N"; the supervisor joins those of all ranks
    weights_from: str = ""
    #: where ranks of other hosts can copy the rank's initial weights; the supervisor lists those of all ranks
    weights_at: str | list[str] = ""
    #: the name of the weights (`core.weights_name`) that the first rank found on its GPU, or kept through a reset
    weights_name: str = ""
    #: the id of the weights that the ranks have loaded
    weights_id: str = ""
    #: the `weights.kept_changes.KeptChanges` of a group that was reset after updates
    kept_changes: dict[str, Any] | None = None
    #: True if the group may have weight cache daemons
    has_weight_daemons: bool | None = msgspec.field(default=None, name=WEIGHT_DAEMONS)

    @classmethod
    def read(cls, message: Mapping[str, object] | None) -> InitInfo:
        """Parse the dictionary. A field of the wrong type gets its default, so that the group still serves."""
        valid = dict(message or {})
        with contextlib.suppress(msgspec.ValidationError):
            return msgspec.convert(valid, cls)
        for key in list(valid):
            try:
                msgspec.convert({key: valid[key]}, cls)
            except msgspec.ValidationError as error:
                logger.debug("Ignoring a field of a replica's first message: %s", error)
                del valid[key]
        return msgspec.convert(valid, cls)

    def added_to(self, message: Mapping[str, object]) -> dict[str, Any]:
        """The dictionary to send: ``message`` with these fields."""
        ours = {key: value for key, value in msgspec.to_builtins(self).items() if value is not None}
        return {**message, **ours}

    def describe_caches(self, flags: Mapping[str, Any]) -> None:
        """Set the fields that follow from SGLang's flags. Workers of SGLang 0.5 have --max-loras-per-batch."""
        self.adapter_slots = int(flags.get("max_device_loras") or flags.get("max_loras_per_batch") or 0)
        self.has_host_cache = bool(flags.get("enable_hierarchical_cache"))

    def add_kv_reuse(self, feature: str, tokens: int) -> None:
        self.kv_reuse_tokens = {**(self.kv_reuse_tokens or {}), feature: tokens}

    @property
    def limits(self) -> GroupLimits:
        return GroupLimits.reported_in(msgspec.structs.asdict(self))
