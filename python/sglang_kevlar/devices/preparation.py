"""Records in the launch plan which devices the launch was given."""

from __future__ import annotations

import os

import msgspec

from sglang_kevlar.config import cli, given_flags, group_count
from sglang_kevlar.config.checks import DevicesRefusedError, LaunchRefusedError
from sglang_kevlar.config.plan import DeviceArgs, KevlarArgs, LaunchPlan
from sglang_kevlar.devices.faults import SIMULATED_DEVICES_ENVIRONMENT, open_driver
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, PreparationPlugin, ResolvedLaunch

AGENT = "sglang_kevlar.devices.agent"
_NOT_KEPT = dict.fromkeys(("--config", "--nnodes", "--node-rank", "--dist-init-addr"), 1)


class DevicesPreparation(PreparationPlugin):
    def check_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> None:
        self._paths = request.paths
        spare = "--spare" if request.join and request.join.spare else "--spare-gpus" if kevlar.spare_gpus else ""
        if spare and kevlar.device_failover == "off":
            raise LaunchRefusedError(f"{spare}: cannot be used with --device-failover off")

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        kevlar, simulated = plan.kevlar, os.environ.get(SIMULATED_DEVICES_ENVIRONMENT)
        if not kevlar.worker_groups:
            return plan
        if not (plan.on_device or simulated or plan.node):
            if kevlar.spare_gpus:
                raise DevicesRefusedError("--spare-gpus: this server runs on CPUs")
            return plan
        ranks = plan.ranks
        if plan.on_device:
            indices = [each[ranks.start : ranks.stop] for each in plan.gpu_ids]
        else:
            indices = [[*range(group * len(ranks), (group + 1) * len(ranks))] for group in range(kevlar.worker_groups)]
        _check_spares(kevlar, indices, group_count.HostCapacity(launch.view.device).devices)
        # The file of --config may change or vanish, and SGLang has drawn a seed unless a flag gave one.
        argv = given_flags.with_canonical_names(given_flags.with_file(launch.argv))
        _, argv = cli.separate(argv, cli.own_options() | _NOT_KEPT)
        devices = DeviceArgs(
            kind=launch.view.device,
            indices=indices,
            layout=plan.layout,
            argv=[*argv, "--random-seed", str(launch.view.random_seed)],
            faults=simulated or (self._paths.device_faults if kevlar.allow_chaos and plan.on_device else None),
        )
        if plan.on_device or simulated:
            uuids = open_driver(devices).identify(sorted(set(kevlar.spare_gpus).union(*indices)))
            devices = msgspec.structs.replace(devices, uuids=uuids)
        helpers = [*plan.helpers, AGENT] if kevlar.device_failover == "on" else plan.helpers
        why_idle = "it is a spare node" if plan.join is not None and plan.join.spare else ""
        return msgspec.structs.replace(plan, devices=devices, helpers=helpers, why_idle=why_idle)


def _check_spares(kevlar: KevlarArgs, indices: list[list[int]], available: int | None) -> None:
    for spare in kevlar.spare_gpus:
        if available is not None and spare >= available:
            raise LaunchRefusedError(f"--spare-gpus {spare}: torch sees only {available} GPU(s)")
        for group, own in enumerate(indices):
            if spare in own:
                raise LaunchRefusedError(
                    f"--spare-gpus {spare}: worker group {group} runs there; name another, or lower --worker-groups"
                )
