"""Builds a worker group's lifecycle in any state."""

from __future__ import annotations

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import EpochWatch
from sglang_kevlar.core.group_lifecycle import GroupLifecycle, KnownGroup, State

ARGS = KevlarArgs()


def begin(known: KnownGroup, epoch: int = 1, state: State = "joining", weights: str = "") -> GroupLifecycle:
    """Start a new epoch of a group, and advance its lifecycle to ``state``."""
    lifecycle = known.lifecycle = GroupLifecycle(known, epoch, EpochWatch(ARGS, 0.0))
    lifecycle.weights = weights
    for wanted, step in (
        ("joining", lifecycle.become_ready),
        ("out_of_rotation", lifecycle.join),
        ("serving", lifecycle.serve),
    ):
        if lifecycle.state != state:
            step()
        assert lifecycle.state == state or lifecycle.state == wanted
    return lifecycle


def lifecycle(group: int = 0, epoch: int = 1, state: State = "joining", weights: str = "") -> GroupLifecycle:
    return begin(KnownGroup(group, "active", ARGS), epoch, state, weights)
