"""The features of a supervisor. Like the supervisor, this imports neither torch nor SGLang."""

from __future__ import annotations

from functools import partial
from typing import Any

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.features import is_installed
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.controller import EpochController, RecoveryMethod
from sglang_kevlar.runtime.supervisor.main import run_on_one_host
from sglang_kevlar.runtime.supervisor.member import Member
from sglang_kevlar.runtime.supervisor.new_processes import NewProcesses
from sglang_kevlar.runtime.supervisor.plugins import SupervisorPlugin


def plugins(plan: LaunchPlan) -> list[type[SupervisorPlugin]]:
    found: list[type[SupervisorPlugin]] = []
    if plan.keeps_on_device:  # the preparation has made sure that both packages are installed
        from sglang_kevlar.kv.persistent.supervisor_plugin import DevicePoolGuard
        from sglang_kevlar.weights.supervisor_plugin import DeviceWeightsGuard

        found += [DevicePoolGuard, DeviceWeightsGuard]
    # A node without daemons has to tell the first one so, if that has some.
    if (plan.has_weight_daemons or plan.node is not None) and is_installed("weights"):
        from sglang_kevlar.weights.daemons.supervisor_plugin import DaemonSupervisor

        found.append(DaemonSupervisor)
    if plan.devices is not None and plan.kevlar.device_failover == "on":
        from sglang_kevlar.devices.supervisor_plugin import GroupHealthReporter

        found.append(GroupHealthReporter)
    return found


def recovery_methods(plan: LaunchPlan, group: EpochController[Member]) -> list[RecoveryMethod[Member]]:
    """The methods that follow the warm standby in the group's ladder."""
    resets = not plan.why_no_reset
    if plan.why_idle or not (resets or plan.reforms):
        return [NewProcesses(group)]
    from sglang_kevlar.rank_reuse.ladder import methods

    return methods(group, resets=resets, reforms=plan.reforms)


def run(paths: Paths, plan: LaunchPlan, group: int, status: StatusWriter | None, options: dict[str, Any]) -> int:
    """Run the supervisor that the plan asks for. See `runtime.supervisor.main.RunSupervisor`."""
    options = {**options, "plugins": plugins(plan), "methods": partial(recovery_methods, plan)}
    if plan.node is not None and not plan.why_idle:
        from sglang_kevlar.cluster.multinode import main as multinode

        return multinode.run(paths, plan, group, status, options)
    return run_on_one_host(paths, plan, group, status, options)
