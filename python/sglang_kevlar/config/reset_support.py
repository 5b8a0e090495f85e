"""Decides whether the flags allow a reset (`rank_reuse.reset_method`)."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.config.support_matrix import known_fields, option
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT
from sglang_kevlar.core.recovery import RESET
from sglang_kevlar.upstream import contract

#: With these fields of SGLang's arguments, a rank has state that a reset would neither keep intact nor rebuild.
_UNKNOWN_STATE = (
    "enable_unified_memory",
    "hicache_storage_backend",
    "enable_lmcache",
    "enable_unified_cache_external_linker",
    "enable_hisparse",
    "enable_eplb",
    "expert_distribution_recorder_mode",
    "elastic_ep_backend",
    "enable_forward_pass_metrics",
    "activation_monitors",
)


def why_no_reset(plan: LaunchPlan, decided: Any) -> str:
    """Why the groups cannot reset; empty if they can. ``decided``: SGLang's arguments that are in effect."""
    reasons = {
        "this launch has no groups": plan.kevlar.worker_groups == 0,
        "the group has a warm standby": plan.makes_next,
        "it does not support a group of several nodes": plan.node is not None,
        "it does not support pipeline parallelism": plan.pp_size > 1,
        "it does not support attention DP": plan.attn_dp_size > 1,
        "it does not support SGLang's KV transfer": plan.transfers_kv,
        "it does not support --keep-kv on": plan.kevlar.keep_kv == "on",
    }
    if reason := next((reason for reason, holds in reasons.items() if holds), ""):
        return reason
    if contract.moved(RESET) or contract.moved(BATCH_LIMIT):  # the canary's prefill is chunked by a batch limit
        contract.holds_or_warn(RESET)
        return "this SGLang release has changed what a reset needs"
    if decided.is_embedding:
        return "it needs a model that generates text"
    flags = (option(field) for field in _UNKNOWN_STATE if field in known_fields() and getattr(decided, field))
    return next((f"it does not support {flag}" for flag in flags), "")
