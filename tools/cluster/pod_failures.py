"""Decide from the status of pods whether waiting for them is futile."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, NamedTuple

#: A container may exit once or twice without a fault of its own: frontends refuse worker groups during a rollout.
MAX_CRASHES = 3
#: Seconds after a pod's start for which its containers may wait, by the kubelet's reason. The kubelet retries, and on a
#: busy machine its first attempt can time out. A missing volume or network shows only as `ContainerCreating`.
CREATION_TIMEOUTS_S = {
    "InvalidImageName": 0,
    "ErrImageNeverPull": 0,
    "ErrImagePull": 30,
    "ImagePullBackOff": 30,
    "CreateContainerConfigError": 30,
    "CreateContainerError": 30,
    "RunContainerError": 30,
    "ContainerCreating": 180,
}
#: How the kubelet reports containers that were lost with their node.
NODE_LOSS_REASONS = ("Unknown", "ContainerStatusUnknown")


class PodFailure(NamedTuple):
    pod: str
    container: str
    #: completes a sentence that begins with the container
    description: str


def find_startup_failure(pods: Iterable[Mapping[str, Any]], now: datetime) -> PodFailure | None:
    """The first container that keeps crashing or cannot be created, among the items of `kubectl get pods -o json`.

    Failures that scenarios inject do not count: pods that are being deleted, and containers lost with their node.
    """
    for pod in pods:
        status = pod.get("status", {})
        if "deletionTimestamp" in pod["metadata"] or "startTime" not in status:
            continue
        age_s = (now - datetime.fromisoformat(status["startTime"])).total_seconds()
        for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
            if description := _crash_loop(container) or _creation_failure(container, age_s):
                return PodFailure(pod["metadata"]["name"], container["name"], description)
    return None


def _crash_loop(container: Mapping[str, Any]) -> str | None:
    state = container["state"]
    backs_off = state.get("waiting", {}).get("reason") == "CrashLoopBackOff"
    ended = (container["lastState"] if backs_off else state).get("terminated")
    crashes = container["restartCount"] + 1
    if ended is None or container["ready"] or ended.get("reason") in NODE_LOSS_REASONS or crashes < MAX_CRASHES:
        return None
    cause = f"exit code {ended['exitCode']}, {ended.get('reason', 'no reason given')}"
    # A command that cannot be executed writes no log.
    detail = f": {ended.get('message', '')}" if ended.get("reason") == "StartError" else ""
    return f"has crashed {crashes} times ({cause}){detail}"


def _creation_failure(container: Mapping[str, Any], pod_age_s: float) -> str | None:
    waiting = container["state"].get("waiting", {})
    timeout_s = CREATION_TIMEOUTS_S.get(waiting.get("reason", ""))
    # The age of the pod says nothing about a container that is created again after its node was off.
    if timeout_s is None or pod_age_s < timeout_s or _was_lost_with_node(container):
        return None
    return f"cannot be created ({waiting['reason']}): {waiting.get('message', 'see the events')}"


def _was_lost_with_node(container: Mapping[str, Any]) -> bool:
    return container["lastState"].get("terminated", {}).get("reason") in NODE_LOSS_REASONS
