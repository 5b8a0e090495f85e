"""Programs that run as process 1, as in a container, exit on a signal, although the kernel applies no default
action."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from kevlar_testing.fakes import child_behaviors
from kevlar_testing.fakes.launched_server import Server
from kevlar_testing.waiting import eventually

ALONE = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]

try:
    _WHY_NOT = subprocess.run([*ALONE, "true"], capture_output=True, text=True, timeout=60).stderr
except OSError as _error:
    _WHY_NOT = str(_error)
pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(bool(_WHY_NOT), reason=f"no process of a test can be process 1 here: {_WHY_NOT}"),
]

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts a module of ours as process 1."""
    started = []

    def begin(module: str, *flags: str, **how: object) -> subprocess.Popen[str]:
        command = [*ALONE, sys.executable, "-m", f"sglang_kevlar.{module}", *flags]
        started.append(subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **how))
        return started[-1]

    yield begin
    for process in started:
        process.kill()
        process.wait()
        process.stderr.close()


def process_1(outer: subprocess.Popen) -> psutil.Process:
    eventually(lambda: bool(psutil.Process(outer.pid).children()))
    return psutil.Process(outer.pid).children()[0]


def hears(process: psutil.Process, number: int) -> bool:
    """Whether the process has a handler for this signal."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    caught = next(line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:"))
    return bool(int(caught, 16) >> (number - 1) & 1)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGQUIT])
def test_group_that_waits_for_a_frontend_exits_on_a_termination_signal(start: Start, number: int) -> None:
    group = start("launch_worker_group", "--join", "127.0.0.1:1")
    assert "waiting for a frontend" in group.stderr.readline()
    process_1(group).send_signal(signal.SIGUSR1)
    process_1(group).send_signal(signal.SIGHUP)
    with pytest.raises(subprocess.TimeoutExpired):
        group.wait(0.5)
    process_1(group).send_signal(number)
    assert group.wait(60) == 0


def test_group_exits_on_sigterm_during_slow_imports(start: Start, tmp_path: Path) -> None:
    (tmp_path / "msgspec.py").write_text("import time; time.sleep(1000)")
    group = start(
        "launch_worker_group", "--join", "127.0.0.1:1", env={"PYTHONPATH": ":".join([str(tmp_path), *sys.path])}
    )
    eventually(lambda: hears(process_1(group), signal.SIGTERM))
    time.sleep(0.2)
    process_1(group).terminate()
    assert group.wait(60) == 0


def test_chaos_tool_exits_on_the_second_sigterm(start: Start, tmp_path: Path) -> None:
    """After the first signal the chaos tool stops gracefully, which takes long with an unresponsive server."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        chaos = start("chaos", "kills", "--url", url, "--out", str(tmp_path / "out"), stdout=subprocess.PIPE)
        eventually(lambda: hears(process_1(chaos), signal.SIGTERM))
        process_1(chaos).terminate()
        with chaos.stdout:
            assert any("stopping" in line for line in iter(chaos.stdout.readline, ""))
            process_1(chaos).terminate()
            assert chaos.wait(60) == 1


def test_launcher_removes_its_run_directory_on_sigterm_before_the_janitor_starts(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SIGTERM_BEFORE_JANITOR", "1")
    server = Server(tmp_path_factory.mktemp("scripts"), tmp_path_factory.mktemp("t"))
    server.behave("prepare", child_behaviors.hang)
    server.start(ALONE)
    try:
        assert server.wait() == 0
        assert list(server.base.glob("kevlar-*")) == []
    finally:
        server.process.kill()
        server.process.wait()
