"""Prepares a launch without starting it, to show what it would get."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Sequence

import msgspec

from sglang_kevlar.config import cli, command_help, given_flags, group_count, removed_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import JoinArgs, LaunchPlan, Paths
from sglang_kevlar.config.start_summary import summary
from sglang_kevlar.core.recovery import OFF, RESET, Obstacle, choose_recovery
from sglang_kevlar.features import is_installed, preparation
from sglang_kevlar.runtime.launcher import engine_environment, prepare, upstream_check
from sglang_kevlar.runtime.launcher.plugins import PreparationPlugin, ResolvedLaunch

#: Most servers have so many, and a dry run elsewhere says what they would hold.
_USUAL_GPUS = 8


def outlook(flags: Sequence[str]) -> list[str]:
    """Sentences on replicas, replication, recoveries and lost GPUs. Imports SGLang and reads the model's config."""
    argv = removed_flags.translated(given_flags.with_canonical_names(flags))
    given = given_flags.given(argv)
    if given & {"--stock", "--demo", "--version"} or command_help.is_requested(given):
        return []
    if given_flags.value(given_flags.with_file(argv), "--worker-groups") == "0":
        # The preparation of such a frontend waits for its first worker.
        return ["This command starts no worker group on this host"]
    try:
        plan, launch = prepared(argv)
        replication = f"KV cache replication is {_replication(plan, launch)}"
        return [_replicas(plan, launch), replication, *_restart(plan, launch), *_losses(plan), _exception(plan)]
    except LaunchRefusedError as refusal:
        return [f"Failover cannot be predicted, because this host cannot run the command: {refusal}"]


class _Witness(PreparationPlugin):
    launch: ResolvedLaunch

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        self.launch = launch
        return plan


def prepared(argv: list[str]) -> tuple[LaunchPlan, ResolvedLaunch]:
    """Raises LaunchRefusedError."""
    node = join = None
    if is_installed("cluster"):
        from sglang_kevlar.cluster.multinode import launch

        node, argv = launch.split(argv)
    kevlar, theirs = cli.split_args(argv, given_flags.in_file(argv))
    left_open = cli.left_open(given_flags.with_file(argv))
    if node is not None:
        join = JoinArgs(frontends=[node.head], name="dry-run", host="dry-run", node=node)
        kevlar, theirs, left_open = msgspec.structs.replace(kevlar, worker_groups=1), [*theirs, *node.flags()], []
    engine_environment.prepare(theirs)
    upstream_check.load()
    logging.disable(logging.WARNING)
    environment = dict(os.environ)
    witness = _Witness()
    plugins = [*preparation.plugins(), witness]
    with tempfile.TemporaryDirectory() as run_dir:
        plan = prepare.prepare(Paths(run_dir), "0" * 8, kevlar, theirs, False, join, left_open, plugins=plugins)
    os.environ.clear()  # SGLang has set variables for the configured layout
    os.environ.update(environment)
    return plan, witness.launch


def _replicas(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    devices = group_count.HostCapacity(launch.view.device).devices
    text = summary(plan.kevlar, plan.gpu_ids, devices, launch.why_no_more_groups, makes_next=plan.makes_next)
    if plan.node is not None or devices == _USUAL_GPUS:
        return f"This command starts {text}"
    fitting = group_count.groups_that_fit(group_count.GroupNeeds(ranks=plan.layout.ranks), _USUAL_GPUS)
    return f"This command starts {text}. A host with {_USUAL_GPUS} GPUs has capacity for {fitting} of these groups"


def _replication(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    if not is_installed("kv"):
        return "off: the package sglang_kevlar.kv is not installed"
    from sglang_kevlar.kv.dry_run import replication_outlook

    return replication_outlook(plan, launch)


def _exception(plan: LaunchPlan) -> str:
    is_disabled = not {RESET, "self-check"}.isdisjoint(plan.kevlar.disable_features)
    why_no_reset = plan.why_no_reset or ("--disable-features" if is_disabled else "")
    reset = Obstacle("unsupported", why_no_reset) if why_no_reset else None
    recovery = choose_recovery({"standby": None if plan.makes_next else OFF, "reset": reset})
    if recovery.method == "standby":
        return "After an exception or a crash, the warm standby takes over"
    if recovery.method == "reset":
        return "After an exception or a detokenizer's failure, the ranks reset without a restart, and load no weights"
    return f"After an exception or a crash, the worker group restarts ({recovery.explanation})"


def _restart(plan: LaunchPlan, launch: ResolvedLaunch) -> list[str]:
    if not is_installed("weights") or launch.server_args.model_path.lower() in ("none", "dummy"):
        return []
    from sglang_kevlar.weights.dry_run import restart_outlook

    return [restart_outlook(plan, launch)]


def _losses(plan: LaunchPlan) -> list[str]:
    if not is_installed("devices"):
        return []
    if plan.devices is None:
        return ["This server uses no GPU, so GPU failover does not apply"]
    if plan.kevlar.device_failover == "off":
        return ["If a GPU fails permanently, its worker group is down until the repair (--device-failover off)"]
    if plan.layout.ranks == 1 and not plan.kevlar.spare_gpus:
        return ["If a GPU fails permanently, its worker group is down until the repair, unless you set --spare-gpus"]
    from sglang_kevlar.devices import dry_run
    from sglang_kevlar.devices.layout_check import LayoutCheck

    return list(dry_run.outlook(plan, dict(LayoutCheck(plan).refusals(_device_bytes(plan)))))


def _device_bytes(plan: LaunchPlan) -> int:
    import torch

    if plan.devices is not None and plan.on_device:
        with contextlib.suppress(RuntimeError):
            module = torch.get_device_module(plan.devices.kind)
            return int(module.get_device_properties(plan.devices.indices[0][0]).total_memory)
    return 0
