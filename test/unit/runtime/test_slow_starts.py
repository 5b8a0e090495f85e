"""Timeouts of models that download, compile and load for minutes."""

from __future__ import annotations

import shutil
import subprocess
from types import SimpleNamespace

import psutil
import pytest

from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.runtime.supervisor.start_progress import StartProgress
from sglang_kevlar.server.first_start import StartHooks

SPIN, DOWNLOAD = "while :; do :; done", "while :; do printf %2000000s x > file; done"


@pytest.mark.parametrize(
    ("name", "script", "progresses"), [("nvcc", SPIN, True), ("rank", DOWNLOAD, True), ("rank", SPIN, False)]
)
def test_a_compiler_and_a_download_progress_and_a_spinning_rank_does_not(tmp_path, name, script, progresses):
    shutil.copy(shutil.which("bash"), tmp_path / name)
    with subprocess.Popen(["sh", "-c", f"./{name} -c '{script}'; true"], cwd=tmp_path) as parent:
        eventually(psutil.Process(parent.pid).children)
        (child,), progress = psutil.Process(parent.pid).children(), StartProgress(parent.pid)
        try:
            progress.has_progressed()
            used_s = sum(child.cpu_times())
            eventually(lambda: sum(child.cpu_times()) > used_s + 0.3, 60)
            assert progress.has_progressed() == progresses
            child.suspend()
            eventually(lambda: child.status() == psutil.STATUS_STOPPED)
            progress.has_progressed()
            assert not progress.has_progressed()
        finally:
            child.kill()


@pytest.mark.parametrize(
    ("start_s", "is_given", "hold_s"),
    [(5.0, False, 60), (400.0, False, 1000), (9000.0, False, 1800), (400.0, True, 60)],
)
def test_the_hold_time_follows_the_measured_start_unless_it_is_given(start_s, is_given, hold_s):
    hold, plan = HoldQueue(KevlarArgs()), SimpleNamespace(kevlar=KevlarArgs(), measures_hold_timeout=not is_given)
    StartHooks(plan, hold).on_group_connected(None, SimpleNamespace(init_info=InitInfo(start_s=start_s)))
    hold.hold("a", 0.0, redirected=True)
    assert not hold.expired(hold_s - 1) and hold.expired(hold_s)
