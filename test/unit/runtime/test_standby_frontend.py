"""The next frontend waits only where there is room, and is tried again less and less often when it ends by itself."""

from __future__ import annotations

import os
import resource
import sys
import time
from typing import Any

import pytest
from supervised_group import first_free_file

from sglang_kevlar.runtime.launcher import standby_frontend
from sglang_kevlar.runtime.launcher.standby_frontend import AGAIN, MOST, ROOM, StandbyFrontend, Started
from sglang_kevlar.runtime.processes.process import spawn
from sglang_kevlar.runtime.processes.status import StatusReader


def test_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    free, watched = [ROOM - 1], dict[int, Any]()

    def start(_: int) -> Started:
        status = StatusReader()
        os.close(status.writer)
        return Started(spawn("frontend", [sys.executable, "-c", ""]), status, None)

    monkeypatch.setattr(standby_frontend.cgroups, "available_memory", lambda: free[0])
    waiting = StandbyFrontend(start, watched.__setitem__, watched.pop)
    waiting.make()
    assert not waiting.pids and AGAIN - 1 < waiting.due - time.monotonic() <= AGAIN
    free[0] = ROOM
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (first_free_file(os.getpid()), limit[1]))
    try:
        waiting.make()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)
    assert not waiting.pids and AGAIN - 1 < waiting.due - time.monotonic() <= AGAIN
    pauses = []
    for _ in range(8):
        waiting.make()
        assert waiting.pids
        ((pidfd, on_exit),) = watched.items()
        os.waitid(os.P_PIDFD, pidfd, os.WEXITED | os.WNOWAIT)
        on_exit()
        pauses.append(round(waiting.due - time.monotonic()))
    assert not watched and pauses == [min(AGAIN * 2**n, MOST) for n in range(8)]
    waiting.end()
    waiting.plan()
    assert waiting.due == float("inf")
