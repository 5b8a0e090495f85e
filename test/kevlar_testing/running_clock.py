"""A clock for tests with threads and no event loop. `event_loops` has the clocks of async tests."""

from __future__ import annotations

import threading
import time

#: The most that passes between two readings. The code under test must read the clock more often than this.
MAX_STEP_S = 0.05


class RunningClock:
    """Replaces ``clock.monotonic``. It follows the wall clock, except while the process is stopped or starved of CPU.

    So a pause of the test process expires no timeout that the test's own threads would have met.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._now = self._read_at = time.monotonic()

    def __call__(self) -> float:
        with self._lock:
            wall = time.monotonic()
            self._now += min(wall - self._read_at, MAX_STEP_S)
            self._read_at = wall
            return self._now
