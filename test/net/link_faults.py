"""What happens to frames between two hosts: decided here, without a clock; done in ``wire.py``."""

from __future__ import annotations

import random
from dataclasses import dataclass, fields


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Of one direction between two hosts. Times are seconds."""

    #: all frames are dropped silently
    blocked: bool = False
    #: share of the frames that are lost, 0 to 1
    drop: float = 0.0
    delay: float = 0.0
    #: up to so much more, for each frame; it keeps their order
    jitter: float = 0.0

    def __post_init__(self) -> None:
        for field in fields(self):
            if not 0 <= getattr(self, field.name) < float("inf"):
                raise ValueError(f"{field.name} must not be negative or infinite: {getattr(self, field.name)}")
        if self.drop > 1:
            raise ValueError(f"drop is a share, 0 to 1: {self.drop}")


NONE = Faults()


class Path:
    """One direction between two hosts. Which frames are hit depends on the seed, and on how many came before while
    there were faults, only."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self.faults = NONE
        #: when the frame before arrives
        self._last = 0.0
        #: how many frames are on their way
        self.in_flight = 0

    def enter(self, now: float) -> float | None:
        """When a frame that enters now arrives; None: it is lost. Each that has a time needs its ``leave``."""
        faults = self.faults
        if faults != NONE or self.in_flight:
            # Always two: which frames are dropped does not change with the other faults.
            drop, jitter = self._random.random(), self._random.random()
            if faults.blocked or drop < faults.drop:
                return None
            now = self._last = max(now + faults.delay + jitter * faults.jitter, self._last)
        self.in_flight += 1
        return now

    def leave(self) -> bool:
        """A frame is at its end: whether it arrives. A blocked path has lost what was on its way."""
        self.in_flight -= 1
        return not self.faults.blocked
