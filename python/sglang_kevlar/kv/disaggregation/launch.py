"""Plans PD disaggregation: whether the number of prefill groups is possible, and how their KV reaches decode groups."""

from __future__ import annotations

import logging
from importlib.util import find_spec
from typing import Any

import msgspec

from sglang_kevlar.config.checks import DevicesRefusedError, LaunchRefusedError
from sglang_kevlar.config.given_flags import given
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.kv import transport
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch
from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)

FLAG = "--disaggregation-transfer-backend"
#: the Python module that each backend needs; Mooncake has a check of its own
_MODULES = {"nixl": "nixl", "mori": "mori"}
_CANNOT_COPY = "these flags or this model spread KV over the ranks, or keep it there"


def decided(plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
    """Return the plan with ``transfers_kv``: whether SGLang's KV transfer moves KV from prefill to decode groups.

    Without it, KV cache replication brings the KV. Raises LaunchRefusedError if the flags ask for something impossible.
    """
    kevlar, server_args, others = plan.kevlar, launch.server_args, launch.has_remote_groups
    if not kevlar.prefill_groups and not others:
        return plan
    active = kevlar.worker_groups - kevlar.standby_groups
    if kevlar.prefill_groups > active or (kevlar.prefill_groups == active and not others):
        why = f", because {launch.why_no_more_groups}" if launch.why_no_more_groups else ""
        raise (DevicesRefusedError if why else LaunchRefusedError)(
            f"--prefill-groups {kevlar.prefill_groups}: leaves no group for decoding, because {active} of "
            f"--worker-groups serve{why}; give more --worker-groups"
        )
    backend = server_args.disaggregation_transfer_backend
    default = type(server_args)(model_path=server_args.model_path).disaggregation_transfer_backend
    asked = backend != default or FLAG in given(launch.argv)
    if not asked and not (plan.on_device and kevlar.prefill_groups):
        return plan
    reason = _why_not(plan, launch.view) if launch.can_copy_kv else _CANNOT_COPY
    if reason is None:
        logger.info("Prefill groups send KV to decode groups by SGLang's KV transfer (%s).", backend)
        return msgspec.structs.replace(plan, transfers_kv=True)
    if asked and kevlar.prefill_groups:
        raise DevicesRefusedError(f"{FLAG} {backend}: cannot be used with --prefill-groups here: {reason}")
    logger.warning("KV transfer from prefill to decode groups is off: %s.", reason)
    return plan


def _why_not(plan: LaunchPlan, view: Any) -> str | None:
    from sglang_kevlar.kv.common import speculation  # SGLang is loaded by now

    backend = view.disaggregation_transfer_backend
    reasons = {
        "this SGLang release has changed it": not contract.holds_or_warn("kv-transfer"),
        "it sends nothing": backend == "fake",
        "--pp-size": plan.pp_size > 1,
        "--spare-ranks": plan.kevlar.spare_ranks > 0,
        "data-parallel attention": plan.attn_dp_size > 1,
        "--disable-radix-cache": view.disable_radix_cache,
        f"--speculative-algorithm {view.speculative_algorithm}": not speculation.is_known(view),
        "--enable-hierarchical-cache": view.enable_hierarchical_cache,
        "--enable-memory-saver": view.enable_memory_saver,
        "--enable-streaming-session": view.enable_streaming_session,
        "--enable-session-radix-cache": view.enable_session_radix_cache,
        f"the Python package {backend} is missing": backend in _MODULES and find_spec(_MODULES[backend]) is None,
    }
    if reason := next((reason for reason, holds in reasons.items() if holds), None):
        return reason
    if backend == "mooncake":
        try:
            transport.require("mooncake")
        except transport.TransportError as error:
            return str(error)
    return None
