"""The fallbacks for hosts that refuse a system call. Real seccomp filters refuse the calls, in one thread."""

import os
import re
import select
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from kevlar_testing import limited_hosts
from kevlar_testing.paths import REPOSITORY
from kevlar_testing.waiting import eventually
from sglang_cpu import cgroups
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.runtime.processes.process import spawn

hosts = pytest.mark.parametrize("host", [None, limited_hosts.old_kernel, limited_hosts.old_docker])


def on_host(host, function, *arguments):
    with ThreadPoolExecutor(1, initializer=host) as thread:
        return thread.submit(function, *arguments).result()


@hosts
def test_a_process_that_is_no_child_is_watched_and_signalled(host):
    with subprocess.Popen(["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE) as parent:
        with closing(on_host(host, linux.ProcessHandle, int(parent.stdout.readline()))) as handle:
            assert not handle.wait(2 * linux.EXIT_POLL_INTERVAL_S)
            on_host(host, handle.signal, signal.SIGKILL)
            assert select.select([handle.exit_fd], [], [], 30)[0]
    assert not on_host(host, linux.send_signal, handle.process, 0)


@hosts
def test_a_child_can_be_reaped_as_soon_as_it_has_exited(host):
    child = on_host(host, spawn, "child", ["sh", "-c", "exit 3"])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert child.reap() == 3


def test_without_pidfds_a_later_process_with_the_same_pid_gets_no_signal():
    with closing(on_host(limited_hosts.old_kernel, linux.ProcessHandle, os.getpid())) as handle:
        handle.signal(0)
        handle.process = handle.process._replace(start_ticks=handle.process.start_ticks - 1)
        with pytest.raises(ProcessLookupError):
            handle.signal(0)


def test_a_closed_handle_ends_its_thread():
    before = set(threading.enumerate())
    with closing(on_host(limited_hosts.old_kernel, linux.ProcessHandle, os.getpid())):
        (thread,) = set(threading.enumerate()) - before
    eventually(lambda: not thread.is_alive())


def test_without_memfds_a_memory_file_can_still_be_opened_by_its_descriptor():
    assert not on_host(limited_hosts.no_memfds, linux.has_memfds)
    with open(on_host(limited_hosts.no_memfds, linux.memory_file, "test"), "wb", buffering=0) as file:
        file.write(b"data")
        with open(f"/proc/{os.getpid()}/fd/{file.fileno()}", "rb") as other:
            assert other.read() == b"data"


@pytest.mark.parametrize(("is_killed_together", "raised"), [(False, "-697"), (True, "-997")])
def test_a_score_is_raised_only_where_a_process_is_killed_alone(tmp_path, monkeypatch, is_killed_together, raised):
    score = tmp_path / "score"
    score.write_text("-997")
    (tmp_path / "memory.oom.group").write_text(f"{is_killed_together:d}\n")
    monkeypatch.setattr(linux, "_OOM_SCORE_FILE", score)
    monkeypatch.setattr(cgroups, "_groups", lambda _: [tmp_path / "child", tmp_path])
    with linux.raised_oom_score():
        assert score.read_text() == raised
    assert score.read_text() == "-997"


def test_no_other_module_makes_the_calls_that_ruff_cannot_ban():
    calls = re.compile(r"oom_score_adj|\.(madvise|prctl|syscall)\(")
    assert [file.name for file in (REPOSITORY / "python").rglob("*.py") if calls.search(file.read_text())] == [
        "linux.py"
    ]
