"""The weight cache daemons' share of the preparation of a launch."""

from __future__ import annotations

import logging
from typing import Any

from msgspec.structs import replace

from sglang_kevlar.config import given_flags
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.runtime.launcher.plugins import PreparationPlugin, ResolvedLaunch

logger = logging.getLogger(__name__)


class DaemonPreparation(PreparationPlugin):
    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        has_model = launch.server_args.model_path.lower() not in ("none", "dummy")
        if plan.kevlar.only_routes or not has_model or launch.view.weight_cache_mode == "client":
            return plan
        from sglang.srt.arg_groups.model_override_base import model_config_of

        from sglang_kevlar.weights.daemons import support  # imports SGLang

        model = model_config_of(launch.server_args)
        reason = _why_no_daemons(plan, launch, model)
        if not launch.asks_for_weight_daemons:
            is_recommended = not reason and support.is_recommended(model)
            return replace(plan, slow_load_advice=support.ADVICE) if is_recommended else plan
        if reason:
            logger.warning("--weight-cache-mode daemon has no effect: %s.", reason)
            return plan
        logger.info("Weight cache daemons keep the weights through restarts. Weight updates are refused.")
        start_timeout = plan.kevlar.start_timeout
        if "--weight-cache-timeout" in given_flags.given(launch.argv):
            start_timeout = max(start_timeout, float(launch.view.weight_cache_timeout))  # a start includes their load
        return replace(plan, has_weight_daemons=True, kevlar=replace(plan.kevlar, start_timeout=start_timeout))

    def why_no_warm_standby(self, plan: LaunchPlan, launch: ResolvedLaunch) -> str | None:
        return "it cannot adopt the weights of --weight-cache-mode daemon" if plan.has_weight_daemons else None


def _why_no_daemons(plan: LaunchPlan, launch: ResolvedLaunch, model: Any) -> str:
    from sglang_kevlar.weights.daemons import support

    if obstacle := support.unsupported(launch.view, model):
        return f"SGLang's weight cache daemons do not support {obstacle}"
    if plan.keeps_on_device and not replace(plan, join=launch.join).reforms:
        return "--keep-kv on keeps the weights in GPU memory already"
    return support.why_not_startable()
