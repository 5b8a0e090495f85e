"""Says what a start still waits for, so that the log is never silent for long."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

#: seconds between two lines
EVERY = 10.0


class StartupProgress:
    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._began = 0.0
        #: when to call `look` at the latest (monotonic time)
        self.due = float("inf")

    def begin(self, what: str) -> None:
        """A part of the start begins that may take long."""
        self._say(what)
        self._began = time.monotonic()
        self.due = self._began + EVERY

    def look(self, late: Sequence[str]) -> None:
        """``late``: what is not ready yet; empty when the start is over."""
        now = time.monotonic()
        if not late:
            self.due = float("inf")
        elif now >= self.due:
            self.due = now + EVERY
            self._say(f"not ready after {now - self._began:.0f} s: {', '.join(late)}")
