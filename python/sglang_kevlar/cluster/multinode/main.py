"""Starts the right supervisor for a group that is spread over several hosts:

`head` on the first, `follower` elsewhere.
"""

from __future__ import annotations

from typing import Any

import zmq

from sglang_kevlar.cluster.multinode.follower import Follower
from sglang_kevlar.cluster.multinode.head import Head
from sglang_kevlar.config.keys import ClusterKeyError
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.main import Supervisor


def run(paths: Paths, plan: LaunchPlan, group: int, status: StatusWriter | None, how: dict[str, Any]) -> int:
    """Run the supervisor of this node until it ends. Returns the exit status."""
    assert plan.node is not None
    kind: type[Supervisor] = Follower if plan.node.rank else Head
    try:
        supervisor = kind(paths, plan, group, status=status, **how)
    except (ClusterKeyError, ValueError, zmq.ZMQError) as problem:
        if status is not None:
            status.send({"status": "failed", "cause": f"--dist-init-addr {plan.node.head}: {problem}"})
        return EXIT_CONFIG
    return supervisor.run()
