"""The command lines of a worker group's processes, and the rendezvous port of its ranks."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.runtime.supervisor.free_port import free_port

#: The command line of each member, by the member's name. The supervisor appends the numbers of file descriptors.
Commands = Mapping[str, Sequence[str]]


def engine_commands(paths: Paths, plan: LaunchPlan, group: int) -> Commands:
    """The commands that start SGLang's scheduler ranks and its detokenizer. (Tests have other commands.)"""
    common = ["--run-dir", paths.run_dir, "--group", str(group)]
    module = [sys.executable, "-m"]
    members = {
        f"rank{rank}": [*module, "sglang_kevlar.entrypoints.rank", *common, "--rank", str(rank)] for rank in plan.ranks
    }
    if 0 in plan.ranks:
        members["detokenizer"] = [*module, "sglang_kevlar.entrypoints.detokenizer", *common]
    return members


def meeting_port(plan: LaunchPlan, group: int) -> int:
    """A free port on this host, for the next epoch."""
    return free_port(group, plan.kevlar.worker_groups, taken=(plan.port,))
