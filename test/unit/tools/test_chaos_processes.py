"""Only the server's own processes are signalled, whatever the status reports."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.fakes.chaos_world import FakeServer
from sglang_kevlar.chaos.processes import NotLocalError, Processes, send
from sglang_kevlar.runtime.processes.linux import ProcessId, identify
from sglang_kevlar.runtime.processes.process import record


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FakeServer]:
    with FakeServer(tmp_path) as server:
        yield server


def test_the_servers_own_processes_are_found(server: FakeServer) -> None:
    processes = Processes(server.pid("g0.supervisor"))
    rank = processes.find("g1.rank0", server.pid("g1.rank0"))
    assert send(rank, signal.SIGKILL)
    assert server._children["g1.rank0"].wait(10) == -signal.SIGKILL
    assert not send(rank, signal.SIGKILL)
    with pytest.raises(NotLocalError, match="has exited"):
        processes.find("g1.rank0", rank.pid)


def test_a_pid_that_is_not_a_local_supervisor_is_rejected() -> None:
    with pytest.raises(NotLocalError, match="server's own host"):
        Processes(os.getpid())
    gone = subprocess.Popen(["true"])
    gone.wait()
    with pytest.raises(NotLocalError, match="server's own host"):
        Processes(gone.pid)


def test_a_pid_without_a_record_is_rejected(server: FakeServer) -> None:
    processes = Processes(server.pid("g0.supervisor"))
    with pytest.raises(NotLocalError, match="the status says"):
        processes.find("g0.rank0", os.getpid())
    with pytest.raises(NotLocalError, match="not listed in"):
        processes.find("g0.rank7", os.getpid())


def test_a_reused_pid_is_rejected(server: FakeServer) -> None:
    processes = Processes(server.pid("g0.supervisor"))
    bystander = subprocess.Popen(["sleep", "600"])
    try:
        now = identify(bystander.pid)
        assert now is not None
        before = ProcessId(now.pid, now.start_ticks - 1)
        record(server.paths.processes, "g0.rank0", before)
        with pytest.raises(NotLocalError, match="was reused"):
            processes.find("g0.rank0", bystander.pid)
        assert not send(before, signal.SIGKILL)
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()
