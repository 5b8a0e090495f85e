"""Says whether a launch would replicate its KV cache, for ``sglang-kevlar serve --dry-run``. SGLang must be loaded."""

from __future__ import annotations

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.kv.persistent.startup import why_not
from sglang_kevlar.kv.replication import support
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import kv_api


def replication_outlook(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    """Completes "KV cache replication is"."""
    if refusal := launch.why_no_kv_reuse or _switched_off(plan):
        return f"off: {refusal}"
    if (setup := expected_setup(launch)) is None:
        return "decided at startup: which KV pool this SGLang release builds is unknown until then"
    decision = support.decide(setup)
    if decision.refusal:
        return f"off: {decision.refusal}"
    if decision.ran_end_to_end:
        return f"{_state(plan, launch)}. Its KV pool type ({setup.pools[0]}) was tested with a tiny model"
    return (
        f"{_state(plan, launch)}. Its KV pool type ({setup.pools[0]}) was tested only with stand-ins for its CUDA "
        "kernels, so replication turns on only if a startup check passes"
    )


def expected_setup(launch: ResolvedLaunch) -> support.Setup | None:
    """What a rank will pass to `support.decide`, except for the classes that only it knows. None if unknown."""
    if not contract.holds("pool-choice") or launch.server_args.model_path.lower() in ("none", "dummy"):
        return None
    from sglang.srt.configs.model_config import ModelConfig

    from sglang_kevlar.kv.replication.pools import setup_of

    model = ModelConfig.from_server_args(launch.server_args)  # as a rank does, with the resolved quantization
    pools = kv_api.expected_pools(launch.view, model)
    return setup_of(launch.view, model, pools) if pools else None


def _switched_off(plan: LaunchPlan) -> str:
    if plan.kevlar.shadow_memory == 0:
        return "--shadow-memory 0"
    lost = (feature for feature in ("kv-replication", "kv-promotion") if not contract.holds(feature))
    return next(
        (f"the optional feature {feature} is disabled, or this SGLang release lacks it" for feature in lost), ""
    )


def _state(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    if plan.kevlar.worker_groups != 1 or plan.kevlar.may_have_partner:
        return "on"
    if plan.kevlar.keep_kv == "off" or (contract.holds("persistent-kv") and why_not(plan, launch.view) is None):
        return "possible, once there is a second worker group on this host or another"
    return "on, to this host's memory, which outlives a crash of the replica"
