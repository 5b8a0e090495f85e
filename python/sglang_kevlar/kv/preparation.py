"""The KV features' share of the preparation of a launch."""

from __future__ import annotations

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.kv import transport
from sglang_kevlar.kv.disaggregation import launch as disaggregation
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, PreparationPlugin, ResolvedLaunch


class KVPreparation(PreparationPlugin):
    """Checks the transport of KV cache replication, and plans PD disaggregation."""

    def check_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> None:
        if kevlar.shadow_memory != 0 and (kevlar.worker_groups > 1 or kevlar.advertise is not None):
            try:
                transport.require(kevlar.shadow_transport)
            except transport.TransportError as error:
                raise LaunchRefusedError(f"--shadow-transport {kevlar.shadow_transport}: {error}") from error

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        return disaggregation.decided(
            plan,
            launch.server_args,
            launch.view,
            launch.argv,
            copies=launch.can_copy_kv,
            few=launch.why_no_more_groups,
            others=launch.has_remote_groups,
        )

    def why_no_warm_standby(self, plan: LaunchPlan, launch: ResolvedLaunch) -> str | None:
        if not plan.on_device:
            return None
        # A GPU has no capacity for a second KV pool, so the standby needs the persistent one.
        from sglang_kevlar.kv.persistent.startup import why_not  # imports SGLang

        return why_not(plan, launch.view)
