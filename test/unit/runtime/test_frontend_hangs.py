"""How the launcher detects a hung frontend or gateway, on a simulated clock."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kevlar_testing.debugger import stopped_by_a_debugger
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure_detection import BUSY_DEADLINE_FACTOR, HELD_UP_EXTENSION_S
from sglang_kevlar.core.heartbeat import CpuTime
from sglang_kevlar.runtime.launcher.hangs import MIN_HANG_TIMEOUT_S, POLL_INTERVAL_S, LoopWatch
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch
from sglang_kevlar.runtime.processes.process import spawn


class Frontend:
    def __init__(self, directory: Path, hang_timeout: float) -> None:
        paths = Paths(str(directory))
        self.child = spawn("frontend1", ["sleep", "100"])
        self.page_file = Path(paths.loop_heartbeat(self.child.pid))
        self.page = HeartbeatWriter(str(self.page_file))
        self.hangs = LoopWatch(paths, KevlarArgs(hang_timeout=hang_timeout), supervisors=False)
        self.now = time.monotonic()

    def silent_for(self, seconds: float, step: float = POLL_INTERVAL_S) -> float | None:
        """The seconds until the frontend is declared hung, or None if that does not happen within ``seconds``."""
        began = self.now
        while self.now < began + seconds:
            self.now += step
            if found := self.hangs.poll([self.child], self.now):
                assert found[0][0] is self.child
                return self.now - began
        return None


@pytest.fixture
def frontend(tmp_path: Path) -> Iterator[Callable[[float], Frontend]]:
    made: list[Frontend] = []

    def make(hang_timeout: float) -> Frontend:
        made.append(Frontend(tmp_path, hang_timeout))
        return made[-1]

    yield make
    for each in made:
        each.child.kill()
        while each.child.reap() is None:
            time.sleep(0.01)
        each.hangs.ended(each.child)
        assert not each.page_file.exists()


@pytest.mark.parametrize(("hang_timeout", "limit"), [(30.0, 30.0), (2.0, MIN_HANG_TIMEOUT_S)])
def test_a_stalled_event_loop_is_a_hang(frontend, hang_timeout: float, limit: float) -> None:
    watched = frontend(hang_timeout)
    assert watched.silent_for(3600) is None, "it is still starting, which may take long"
    watched.page.listen()
    assert watched.silent_for(limit - 1) is None
    watched.page.listen()
    found = watched.silent_for(3600)
    assert found is not None and limit < found <= limit + 3 * POLL_INTERVAL_S
    assert watched.silent_for(limit - 1) is None, "told in every look"


def test_frontend_paused_by_a_debugger_gets_a_longer_deadline(frontend) -> None:
    watched = frontend(10.0)
    watched.page.listen()
    assert watched.silent_for(2 * POLL_INTERVAL_S) is None
    with stopped_by_a_debugger(watched.child.pid):
        assert watched.silent_for(HELD_UP_EXTENSION_S) is None
        assert watched.silent_for(20.0) is not None


def test_a_loop_that_uses_cpu_gets_more_time(frontend, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop waits for a CPU half of the time and runs for a tenth, as with a huge request on a busy machine."""
    watched = frontend(10.0)
    monkeypatch.setattr(ProcessWatch, "cpu_time", lambda _: CpuTime(0.1 * watched.now, {1: 0.5 * watched.now}))
    watched.page.listen()
    found = watched.silent_for(3600)
    assert (
        found is not None and 0.8 * BUSY_DEADLINE_FACTOR * 10 < found <= BUSY_DEADLINE_FACTOR * 10 + 3 * POLL_INTERVAL_S
    )


@pytest.mark.parametrize("pause", [60.0, 86400.0])
def test_a_pause_of_the_launcher_is_not_a_hang(frontend, pause: float) -> None:
    """This happens when the machine or the launcher is suspended."""
    watched = frontend(10.0)
    for _ in range(20):
        watched.page.listen()
        assert watched.silent_for(5 * pause, step=pause) is None
