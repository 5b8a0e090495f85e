"""Real processes end in different ways, and the watch tells a signal from outside from a crash and an OOM kill."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest
from msgspec.structs import replace

from sglang_cpu import cgroups
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.runtime.processes.exit_watch import ExitWatch


@pytest.mark.parametrize(
    ("victim", "number", "oom_kills", "expected"),
    [
        ("rank0", signal.SIGKILL, (7, 7), FailureFacts("rank", is_from_outside=True)),
        ("rank0", signal.SIGKILL, (7, 8), FailureFacts("rank")),
        ("rank0", signal.SIGKILL, (None, None), FailureFacts("rank")),
        ("rank0", signal.SIGTERM, (None, None), FailureFacts("rank", is_from_outside=True)),
        ("rank0", signal.SIGSEGV, (7, 7), FailureFacts("rank")),
        ("detokenizer", signal.SIGSEGV, (7, 7), FailureFacts("detokenizer")),
        ("supervisor", signal.SIGSEGV, (7, 7), FailureFacts("rank", is_from_outside=True)),
    ],
)
def test_facts_of_an_exit(monkeypatch, tmp_path, victim, number, oom_kills, expected) -> None:
    monkeypatch.setattr(cgroups, "count_oom_kills", iter(oom_kills).__next__)
    processes = {
        name: subprocess.Popen(["sleep", "60"], cwd=tmp_path) for name in ("supervisor", "rank0", "detokenizer")
    }
    try:
        watch = ExitWatch({name: process.pid for name, process in processes.items()})
        processes[victim].send_signal(number)
        os.waitid(os.P_PID, processes[victim].pid, os.WEXITED | os.WNOWAIT)
        assert watch.examine() == replace(expected, exit_status=-number)
    finally:
        for process in processes.values():
            process.kill()
            process.wait()


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"memory.events": "oom 9\noom_kill 2\noom_group_kill 0\n", "vmstat": "oom_kill 5\n"}, 2),
        ({"memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"}, 3),
        ({"memory.oom_control": "oom_kill_disable 0\nunder_oom 0\n", "vmstat": "pgfault 1\noom_kill 5\n"}, 5),
        ({}, None),
    ],
    ids=["cgroup v2", "cgroup v1", "the host", "a sandbox"],
)
def test_oom_kills_are_counted_where_the_kernel_tells(monkeypatch, tmp_path, files, expected) -> None:
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    monkeypatch.setattr(cgroups, "_groups", lambda controller: [tmp_path])
    monkeypatch.setattr(cgroups, "_VMSTAT", tmp_path / "vmstat")
    assert cgroups.count_oom_kills() == expected
