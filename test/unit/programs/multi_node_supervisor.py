"""The real supervisor of one node of a group, with fake members. Arguments: run directory, fail fast (0/1)."""

import os
import sys
from pathlib import Path

import msgspec

from sglang_kevlar.cluster.multinode import follower, head, main, node_supervisor
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.runtime.processes.process import die_with_parent
from sglang_kevlar.runtime.processes.status import StatusWriter

die_with_parent()
run_dir = sys.argv[1]
status = StatusWriter(os.open(f"{run_dir}/status", os.O_WRONLY | os.O_CREAT | os.O_APPEND))
plan = msgspec.json.decode(Path(Paths(run_dir).plan).read_bytes(), type=LaunchPlan)


def members(paths, plan, group):
    names = [f"rank{rank}" for rank in plan.ranks] + ["detokenizer"] * (0 in plan.ranks)
    return {name: [sys.executable, "-m", "fake_member", run_dir, "0", name] for name in names}


def noted(meet):
    def meeting(self):
        where = meet(self)
        with open(f"{run_dir}/meetings", "a") as file:
            file.write(f"--dist-host {where.host} --dist-port {where.port}\n")
        return where

    return meeting


for each in (head.Head, follower.Follower):
    each._meeting = noted(each._meeting)
node_supervisor.engine_commands = members
sys.exit(main.run(Paths(run_dir), plan, 0, status, {"exit_on_failed_start": sys.argv[2] == "1"}))
