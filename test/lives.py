"""Lives of worker groups for tests, in any state."""

from __future__ import annotations

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import EpochWatch
from sglang_kevlar.core.group_lifecycle import GroupLife, KnownGroup, State

ARGS = KevlarArgs()


def begin(known: KnownGroup, epoch: int = 1, state: State = "joining", weights: str = "") -> GroupLife:
    """The next life of a group, up to this state."""
    life = known.life = GroupLife(known, epoch, EpochWatch(ARGS, 0.0))
    life.weights = weights
    for wanted, step in (("joining", life.become_ready), ("resting", life.join), ("serving", life.serve)):
        if life.state != state:
            step()
        assert life.state == state or life.state == wanted
    return life


def life(group: int = 0, epoch: int = 1, state: State = "joining", weights: str = "") -> GroupLife:
    return begin(KnownGroup(group, "active", ARGS), epoch, state, weights)
