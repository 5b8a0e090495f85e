"""Which signals end a process of a worker group, and which end a drain."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from kevlar_testing.paths import UNIT_PROGRAMS
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.runtime.launcher.main import Launcher
from sglang_kevlar.runtime.processes.shutdown import DrainDeadline, Interrupts, Stage


@pytest.mark.parametrize("launcher_got_it", [False, True])
def test_a_member_obeys_sigterm_unless_the_launcher_gets_it_a_moment_later(tmp_path: Path, launcher_got_it) -> None:
    command, paths = [sys.executable, UNIT_PROGRAMS / "member_with_signals.py", tmp_path], Paths(str(tmp_path))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as member:
        try:
            assert member.stdout.readline() == "ready\n"
            member.terminate()
            assert member.stdout.readline() == "waits\n"
            if launcher_got_it:
                Stage.DRAIN.begin(paths)
            member.stdin.close()
            if launcher_got_it:
                eventually(lambda: psutil.Process(member.pid).num_threads() == 1)
                with pytest.raises(subprocess.TimeoutExpired):
                    member.wait(0.1)
                Stage.STOP.begin(paths)
                member.terminate()
            assert member.wait(60) == -signal.SIGTERM
        finally:
            member.kill()


def test_a_ctrl_c_that_a_wrapper_repeats_counts_once_and_no_other_signal_counts() -> None:
    interrupts = Interrupts()
    harmless = [(signal.SIGTERM, 0), (signal.SIGINT, 5), (signal.SIGINT, 5.2), (signal.SIGTERM, 9)]
    assert not any(interrupts.is_repeated(*each) for each in harmless)
    assert [interrupts.is_repeated(signal.SIGINT, at) for at in (10, 10.2, 12)] == [True, False, True]


@pytest.mark.parametrize(("timeout_s", "is_extended"), [(None, True), (60.0, False)])
def test_the_launcher_waits_for_a_drain_that_progresses_unless_it_has_a_timeout(
    tmp_path: Path, timeout_s: float | None, is_extended: bool
) -> None:
    launcher: Any = Launcher.__new__(Launcher)
    launcher._kevlar, launcher._paths = KevlarArgs(drain_timeout=timeout_s), Paths(str(tmp_path))
    launcher._drain_s, launcher._drain_renewed_at = 60.0, None
    launcher._ending, launcher._exit_status, launcher._roles = "frontend", 0, []
    DrainDeadline(None, launcher._paths).has_passed(makes_progress=True)
    launcher._on_shutdown_timeout()
    assert launcher._exit_status == (0 if is_extended else 1)
    launcher._on_shutdown_timeout()
    assert launcher._exit_status == 1, "nothing has progressed since"
