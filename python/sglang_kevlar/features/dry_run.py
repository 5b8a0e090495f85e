"""Prepares a launch without starting it, to show what device failover would do."""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Sequence

import msgspec

from sglang_kevlar.config import cli, command_help, given_flags, removed_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import JoinArgs, LaunchPlan, Paths
from sglang_kevlar.features import is_installed, preparation
from sglang_kevlar.runtime.launcher import engine_environment, prepare, upstream_check


def device_outlook(flags: Sequence[str]) -> list[str]:
    """Imports SGLang and reads the model's configuration, unless each group has one device and there is no spare."""
    argv = removed_flags.translated(given_flags.with_canonical_names(flags))
    given = given_flags.given(argv)
    if not is_installed("devices") or given & {"--stock", "--demo", "--version"} or command_help.is_requested(given):
        return []
    if given_flags.value(argv, "--device-failover") == "off":
        return ["Without one of its GPUs, a worker group waits for a repair (--device-failover off)"]
    if "--spare-gpus" not in given and {given_flags.value(argv, each) for each in ("--tp-size", "--pp-size")} <= {
        None,
        "1",
    }:
        return ["Without its only GPU, a worker group waits for a repair, unless --spare-gpus names another"]
    from sglang_kevlar.devices.dry_run import outlook
    from sglang_kevlar.devices.layout_check import LayoutCheck

    try:
        with tempfile.TemporaryDirectory() as run_dir:
            plan = _prepare(Paths(run_dir), argv)
        if plan.devices is None:
            return ["This server has no GPU that it could lose"]
        return list(outlook(plan, dict(LayoutCheck(plan).refusals(_device_bytes(plan)))))
    except LaunchRefusedError as refusal:
        return [f"What the loss of a GPU would lead to is unknown, because this host cannot serve so: {refusal}"]


def _prepare(paths: Paths, argv: list[str]) -> LaunchPlan:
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
    plan = prepare.prepare(paths, "0" * 8, kevlar, theirs, False, join, left_open, plugins=preparation.plugins())
    os.environ.clear()  # SGLang has set variables for the configured layout
    os.environ.update(environment)
    return plan


def _device_bytes(plan: LaunchPlan) -> int:
    import torch

    if plan.devices is not None and plan.on_device:
        with contextlib.suppress(RuntimeError):
            module = torch.get_device_module(plan.devices.kind)
            return int(module.get_device_properties(plan.devices.indices[0][0]).total_memory)
    return 0
