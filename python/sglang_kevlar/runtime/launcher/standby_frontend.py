"""Keeps a standby frontend ready while the current frontend serves.

Most of a frontend's startup is the import of SGLang, during which clients cannot connect. The standby does the import
in advance, and is promoted when the current frontend exits. A launch with several frontends has no standby, because the
others keep serving.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import NamedTuple

from sglang_cpu import cgroups
from sglang_kevlar.core import clock
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.launcher.output import FrontendOutput
from sglang_kevlar.runtime.processes.process import Child
from sglang_kevlar.runtime.processes.status import StatusReader

#: delay between a frontend's readiness and the start of its standby, so that the groups start first
START_DELAY_S = 30.0
#: delay of a retry when capacity was lacking; after a standby has exited, it grows exponentially up to the maximum
RETRY_DELAY_S, MAX_RETRY_DELAY_S = 60.0, 3600.0
#: free memory that is required to start a standby, which uses a third of it
MIN_FREE_BYTES = 2 << 30


class Started(NamedTuple):
    """A process of the launcher."""

    child: Child
    status: StatusReader
    #: only for a frontend or gateway
    output: FrontendOutput | None


class StandbyFrontend:
    def __init__(
        self,
        start: Callable[[int], Started],
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], object],
    ) -> None:
        """``start`` starts a frontend that serves once it can read a byte from the given descriptor. ``watch`` and
        ``unwatch`` add and remove a descriptor's handler in the launcher's loop.
        """
        self._start, self._watch, self._unwatch = start, watch, unwatch
        self._started: Started | None = None
        #: write end of the pipe that the standby waits on
        self._promotion_fd = -1
        self._is_wanted = True
        self._backoff = Backoff(RETRY_DELAY_S, MAX_RETRY_DELAY_S)
        #: when to call `spawn`
        self.due = float("inf")

    @property
    def pids(self) -> set[int]:
        return set() if self._started is None else {self._started.child.pid}

    def schedule(self) -> None:
        """Schedule a standby. Called when the current frontend is ready."""
        self._spawn_in(START_DELAY_S)

    def _spawn_in(self, seconds: float) -> None:
        if self._is_wanted and self._started is None:
            self.due = clock.monotonic() + seconds

    def spawn(self) -> None:
        self.due = float("inf")
        # Processes or file descriptors may have run out.
        with contextlib.suppress(OSError):
            if cgroups.available_memory() >= MIN_FREE_BYTES:
                self._started = self._start_waiting()
        if self._started is None:
            self._spawn_in(RETRY_DELAY_S)
        else:
            self._watch(self._started.child.exit_fd, self._on_exit)

    def _start_waiting(self) -> Started:
        """Raises OSError."""
        reader, self._promotion_fd = os.pipe()
        try:
            return self._start(reader)
        except OSError:
            os.close(self._promotion_fd)
            raise
        finally:
            os.close(reader)

    def promote(self) -> Started | None:
        """Let the standby serve, and return it. None if there is no standby."""
        self.due = float("inf")
        if self._started is None or self._started.child.ended():
            return None
        started, self._started = self._started, None
        self._unwatch(started.child.exit_fd)
        with contextlib.suppress(BrokenPipeError):  # the standby has just exited; the caller will notice
            os.write(self._promotion_fd, b"1")
        os.close(self._promotion_fd)
        return started

    def _on_exit(self) -> None:
        assert self._started is not None
        child, status, output = self._started
        self._unwatch(child.exit_fd)
        child.reap()
        status.close()
        os.close(self._promotion_fd)
        if output is not None:
            output.end()
        self._started = None
        self._spawn_in(self._backoff.failed(0.0))

    def end(self) -> None:
        """Kill the standby, and never start another."""
        self._is_wanted, self.due = False, float("inf")
        if self._started is not None:
            self._started.child.kill()
