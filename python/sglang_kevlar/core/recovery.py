"""The ladder of recoveries: how a worker group returns to service after its epoch has ended. Nothing here does I/O.

A group takes the fastest method that has no obstacle. If that method fails or runs out of time, it gets an obstacle,
and the choice is made again. New processes have none.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

#: the optional feature (`upstream.contract.OPTIONAL`)
RESET = "reset"
#: For this long after a reset, a failure may be due to state that the reset has missed. The ranks count as *worn*.
PROBATION_S = 600.0

Method = Literal["standby", "reset", "reform", "new_processes"]
#: a label of the metrics
Reason = Literal[
    "off",
    "unsupported",
    "unavailable",
    "circuit_breaker",
    "operator",
    "failure_type",
    "in_layers",
    "device",
    "device_memory",
    "feature",
    "changed_state",
    "ranks_differ",
    "probation",
    "canary",
    "corruption",
    "failed_start",
]
#: in prose
METHOD_NAMES: dict[Method, str] = {
    "standby": "warm standby",
    "reset": "reset",
    "reform": "re-forming",
    "new_processes": "new processes",
}


class Probation(NamedTuple):
    """Where an epoch stands in the probation of its group's last reset. Only the supervisor counts that down."""

    remaining_s: float = 0.0
    #: whether the epoch runs in the processes that were reset
    was_reset: bool = False

    @property
    def worn_s(self) -> float:
        return self.remaining_s if self.was_reset else 0.0


class Obstacle(msgspec.Struct, frozen=True):
    """Why a method does not apply."""

    reason: Reason
    #: a clause for the operator
    text: str


OFF = Obstacle("off", "it is off")
OPERATOR = Obstacle("operator", "an operator has asked for a restart")

#: None for a method that applies. The fastest comes first.
Obstacles = dict[Method, Obstacle | None]
_FAST_METHODS: tuple[Method, ...] = ("standby", "reset", "reform")


class Recovery(msgspec.Struct, frozen=True):
    method: Method
    #: the obstacle of the fastest method that is not off, or "off"; empty for the fastest method of all
    reason: Reason | Literal[""] = ""
    #: the obstacles of the faster methods that are not off
    explanation: str = ""


def choose_recovery(obstacles: Obstacles) -> Recovery:
    method: Method = "new_processes"
    passed_over: dict[Method, Obstacle] = {}
    for each in _FAST_METHODS:
        obstacle = obstacles.get(each, OFF)
        if obstacle is None:
            method = each
            break
        passed_over[each] = obstacle
    if not passed_over:
        return Recovery(method)
    relevant = {each: obstacle for each, obstacle in passed_over.items() if obstacle.reason != "off"}
    reason = next((obstacle.reason for obstacle in relevant.values()), OFF.reason)
    explanation = "; ".join(f"no {METHOD_NAMES[each]}: {obstacle.text}" for each, obstacle in relevant.items())
    return Recovery(method, reason, explanation)


def after_failed_start(obstacles: Obstacles, cause: str) -> Obstacles:
    """The chosen method has not made the group ready, so only new processes are left."""
    failed = Obstacle("failed_start", f"the group did not become ready: {cause[:300]}")
    return {method: obstacle or failed for method, obstacle in obstacles.items()}
