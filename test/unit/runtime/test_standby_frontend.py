"""A standby frontend starts only with enough free memory, and is restarted with exponential backoff."""

from __future__ import annotations

import os
import resource
import select
import sys
import time
from typing import Any

import pytest

from kevlar_testing.fakes.supervised_group import first_free_file
from sglang_kevlar.runtime.launcher import standby_frontend
from sglang_kevlar.runtime.launcher.standby_frontend import (
    MAX_RETRY_DELAY_S,
    MIN_FREE_BYTES,
    RETRY_DELAY_S,
    StandbyFrontend,
    Started,
)
from sglang_kevlar.runtime.processes.process import spawn
from sglang_kevlar.runtime.processes.status import StatusReader


def test_standby_frontend_waits_for_resources_and_restarts_with_capped_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    free, watched = [MIN_FREE_BYTES - 1], dict[int, Any]()

    def start(_: int) -> Started:
        status = StatusReader()
        os.close(status.writer)
        return Started(spawn("frontend", [sys.executable, "-c", ""]), status, None)

    monkeypatch.setattr(standby_frontend.cgroups, "available_memory", lambda: free[0])
    waiting = StandbyFrontend(start, watched.__setitem__, watched.pop)
    waiting.spawn()
    assert not waiting.pids and RETRY_DELAY_S - 1 < waiting.due - time.monotonic() <= RETRY_DELAY_S
    free[0] = MIN_FREE_BYTES
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (first_free_file(os.getpid()), limit[1]))
    try:
        waiting.spawn()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)
    assert not waiting.pids and RETRY_DELAY_S - 1 < waiting.due - time.monotonic() <= RETRY_DELAY_S
    pauses = []
    for _ in range(8):
        waiting.spawn()
        assert waiting.pids
        ((exit_fd, on_exit),) = watched.items()
        select.select([exit_fd], [], [])
        on_exit()
        pauses.append(round(waiting.due - time.monotonic()))
    assert not watched and pauses == [min(RETRY_DELAY_S * 2**n, MAX_RETRY_DELAY_S) for n in range(8)]
    waiting.end()
    waiting.schedule()
    assert waiting.due == float("inf")
