"""When `tools/cluster` stops waiting for pods."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from cluster.pod_failures import PodFailure, find_startup_failure

NOW = datetime(2026, 1, 1, tzinfo=UTC)
RUNNING: dict[str, Any] = {"running": {}}
CRASHED = {"terminated": {"exitCode": 1, "reason": "Error"}}
LOST_WITH_NODE = {"terminated": {"exitCode": 255, "reason": "Unknown"}}
BACKING_OFF = {"waiting": {"reason": "CrashLoopBackOff"}}
CREATING = {"waiting": {"reason": "ContainerCreating"}}
NO_SECRET = {"waiting": {"reason": "CreateContainerConfigError", "message": 'secret "key" not found'}}


def pod(
    state: dict[str, Any], last: dict[str, Any] | None = None, restarts: int = 0, age_s: int = 600, **metadata: str
) -> dict[str, Any]:
    container = {"name": "group", "state": state, "lastState": last or {}, "restartCount": restarts, "ready": False}
    started = f"{NOW - timedelta(seconds=age_s):%Y-%m-%dT%H:%M:%SZ}"
    return {"metadata": {"name": "a", **metadata}, "status": {"startTime": started, "containerStatuses": [container]}}


@pytest.mark.parametrize(
    ("failing", "description"),
    [
        (pod(BACKING_OFF, CRASHED, restarts=2), "has crashed 3 times (exit code 1, Error)"),
        (pod(CRASHED, CRASHED, restarts=2), "has crashed 3 times (exit code 1, Error)"),
        (
            pod({"terminated": {"exitCode": 128, "reason": "StartError", "message": "no python"}}, restarts=2),
            "has crashed 3 times (exit code 128, StartError): no python",
        ),
        (pod(NO_SECRET, age_s=30), 'cannot be created (CreateContainerConfigError): secret "key" not found'),
        (pod(CREATING, age_s=180), "cannot be created (ContainerCreating): see the events"),
    ],
)
def test_a_container_that_cannot_start_is_reported(failing: dict[str, Any], description: str) -> None:
    assert find_startup_failure([pod(RUNNING, name="b"), failing], NOW) == PodFailure("a", "group", description)


HARMLESS = {
    "not scheduled yet": {"metadata": {"name": "a"}, "status": {"phase": "Pending"}},
    "being created": pod(CREATING, age_s=60),
    "first attempt to create it timed out": pod(NO_SECRET, age_s=5),
    "loading the model": pod(RUNNING),
    "refused during a rollout": pod(BACKING_OFF, CRASHED, restarts=1),
    "running after earlier crashes": pod(RUNNING, CRASHED, restarts=5),
    "killed by a deletion": pod(CRASHED, CRASHED, restarts=5, deletionTimestamp="2026-01-01T00:00:00Z"),
    "lost with its node": pod(BACKING_OFF, LOST_WITH_NODE, restarts=5),
    "created again after its node was off": pod(CREATING, LOST_WITH_NODE, restarts=1),
}


@pytest.mark.parametrize("situation", HARMLESS)
def test_slow_starts_and_injected_failures_are_not_reported(situation: str) -> None:
    assert find_startup_failure([HARMLESS[situation]], NOW) is None
