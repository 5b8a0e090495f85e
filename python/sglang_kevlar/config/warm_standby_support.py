"""Decides whether the flags allow a warm standby (`runtime.supervisor.warm_standby`). Features may still veto it."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.upstream import contract


def why_no_warm_standby(plan: LaunchPlan, decided: Any) -> str | None:
    """Why the groups cannot have a warm standby, or None. ``decided``: SGLang's arguments that are in effect."""
    if plan.kevlar.worker_groups == 0:
        return "this launch has no groups"
    reasons = {
        "--next-epoch off": plan.kevlar.next_epoch == "off",
        "SGLang's KV transfer binds ports that two processes cannot share": plan.transfers_kv,
        "--kv-events-config and --enable-forward-pass-metrics bind ports that two processes cannot share": (
            decided.kv_events_config is not None or decided.enable_forward_pass_metrics
        ),
        "--gated-launch-port delays the start": decided.gated_launch_port is not None,
        "it is untested on real GPUs (see --next-epoch on)": plan.on_device and plan.kevlar.next_epoch != "on",
        "--enable-memory-saver releases memory that the standby needs": decided.enable_memory_saver,
        "--disaggregation-mode": decided.disaggregation_mode != "null",
        "--enable-hierarchical-cache would allocate its memory twice": decided.enable_hierarchical_cache,
    }
    reason = next((reason for reason, holds in reasons.items() if holds), None)
    if reason is None and not contract.holds_or_warn("warm-standby"):
        return "this SGLang release has changed what a warm standby needs"
    return reason
