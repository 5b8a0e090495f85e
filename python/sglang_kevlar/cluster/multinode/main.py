"""Starts the supervisor of a multi-node group: `head` on the first node, `follower` on the others."""

from __future__ import annotations

from typing import Any

import zmq

from sglang_kevlar.cluster.multinode.follower import Follower
from sglang_kevlar.cluster.multinode.head import Head
from sglang_kevlar.config.keys import ClusterKeyError
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.main import Supervisor


def run(paths: Paths, plan: LaunchPlan, group: int, status: StatusWriter | None, options: dict[str, Any]) -> int:
    """Run the supervisor of this node until it exits. Returns the exit status."""
    assert plan.node is not None
    kind: type[Supervisor] = Follower if plan.node.rank else Head
    try:
        supervisor = kind(paths, plan, group, status=status, **options)
    except (ClusterKeyError, ValueError, zmq.ZMQError) as problem:
        if status is not None:
            status.send({"status": "failed", "cause": f"--dist-init-addr {plan.node.head}: {problem}"})
        return EXIT_CONFIG
    return supervisor.run()
