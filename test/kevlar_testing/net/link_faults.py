"""Decides which frames between two hosts are dropped or delayed, without a clock. ``wire.py`` applies the decisions."""

from __future__ import annotations

import random
from dataclasses import dataclass, fields


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The faults in one direction between two hosts. Times are in seconds."""

    #: all frames are dropped silently
    blocked: bool = False
    #: fraction of the frames that are dropped, 0 to 1
    drop: float = 0.0
    delay: float = 0.0
    #: the maximum random extra delay per frame; frames are not reordered
    jitter: float = 0.0

    def __post_init__(self) -> None:
        for field in fields(self):
            if not 0 <= getattr(self, field.name) < float("inf"):
                raise ValueError(f"{field.name} must not be negative or infinite: {getattr(self, field.name)}")
        if self.drop > 1:
            raise ValueError(f"drop is a share, 0 to 1: {self.drop}")


NONE = Faults()


class Path:
    """One direction between two hosts. Which frames are hit depends only on the seed and on the number of earlier
    frames that were sent under faults."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self.faults = NONE
        #: the arrival time of the previous frame
        self._last = 0.0
        #: the number of frames in flight
        self.in_flight = 0

    def enter(self, now: float) -> float | None:
        """Return the arrival time of a frame sent at ``now``, or None if it is dropped.

        The caller must call ``leave`` for each frame that gets an arrival time.
        """
        faults = self.faults
        if faults != NONE or self.in_flight:
            # Always draw both numbers, so that the other faults do not change which frames are dropped.
            drop, jitter = self._random.random(), self._random.random()
            if faults.blocked or drop < faults.drop:
                return None
            now = self._last = max(now + faults.delay + jitter * faults.jitter, self._last)
        self.in_flight += 1
        return now

    def leave(self) -> bool:
        """Return whether a frame that is due is delivered. A blocked path drops the frames in flight."""
        self.in_flight -= 1
        return not self.faults.blocked
