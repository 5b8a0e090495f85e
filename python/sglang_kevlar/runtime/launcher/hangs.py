"""Finds processes whose loop stands still. The launcher ends them, and starts the next ones.

These are frontends, gateways, and on the later hosts of a group its supervisors. Frontends and gateways watch all other
processes in the same way (`runtime.monitor.group_monitor`).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure_detection import SUPERVISOR_HANGS, EpochWatch
from sglang_kevlar.core.group_messages import ProcessRef
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch, observe
from sglang_kevlar.runtime.processes.process import Child

#: seconds between two looks, and how many of them the time between two looks counts at most
LOOK = 1.0
#: The loop of a frontend may stand still for so many seconds, if --hang-timeout is less: a rank that is given up costs
#: its requests a moment, and a frontend costs its clients their connections.
LEAST = 10.0


class _Watched:
    def __init__(self, child: Child, page: str) -> None:
        self.page = page
        self.process = ProcessWatch(ProcessRef(child.name, *child.identity), page)
        self.evidence: EpochWatch | None = None


class LoopWatch:
    def __init__(self, paths: Paths, kevlar: KevlarArgs, supervisors: bool) -> None:
        """``supervisors``: whether these are supervisors, and not frontends or gateways."""
        self._paths = paths
        self._args = KevlarArgs(hang_timeout=SUPERVISOR_HANGS if supervisors else max(LEAST, kevlar.hang_timeout))
        self._watched: dict[Child, _Watched] = {}
        #: when `look` is to be called again
        self.next_look = 0.0

    def look(self, running: Iterable[Child], now: float) -> list[tuple[Child, float]]:
        """The processes in ``running`` that hang, each with the seconds since its loop turned."""
        self.next_look = now + until_next(now, LOOK)
        found = []
        for child in running:
            try:
                watched = self._watched.get(child) or self._watch(child)
            except OSError:
                continue  # it has just ended, or there is no room for another file; the next look tries again
            watched.evidence = watched.evidence or EpochWatch(self._args, now, LOOK)
            seen, _ = observe([watched.process], self._args, now)
            # A process that was stopped by a signal is no more than silent. One with a debugger is given minutes.
            loss = watched.evidence.observe(Observation(seen.beats, cpu=seen.cpu, traced=seen.traced), now)
            if loss is not None:
                found.append((child, now - loss.since))
                watched.evidence = None  # if the process does not end at once, it is told again, but not in each look
        return found

    def _watch(self, child: Child) -> _Watched:
        watched = self._watched[child] = _Watched(child, self._paths.loop_heartbeat(child.pid))
        return watched

    def ended(self, child: Child) -> None:
        if (watched := self._watched.pop(child, None)) is not None:
            watched.process.close()
            with contextlib.suppress(FileNotFoundError):
                os.unlink(watched.page)
