"""Detects processes whose event loop has stalled, so that the launcher can kill and restart them.

It covers frontends, gateways, and the supervisors on follower nodes. Frontends and gateways monitor all other processes
by the same method (`runtime.monitor.group_monitor`).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure_detection import SUPERVISOR_TIMEOUT_S, EpochWatch
from sglang_kevlar.core.group_messages import ProcessRef
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.ticks import until_next
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch, observe
from sglang_kevlar.runtime.processes.process import Child

#: the time between two polls, which is also the most that one interval counts towards a hang
POLL_INTERVAL_S = 1.0
#: Lower bound of --hang-timeout for a frontend. Killing a rank only stalls its requests, but killing a frontend drops
#: its clients' connections.
MIN_HANG_TIMEOUT_S = 10.0


class _Watched:
    def __init__(self, child: Child, page: str) -> None:
        self.page = page
        self.process = ProcessWatch(ProcessRef(child.name, *child.identity), page)
        self.evidence: EpochWatch | None = None


class LoopWatch:
    def __init__(self, paths: Paths, kevlar: KevlarArgs, supervisors: bool) -> None:
        """``supervisors``: see `expect`."""
        self._paths = paths
        self._frontend_timeout = max(MIN_HANG_TIMEOUT_S, kevlar.hang_timeout)
        self._watched: dict[Child, _Watched] = {}
        #: when to call `poll` next
        self.next_poll = 0.0
        self.expect(supervisors)

    def expect(self, supervisors: bool) -> None:
        """``supervisors``: whether the next processes to monitor are supervisors rather than frontends or gateways."""
        self._args = KevlarArgs(hang_timeout=SUPERVISOR_TIMEOUT_S if supervisors else self._frontend_timeout)

    def poll(self, running: Iterable[Child], now: float) -> list[tuple[Child, float]]:
        """The processes in ``running`` that hang, each with the seconds since its last loop iteration."""
        self.next_poll = now + until_next(now, POLL_INTERVAL_S)
        found = []
        for child in running:
            try:
                watched = self._watched.get(child) or self._watch(child)
            except OSError:
                continue  # the process has just exited, or descriptors have run out; the next poll retries
            watched.evidence = watched.evidence or EpochWatch(self._args, now, POLL_INTERVAL_S)
            seen, _ = observe([watched.process], self._args, now)
            # A process stopped by a signal merely counts as silent. One under a debugger gets minutes.
            loss = watched.evidence.observe(Observation(seen.beats, cpu=seen.cpu, traced=seen.traced), now)
            if loss is not None:
                found.append((child, now - loss.since))
                watched.evidence = None  # a process that survives is reported again, but not in every poll
        return found

    def _watch(self, child: Child) -> _Watched:
        watched = self._watched[child] = _Watched(child, self._paths.loop_heartbeat(child.pid))
        return watched

    def ended(self, child: Child) -> None:
        if (watched := self._watched.pop(child, None)) is not None:
            watched.process.close()
            with contextlib.suppress(FileNotFoundError):
                os.unlink(watched.page)
