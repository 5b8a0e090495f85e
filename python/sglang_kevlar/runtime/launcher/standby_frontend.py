"""Keeps the next frontend ready while the present one serves.

Most of a frontend's start is the import of SGLang, during which clients find nobody. So another process does that
ahead, and then waits until the present frontend has died. With several frontends nobody waits: the others answer.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from typing import NamedTuple

from sglang_cpu import cgroups
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.launcher.output import FrontendOutput
from sglang_kevlar.runtime.processes.process import Child
from sglang_kevlar.runtime.processes.status import StatusReader

#: seconds between the start of a frontend and that of the next one, so that the groups start first
AFTER = 30.0
#: seconds until another try when there was no room, and at most when the process has ended
AGAIN, MOST = 60.0, 3600.0
#: Bytes that have to be free. Such a process takes a third of that.
ROOM = 2 << 30


class Started(NamedTuple):
    """A process of the launcher."""

    child: Child
    status: StatusReader
    #: of a frontend or gateway
    output: FrontendOutput | None


class StandbyFrontend:
    def __init__(
        self,
        start: Callable[[int], Started],
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], object],
    ) -> None:
        """``start`` starts a frontend that serves when it can read a byte from this descriptor."""
        self._start, self._watch, self._unwatch = start, watch, unwatch
        self._started: Started | None = None
        #: the pipe from which it reads
        self._turn = -1
        self._is_wanted = True
        self._ended = Backoff(AGAIN, MOST)
        #: when `make` is to be called
        self.due = float("inf")

    @property
    def pids(self) -> set[int]:
        return set() if self._started is None else {self._started.child.pid}

    def plan(self) -> None:
        """The present frontend has started."""
        self._make_in(AFTER)

    def _make_in(self, seconds: float) -> None:
        if self._is_wanted and self._started is None:
            self.due = time.monotonic() + seconds

    def make(self) -> None:
        self.due = float("inf")
        # There may be no room for another process, nor for another open file.
        with contextlib.suppress(OSError):
            if cgroups.available_memory() >= ROOM:
                self._started = self._start_waiting()
        if self._started is None:
            self._make_in(AGAIN)
        else:
            self._watch(self._started.child.pidfd, self._on_exit)

    def _start_waiting(self) -> Started:
        """Raises OSError."""
        reader, self._turn = os.pipe()
        try:
            return self._start(reader)
        except OSError:
            os.close(self._turn)
            raise
        finally:
            os.close(reader)

    def take(self) -> Started | None:
        """Let it serve. None if there is none."""
        self.due = float("inf")
        if self._started is None or self._started.child.ended():
            return None
        started, self._started = self._started, None
        self._unwatch(started.child.pidfd)
        with contextlib.suppress(BrokenPipeError):  # it has just died, which the caller will see
            os.write(self._turn, b"1")
        os.close(self._turn)
        return started

    def _on_exit(self) -> None:
        assert self._started is not None
        child, status, output = self._started
        self._unwatch(child.pidfd)
        child.reap()
        status.close()
        os.close(self._turn)
        if output is not None:
            output.end()
        self._started = None
        self._make_in(self._ended.failed(0.0))

    def end(self) -> None:
        """None is needed, now or later."""
        self._is_wanted, self.due = False, float("inf")
        if self._started is not None:
            self._started.child.kill()
