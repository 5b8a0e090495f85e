"""Routine operator actions on a running server neither cut nor change any stream.

Also in test_failover.py (a debugger on a rank), test_operation.py (drains and restarts) and test_nodes.py.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.cpu_limiter import little_cpu
from kevlar_testing.debugger import stopped_by_a_debugger
from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.measured_load import MeasuredLoad
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import EXIT_CONFIG

pytestmark = pytest.mark.slow

#: This mount is private to the server, so a test can fill it. That is why the run directory is there, too.
SHARED_MEMORY = Path("/dev/shm")
LOAD = [native(f"stream {i}", prompt=f"def f{i}(x):", sampling={"max_new_tokens": 120}) for i in range(4)]
TIMEOUT_S = 60.0


class Terminal:
    """Shows what the server writes. Like a terminal after Ctrl-S, it can stop reading."""

    def __init__(self, directory: Path) -> None:
        self.entry, self.shown = directory / "terminal", directory / "log"
        os.mkfifo(self.entry)
        self._end = os.open(self.entry, os.O_RDONLY | os.O_NONBLOCK)
        fcntl.fcntl(self._end, fcntl.F_SETPIPE_SZ, 4096)
        self._reads = threading.Lock()

    def start(self) -> None:
        """Start reading. Call this once the server has opened its end of the pipe."""
        os.set_blocking(self._end, True)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        with self.shown.open("wb", buffering=0) as log:
            while data := os.read(self._end, 4096):
                log.write(data)
                with self._reads:
                    pass

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        with self._reads:
            yield


class OperatedServer(Server):
    """A server that logs to a `Terminal` and has a private /dev/shm."""

    def __init__(self, model: Path, directory: Path) -> None:
        self.terminal = Terminal(directory)
        flags = ("--enable-metrics", "--run-dir", f"{SHARED_MEMORY}/run", "--drain-timeout", "400")
        super().__init__(model, self.terminal.entry, *flags, private_shm=True)
        self.log = self.terminal.shown
        self.terminal.start()

    @property
    def shared_memory(self) -> Path:
        return Path(f"/proc/{self.process.pid}/root{SHARED_MEMORY}")

    def says(self, text: str) -> None:
        eventually(lambda: text in self.log.read_text(errors="replace"), TIMEOUT_S, lambda: f"never: {text}")

    def identities(self) -> list[object]:
        return [self.frontend_pid(), *(group["pids"] for group in self.status()["groups"])]


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OperatedServer]:
    if os.geteuid() != 0:
        pytest.skip("only root can give a server shared memory of its own")
    with OperatedServer(models / "llama-f32", tmp_path_factory.mktemp("server")) as server:
        yield server


@pytest.fixture(scope="module")
def load(server: OperatedServer) -> Callable[[], MeasuredLoad]:
    version = server.group(0)["weight_version"]
    expected = [(case, {version: case.run(server.url).token_ids}) for case in LOAD]
    return lambda: MeasuredLoad(server, expected)


@pytest.mark.timeout(600)
def test_streams_survive_signals_debuggers_limits_and_a_blocked_log(
    server: OperatedServer, load: Callable[[], MeasuredLoad]
) -> None:
    processes = server.identities()
    with load() as streams:
        for number in (signal.SIGHUP, signal.SIGUSR1):
            for pid in server.descendants():  # the launcher, too: as "systemctl kill -s HUP" does
                os.kill(pid, number)
            server.says(f"{number.name} is ignored")
        with stopped_by_a_debugger(server.frontend_pid()):
            time.sleep(2)
        streams.more(len(LOAD))

        rank = server.pid(server.serving_group(), "rank")
        with little_cpu(rank):
            streams.more(2 * len(LOAD))
        with little_cpu(*server.descendants()):
            streams.more(len(LOAD))

        with server.terminal.stopped():
            for _ in range(100):  # more lines than the terminal takes
                server.get("/ready")
            streams.more(2 * len(LOAD))
        streams.more(len(LOAD))
    server.wait_ready()
    assert server.identities() == processes, "somebody was taken for dead"


@pytest.mark.timeout(600)
def test_a_second_server_on_the_same_port_does_not_disturb_the_first(
    server: OperatedServer, load: Callable[[], MeasuredLoad], tmp_path: Path, models: Path
) -> None:
    command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", str(models / "llama-f32")]
    with load() as streams, (tmp_path / "log").open("wb") as log:
        second = warm.popen([*command, "--port", str(server.port)], stdout=log, env=os.environ)
        try:
            assert second.wait(120) == EXIT_CONFIG
        finally:
            second.kill()
        streams.more(len(LOAD))
    assert f"--port {server.port}: cannot listen on 127.0.0.1: Address already in use" in (tmp_path / "log").read_text()


@pytest.mark.timeout(600)
def test_streams_survive_a_logout_and_a_full_disk(server: OperatedServer, load: Callable[[], MeasuredLoad]) -> None:
    """At logout, systemd deletes the user's files in shared memory. Then shared memory and the metrics' disk are
    full."""

    def resize(size: object) -> None:
        enter = ["nsenter", f"--target={server.process.pid}", "--mount"]
        subprocess.run([*enter, "mount", "-o", f"remount,size={size}", str(SHARED_MEMORY)], check=True)

    with load() as streams:
        for file in server.shared_memory.iterdir():
            if file.is_file():
                file.unlink()
        streams.more(len(LOAD))

        room = os.statvfs(server.shared_memory)
        used = (room.f_blocks - room.f_bfree) * room.f_frsize
        resize(used + (1 << 20))
        filler = server.shared_memory / "filler"
        with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))
        server.says(f"{SHARED_MEMORY} is full: crashed processes may not restart")
        server.wait(lambda status: str(SHARED_MEMORY) in status["full_disks"], "full disk in the status", TIMEOUT_S)
        # None of these requests has been counted in the metrics yet.
        for path, body in {
            "/v1/completions": {"model": "m", "prompt": "a", "max_tokens": 3},
            "/v1/chat/completions": {"model": "m", "messages": [{"role": "user", "content": "a"}], "max_tokens": 3},
            "/generate": {"text": ["a", "b"], "sampling_params": {"max_new_tokens": 3, "regex": "[a-z]+"}},
            "/tokenize": {"prompt": "a"},
            "/nowhere": {},
        }.items():
            answer = httpx.post(server.url + path, json=body, timeout=60)
            assert answer.status_code == (404 if path == "/nowhere" else 200), answer.text
        server.kill(server.serving_group())
        streams.more(2 * len(LOAD))
        filler.unlink()
        resize("50%")
        server.wait_ready()
        streams.more(len(LOAD))
