"""The supervisor's share of weights that outlive their ranks on GPUs."""

from __future__ import annotations

from sglang_kevlar.runtime.supervisor.plugins import SupervisorPlugin
from sglang_kevlar.weights.rank.gpu_manifest import name_in


class DeviceWeightsGuard(SupervisorPlugin):
    """Lets a warm standby adopt the weights only if all ranks hold the same complete version."""

    def why_state_is_unusable(self, permanent_only: bool) -> str:
        context = self.context
        names = {name_in(context.paths.shared_weights(context.group, rank)) for rank in context.plan.ranks}
        if None in names:
            return "its weights are not persistent"
        # Ranks do not begin and finish an update at the same moment.
        return "its weights are being updated" if not permanent_only and (len(names) > 1 or "" in names) else ""
