"""A release of the chart with ``mode: siblings`` goes through deletions of pods, drains of nodes and an upgrade.

The long responses last at least two minutes, and a pod has 30 s after its deletion. Clients use the routers' Service,
and retry nothing. Besides the responses, the routers' records are checked: each end of a pod must count as planned.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from typing import Any

from deployed import Deployed, Streams
from images import NEXT, manifest_tag
from siblings import pace, wait_for
from whole_cluster import Cluster

RELEASE = "fleet"
NAME = f"{RELEASE}-llm"
ROUTER = f"{RELEASE}-router"
#: A paced step then takes over 0.2 s, so the eight long responses last over two minutes.
SLOWDOWN = 6
PACED = f"--set-json=groups.extraEnv={json.dumps([pace(SLOWDOWN)])}"
CLIENTS = ("--streams=40", "--shortest=600", "--longest=650")
#: the kinds of failover that are no failure
PLANNED = {"left", "operator"}


class _Fleet:
    def __init__(self, cluster: Cluster) -> None:
        self._deployed = Deployed(cluster)
        self._kubectl = cluster.kubectl
        #: the routers' failovers so far, by router, group and time; their histories are short
        self._failovers: dict[tuple[str, int, str], dict[str, Any]] = {}
        #: the longest time from a deletion until its pods were gone
        self.slowest_exit_s = 0.0

    def deploy(self) -> None:
        self._deployed.install(RELEASE, manifest_tag(), PACED)
        self._wait_until_whole()
        self._deployed.helm("test", RELEASE)

    def remove(self) -> None:
        self._deployed.remove(RELEASE)

    def clients(self) -> Streams:
        return self._deployed.streams(ROUTER, RELEASE, "handover-streams", CLIENTS)

    def delete_pods(self, count: int) -> None:
        """The busiest pod goes, and every other time the holder of its KV goes with it."""
        deleted = 0
        while deleted < count:
            statuses = {pod: self._deployed.status(pod) for pod in self._pods()}
            busiest = max(statuses, key=lambda pod: statuses[pod]["groups"][0]["running"])
            victims = [busiest]
            if deleted % 3 and deleted + 1 < count:
                victims += _holders(statuses[busiest])
            began = time.monotonic()
            self._kubectl("delete", "pod", *victims)
            exit_s = time.monotonic() - began
            self.slowest_exit_s = max(self.slowest_exit_s, exit_s)
            self._wait_until_whole()
            deleted += len(victims)
            print(f"deleted {' and '.join(victims)}, gone after {exit_s:.0f} s: {deleted} of {count}", flush=True)

    def drain_nodes(self) -> None:
        """Drain each node that has a pod. A router on it stays until its last response has ended."""
        for node in sorted({*self._deployed.pods(f"app={NAME}").values()}):
            self._note_failovers()
            self._kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data")
            self._kubectl("uncordon", node)
            self._wait_until_whole()

    def update(self) -> None:
        """Change the image, which replaces the pods and the routers at the same time."""
        old = [*self._pods(), *self._deployed.pods(f"app={ROUTER}")]
        self._deployed.install(RELEASE, NEXT, PACED)
        self._wait_until_whole()
        wait_for("the old pods to exit", lambda: not self._kubectl("get", "pods", "--ignore-not-found", *old))

    def failovers(self) -> list[dict[str, Any]]:
        self._note_failovers()
        return list(self._failovers.values())

    def _note_failovers(self) -> None:
        for router in self._deployed.pods(f"app={ROUTER}"):
            for failover in self._deployed.status(router)["failovers"]:
                self._failovers[router, failover["group"], failover["at"]] = failover

    def _wait_until_whole(self) -> None:
        def has_holder(pod: str) -> bool:
            return bool(_holders(self._deployed.status(pod)))

        self._deployed.wait()
        wait_for("each pod to have a holder", lambda: all(map(has_holder, self._pods())))
        self._note_failovers()

    def _pods(self) -> list[str]:
        return [*self._deployed.pods(f"app={NAME}")]


def _holders(status: dict[str, Any]) -> list[str]:
    """The names of the pods that get the KV of the pod with this status."""
    return [each["name"].partition(":")[0] for each in status["siblings"]["borrows_from"] if each["holds_kv"]]


def play(cluster: Cluster, deletions: int) -> bool:
    """Returns whether all responses were right, and all ends planned. Otherwise the pods stay, for their logs."""
    fleet = _Fleet(cluster)
    fleet.deploy()
    clients = fleet.clients()
    fleet.delete_pods(deletions)
    after_deletions = clients.result()
    exits = f"gone after at most {fleet.slowest_exit_s:.0f} s"
    print(f"handover: {deletions} deleted pods, {exits}: {after_deletions.output}", flush=True)
    fleet.drain_nodes()
    after_drains = clients.result()
    print(f"handover: drained nodes: {after_drains.output}", flush=True)
    fleet.update()
    after_update = clients.end()
    print(f"handover: a rolling update: {after_update.output}", flush=True)
    failovers = fleet.failovers()
    kinds = Counter(each["kind"] for each in failovers)
    counts = ("redirected", "restored_tokens", "recomputed_tokens")
    moved, restored, recomputed = (sum(each[name] for each in failovers) for name in counts)
    print(f"handover: the routers moved {moved} requests, in failovers of the kinds {kinds.most_common()}", flush=True)
    print(f"handover: {restored} of their tokens were restored, and {recomputed} recomputed", flush=True)
    has_lost_nothing = all(result.is_right for result in (after_deletions, after_drains, after_update))
    all_right = has_lost_nothing and moved > 0 and kinds.keys() <= PLANNED
    if all_right:
        fleet.remove()
    return all_right
