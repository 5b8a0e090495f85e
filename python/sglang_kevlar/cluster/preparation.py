"""The cluster's share of the preparation of a launch."""

from __future__ import annotations

import os
from collections.abc import Sequence

import msgspec

from sglang_kevlar.cluster import hosts
from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.kv.disaggregation import launch as disaggregation
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, PreparationPlugin, ResolvedLaunch
from sglang_kevlar.runtime.launcher.prepare import describe_error


class ClusterPreparation(PreparationPlugin):
    """Adds what launches on other hosts must know about this one: its address, its configuration and its flags."""

    def complete_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> KevlarArgs:
        return hosts.completed(kevlar, request.join)

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        if not launch.has_remote_groups:
            return plan
        from sglang_kevlar.cluster import configuration  # imports SGLang

        server_args, join = launch.server_args, launch.join
        try:
            common = configuration.of(server_args)
        except OSError as error:
            raise LaunchRefusedError(
                f"cannot read the model {server_args.model_path!r}: {describe_error(error)}"
            ) from error
        node = None
        if join is not None and join.node is not None:
            node = configuration.of_node(server_args, common, plan.kevlar)
        # Unless a flag gave a seed, SGLang drew one while it resolved the arguments.
        decided = ["--random-seed", str(launch.view.random_seed)]
        if os.path.isdir(server_args.model_path):
            decided += ["--model-path", os.path.abspath(server_args.model_path)]
        if plan.transfers_kv:  # so that groups that join use the same backend
            decided += [disaggregation.FLAG, server_args.disaggregation_transfer_backend]
        return msgspec.structs.replace(
            plan, join=join, configuration=common, node_configuration=node, argv=[*for_groups(launch.argv), *decided]
        )


#: flags that must not go to other hosts: those of the HTTP side, of this host's ports and devices, and secrets
_NOT_FOR_GROUPS = """
    --config --host --port --api-key --admin-api-key --ssl-keyfile --ssl-certfile --ssl-ca-certs --ssl-keyfile-password
    --base-gpu-id --gpu-id-step --nccl-port --weight-cache-socket --log-level --log-level-http --numa-node
""".split()  # noqa: SIM905 - a list of that would be a page long


def for_groups(argv: Sequence[str]) -> list[str]:
    """This launch's SGLang flags with their values, including those in its --config file, except host-local ones."""
    remaining: list[str] = []
    skipping = False
    _, theirs = cli.separate(given_flags.with_file(argv), cli.options(KevlarArgs.__struct_fields__))
    for token in theirs:
        if token.startswith("--"):
            skipping = token.partition("=")[0] in _NOT_FOR_GROUPS
        if not skipping:
            remaining.append(token)
    return remaining
