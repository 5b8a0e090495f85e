"""Tells from the exit statuses of an epoch's processes where a failure began, and whether it came from outside."""

from __future__ import annotations

import signal
from collections.abc import Mapping

from sglang_cpu import cgroups
from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE
from sglang_kevlar.core.evidence import FailureFacts, Site
from sglang_kevlar.runtime.processes.process import exit_status, is_ending

#: No fault of a process sends it one of these. SIGKILL may also come from the kernel's OOM killer.
_SIGNALS_FROM_OUTSIDE = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class ExitWatch:
    def __init__(self, pids: Mapping[str, int]) -> None:
        """``pids``: of an epoch that has just become ready, by name."""
        self._pids = pids
        self._oom_kills = cgroups.count_oom_kills()

    def examine(self) -> FailureFacts:
        """The result holds only if the supervisor has not reaped or killed any of the processes yet."""
        try:
            statuses = {name: exit_status(pid) or 0 for name, pid in self._pids.items() if is_ending(pid)}
        except OSError:  # descriptors have run out
            return FailureFacts()
        signals = {-status for status in statuses.values()}
        is_signalled = not signals.isdisjoint(_SIGNALS_FROM_OUTSIDE)
        is_killed = signal.SIGKILL in signals and not self._may_be_oom_kill()
        has_lost_supervisor = "supervisor" in statuses  # which kills the members
        site: Site = "detokenizer" if [*statuses] == ["detokenizer"] else "rank"
        has_lost_daemon = EXIT_WEIGHTS_GONE in statuses.values()  # a daemon sees no request
        is_from_outside = is_signalled or is_killed or has_lost_supervisor or has_lost_daemon
        # A signal comes first, because the other ranks exit when they lose that process.
        return FailureFacts(site, is_from_outside, exit_status=min(statuses.values(), default=None))

    def _may_be_oom_kill(self) -> bool:
        return self._oom_kills is None or cgroups.count_oom_kills() != self._oom_kills
