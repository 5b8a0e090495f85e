"""docker/kubernetes/siblings/deployment.yaml goes through kills of ranks, a scale-up and a rolling update.

Clients use its Service, retry nothing, and keep their connections, so a pod without a replica still gets new requests.
A restart lasts until the pod has left the Service, and siblings have taken all its requests.
"""

from __future__ import annotations

import itertools
import json
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import yaml
from deployed import Deployed, Streams
from images import DROP_IN, ROOT
from probe_sets import LOADED, PORT
from services import until
from whole_cluster import Cluster

from sglang_cpu import pacing

MANIFEST = ROOT / "docker/kubernetes/siblings/deployment.yaml"
NAME = "llm"
DEPLOYMENT = f"deployment/{NAME}"
#: For the tiny model. As on a GPU, there is no warm standby, so each restart loads the weights.
FLAGS = ("--dtype=float32", "--max-total-tokens=20000", "--sleep-on-idle", "--next-epoch=off")
#: Pods with and without this flag do not lend to each other.
OTHER_FLAG = "--context-length=2048"
CLIENTS = ("--streams=15", "--longest=200")
TIMEOUT_S = 300
POLL_INTERVAL_S = 1


def pace(slowdown: int) -> dict[str, str]:
    """The variable that paces an engine, so that responses last seconds and the ranks mostly sleep."""
    return {"name": pacing.VARIABLE, "value": f"slowdown={slowdown},load_s=0.1"}


def use_tiny_model(deployment: dict[str, Any], slowdown: int = 3) -> None:
    """Adapt the Deployment of `MANIFEST` to this cluster."""
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    container["image"] = f"sglang-kevlar:{DROP_IN}"
    container["args"] += FLAGS
    container["env"].append(pace(slowdown))
    container["resources"] = {"requests": {"memory": "1Gi"}, "limits": {"memory": "3Gi"}}


class _Fleet:
    def __init__(self, cluster: Cluster) -> None:
        self._deployed, self._kubectl = Deployed(cluster), cluster.kubectl
        self._kills: Counter[str] = Counter()

    def deploy(self) -> None:
        deployment, *services = yaml.safe_load_all(MANIFEST.read_text())
        use_tiny_model(deployment)
        self._kubectl("apply", "-f", "-", given=yaml.safe_dump_all([deployment, *services]))
        self._deployed.wait()

    def remove(self) -> None:
        self._kubectl("delete", "-f", MANIFEST, "--cascade=foreground")

    def clients(self) -> Streams:
        return self._deployed.streams(NAME, NAME, "sibling-streams", CLIENTS)

    def kill_ranks(self, count: int) -> None:
        for _ in range(count):
            self._kill_rank(self._pods())

    def scale_up(self) -> None:
        self._deployed.scale(DEPLOYMENT, len(self._pods()) + 1)

    def update_flags(self) -> None:
        """Two ranks are killed while pods of both kinds serve."""
        old = self._pods()
        patch = [{"op": "add", "path": "/spec/template/spec/containers/0/args/-", "value": OTHER_FLAG}]
        self._kubectl("patch", DEPLOYMENT, "--type=json", "--patch", json.dumps(patch))
        wait_for("the first pod with the new flag", lambda: {*self._pods()} - {*old})
        self._kubectl("rollout", "pause", DEPLOYMENT)
        wait_for("that pod to serve", lambda: all(map(self._is_ready, self._pods())))
        for _ in range(2):
            self._kill_rank(old)
        self._kubectl("rollout", "resume", DEPLOYMENT)
        self._deployed.wait()
        wait_for("the old pods to exit", lambda: not self._kubectl("get", "pods", "--ignore-not-found", *old))

    def _kill_rank(self, pods: list[str]) -> None:
        """In one of ``pods``, which are those with equal flags."""
        victim, rank = self._choose_victim(pods)
        self._kills[victim] += 1
        began = time.monotonic()
        self._execute(victim, "kill", "-KILL", rank)
        wait_for(f"pod {victim} to leave the Service", lambda: not self._is_ready(victim))
        status = self._status(victim)
        borrowed = status["failovers"][-1].get("borrowed", {})
        lenders = {name.partition(":")[0] for name in borrowed}
        if not lenders or not lenders <= {*pods}:
            raise SystemExit(f"error: pod {victim} has borrowed from {sorted(lenders)}; its siblings are {pods}")
        wait_for(f"siblings to take all requests of pod {victim}", lambda: not self._status(victim)["held"])
        self._execute(victim, "rm", LOADED)
        wait_for(f"pod {victim} to return", lambda: self._is_ready(victim))
        if self._of_pod(victim, ".status.containerStatuses[0].restartCount") != "0":
            raise SystemExit(f"error: the container of pod {victim} was replaced")
        outcome = f"was back after {time.monotonic() - began:.0f} s; siblings ran {sum(borrowed.values())} requests"
        print(f"kill {self._kills.total()}: pod {victim} {outcome}", flush=True)

    def _choose_victim(self, pods: list[str]) -> tuple[str, int]:
        """A pod with requests and with all its siblings, and its rank. The pods take turns."""
        deadline = time.monotonic() + TIMEOUT_S
        for pod in itertools.cycle(sorted(pods, key=self._kills.__getitem__)):
            status = self._status(pod)
            (group,) = status["groups"]
            lenders = [each for each in status["siblings"]["borrows_from"] if each["reason"] is None]
            if group["running"] and len(lenders) == len(pods) - 1:
                return pod, group["pids"]["ranks"][0]
            if time.monotonic() > deadline:
                break
            time.sleep(POLL_INTERVAL_S)
        raise SystemExit(f"error: none of {pods} has requests and all its siblings")

    def _pods(self) -> list[str]:
        return [*self._deployed.pods(f"app={NAME}")]

    def _of_pod(self, pod: str, path: str) -> str:
        return self._kubectl("get", "pod", pod, f"--output=jsonpath={{{path}}}")

    def _is_ready(self, pod: str) -> bool:
        return self._of_pod(pod, '.status.conditions[?(@.type=="Ready")].status') == "True"

    def _status(self, pod: str) -> dict[str, Any]:
        return json.loads(self._execute(pod, "wget", "-qO-", f"http://127.0.0.1:{PORT}/kevlar/status"))

    def _execute(self, pod: str, *command: object) -> str:
        return self._kubectl("exec", pod, "--", "/busybox", *command)


def wait_for(what: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
    def holds() -> object:
        time.sleep(POLL_INTERVAL_S)
        return condition()

    until(what, holds, timeout_s)


STEPS: dict[str, Callable[[_Fleet], None]] = {
    "6 kills in three pods": lambda fleet: fleet.kill_ranks(6),
    "a rolling update to other flags, with 2 kills": _Fleet.update_flags,
    "14 kills in the new pods": lambda fleet: fleet.kill_ranks(14),
    "a scale-up": _Fleet.scale_up,
    "8 kills in four pods": lambda fleet: fleet.kill_ranks(8),
}


def play(cluster: Cluster) -> bool:
    """Returns whether all responses were complete and correct. Otherwise the pods stay, for their logs."""
    fleet, all_right = _Fleet(cluster), True
    fleet.deploy()
    for about, step in STEPS.items():
        clients = fleet.clients()  # new ones, because only new connections reach new pods
        step(fleet)
        is_right, output = clients.end()
        all_right &= is_right
        print(f"siblings: {about}: {output}", flush=True)
    if all_right:
        fleet.remove()
    return all_right
