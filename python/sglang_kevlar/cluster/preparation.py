"""The cluster's share of the preparation of a launch."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.cluster import hosts
from sglang_kevlar.cluster.first_replica import FirstReplica
from sglang_kevlar.cluster.protocol import Setup
from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.configuration import Configuration, Flags
from sglang_kevlar.config.plan import EXIT_NEW_PLAN, KevlarArgs, LaunchPlan
from sglang_kevlar.kv.disaggregation import launch as disaggregation
from sglang_kevlar.runtime.launcher.plugins import FrontendLaunch, LaunchRequest, PreparationPlugin, ResolvedLaunch
from sglang_kevlar.runtime.launcher.prepare import describe_error
from sglang_kevlar.runtime.processes.process import end_process
from sglang_kevlar.upstream import hub

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)


class ClusterPreparation(PreparationPlugin):
    """Adds what launches on other hosts must know about this one: its address, its configuration and its flags."""

    def __init__(self) -> None:
        #: None unless the launch is a frontend that has taken over the values of its first group
        self._taken_over: Configuration | None = None

    def complete_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> KevlarArgs:
        self._adopted = Path(request.paths.adopted_commits)
        return hosts.completed(kevlar, request.join)

    def decisions_of_replicas(self, launch: FrontendLaunch) -> Mapping[str, object]:
        from sglang_kevlar.cluster import configuration  # imports SGLang

        given = _configuration(launch.server_args)
        assert given.flags is not None
        first = FirstReplica(
            launch.launch_id,
            launch.kevlar,
            msgspec.structs.replace(given, flags=Flags(given=given.flags.given, commits=given.flags.commits)),
            Setup.of(_flags_of_groups(launch.argv, launch.server_args, launch.view), launch.kevlar),
            adopts_commits=launch.server_args.revision is None and not self._adopted.exists(),
        )
        self._taken_over = first.wait()
        assert self._taken_over.flags is not None
        if first.needs_other_commits(self._taken_over):
            logger.info("The serving replicas have another commit of the model. This frontend uses theirs.")
            hub.adopt(self._taken_over.flags.commits)
            self._adopted.touch()
            end_process(EXIT_NEW_PLAN)  # this process has cached the configuration, and may have imported remote code
        return configuration.for_frontend(self._taken_over.flags.decided)

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        if not launch.has_remote_groups:
            return plan
        from sglang_kevlar.cluster import configuration  # imports SGLang

        server_args, join = launch.server_args, launch.join
        adapters_folder = launch.paths.adapters if plan.kevlar.worker_groups else None
        common = self._taken_over or _configuration(server_args, plan.transfers_kv, adapters_folder)
        node = None
        if join is not None and join.node is not None:
            node = configuration.of_node(server_args, common, plan.kevlar)
        argv = _flags_of_groups(launch.argv, server_args, launch.view)
        if plan.transfers_kv:  # so that groups that join use the same backend
            argv += [disaggregation.FLAG, server_args.disaggregation_transfer_backend]
        return msgspec.structs.replace(plan, join=join, configuration=common, node_configuration=node, argv=argv)


def _configuration(
    server_args: ServerArgs, transfers_kv: bool = False, adapters_folder: str | None = None
) -> Configuration:
    from sglang_kevlar.cluster import configuration  # imports SGLang

    try:
        return configuration.of(server_args, transfers_kv, adapters_folder)
    except OSError as error:
        raise LaunchRefusedError(
            f"cannot read the model {server_args.model_path!r}: {describe_error(error)}"
        ) from error


def _flags_of_groups(argv: Sequence[str], server_args: ServerArgs, view: Any) -> list[str]:
    # Unless a flag gave a seed, SGLang drew one while it resolved the arguments. See `cluster.join.has_drawn_seed`.
    decided = ["--random-seed", str(view.random_seed)]
    if os.path.isdir(server_args.model_path):
        decided += ["--model-path", os.path.abspath(server_args.model_path)]
    return [*for_groups(argv), *decided]


#: flags that must not go to other hosts: those of the HTTP side, of this host's ports and devices, and secrets
_NOT_FOR_GROUPS = """
    --config --host --port --api-key --admin-api-key --ssl-keyfile --ssl-certfile --ssl-ca-certs --ssl-keyfile-password
    --base-gpu-id --gpu-id-step --nccl-port --weight-cache-socket --log-level --log-level-http --numa-node
""".split()  # noqa: SIM905 - a list of that would be a page long


def for_groups(argv: Sequence[str]) -> list[str]:
    """This launch's SGLang flags with their values, including those in its --config file, except host-local ones."""
    remaining: list[str] = []
    skipping = False
    _, theirs = cli.separate(given_flags.with_file(argv), cli.own_options())
    for token in theirs:
        if token.startswith("--"):
            skipping = token.partition("=")[0] in _NOT_FOR_GROUPS
        if not skipping:
            remaining.append(token)
    return remaining
