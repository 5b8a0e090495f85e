"""Daemons that outlive this command. Their pids and logs are stored in a folder, where later commands find them."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from sglang_kevlar.runtime.processes.linux import ProcessId, identify

HOME = Path(os.environ.get("KEVLAR_CLUSTER", "/var/tmp/kevlar-cluster"))
TOOLS = HOME / "tools/bin"
SEARCHED = f"{TOOLS}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def run(*command: object, quiet: bool = False, given: str | None = None) -> str:
    """Return the command's output. If the command fails, exit with its error, unless ``quiet``."""
    line = [str(part) for part in command]
    done = subprocess.run(line, capture_output=True, text=True, input=given, env={**os.environ, "PATH": SEARCHED})
    if done.returncode and not quiet:
        raise SystemExit(f"error: {' '.join(line)}: {done.stderr.strip()[-2000:] or done.returncode}")
    return done.stdout.strip()


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def until(what: str, condition: Callable[[], object], timeout: float = 120) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"error: {what}: timed out after {timeout:g} s")
        time.sleep(0.3)


class Services:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._logs, self._pids = folder / "log", folder / "pids"

    def start(self, name: str, *command: object) -> int:
        self._logs.mkdir(parents=True, exist_ok=True)
        with (self._logs / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={**os.environ, "PATH": SEARCHED},
            )
        found = identify(process.pid)
        if found is None:
            raise SystemExit(f"error: {name} failed to start; see {self._logs}/{name}.log")
        write(self._pids / name, f"{found.pid} {found.start_ticks}")
        return process.pid

    def stop(self, name: str, first: signal.Signals = signal.SIGTERM, timeout: float = 10) -> None:
        """Stop the service, if it exists."""
        file = self._pids / name
        if not file.exists():
            return
        process = ProcessId(*map(int, file.read_text().split()))
        for sent in (first, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, sent if _runs(process) else 0)
            deadline = time.monotonic() + timeout
            while _runs(process) and time.monotonic() < deadline:
                time.sleep(0.05)
        file.unlink()


def _runs(process: ProcessId) -> bool:
    with contextlib.suppress(ChildProcessError):  # it may be a child of this program
        os.waitpid(process.pid, os.WNOHANG)
    return identify(process.pid) == process
