"""Logs what the startup still waits for, so that the log is never silent for long."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sglang_kevlar.core import clock

#: The time between two lines is half of the time so far, within these bounds.
LOG_INTERVAL_S = 10.0
MAX_LOG_INTERVAL_S = 60.0


class StartupProgress:
    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._began = 0.0
        #: when to call `poll` at the latest (monotonic time)
        self.due = float("inf")

    def begin(self, what: str) -> None:
        """Announce a startup stage that may take long."""
        self._log(what)
        self._began = clock.monotonic()
        self.due = self._began + LOG_INTERVAL_S

    def poll(self, late: Sequence[str]) -> None:
        """``late``: what is not ready yet; empty when the startup is complete."""
        now = clock.monotonic()
        if not late:
            self.due = float("inf")
        elif now >= self.due:
            elapsed_s = now - self._began
            self.due = now + min(max(LOG_INTERVAL_S, elapsed_s / 2), MAX_LOG_INTERVAL_S)
            self._log(f"not ready after {elapsed_s:.0f} s: {', '.join(late)}")
