"""Unmodified SGLang servers, launched as their users launch them, but with a faster startup.

Each server is forked from a process that has imported unmodified SGLang, and forks its scheduler and detokenizer.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import httpx
import psutil

from kevlar_testing import warm
from kevlar_testing.processes import alive

#: Upstream starts its processes with new interpreters, each of which would import SGLang again.
_ORIGIN = Path(__file__).parent.with_name("programs") / "fork_stock_servers.py"
#: Flags for per-request seeds, and for tiny models with random weights, which would fill JSON with whitespace.
USUAL = ("--enable-deterministic-inference", "--constrained-json-disable-any-whitespace", "--random-seed", "7")


class SglangWorker:
    def __init__(
        self,
        model: Path,
        port: int,
        log: Path,
        *flags: str,
        dtype: str = "float32",
        env: Mapping[str, str] = {},
        usual: Sequence[str] = USUAL,
    ) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.log = log
        arguments = ["--model-path", str(model), "--port", str(port), "--dtype", dtype, *usual, *flags]
        environment = {"OMP_NUM_THREADS": "1", **env}
        self._fork = functools.partial(fork_stock_server, arguments, log, environment)
        self.start()

    def start(self) -> None:
        self.process = self._fork()

    def is_alive(self) -> bool:
        return self.process.is_running() and alive(self.process.pid)

    def wait_ready(self, timeout: float = 300.0) -> None:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            assert self.is_alive(), self.log.read_text(errors="replace")[-5000:]
            try:
                if httpx.get(f"{self.url}/health", timeout=10).status_code == 200:
                    return
            except httpx.HTTPError:
                pass
            time.sleep(0.1)
        raise AssertionError(f"{self.url} is not ready:\n{self.log.read_text(errors='replace')[-5000:]}")

    def kill(self, sig: signal.Signals = signal.SIGKILL) -> None:
        """Signal all processes of the server at once, as in a host failure."""
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in [self.process, *self.process.children(recursive=True)]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(sig)

    def stop(self) -> None:
        self.kill()
        psutil.wait_procs([self.process], 30)


def fork_stock_server(arguments: Sequence[str], log: Path, environment: Mapping[str, str]) -> psutil.Process:
    asked = {"log": str(log), "arguments": [*arguments], "environment": {**environment}}
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_origin())
        connection.sendall(json.dumps(asked).encode() + b"\n")
        return psutil.Process(int(connection.recv(16)))


@functools.cache
def _origin() -> str:
    """The socket of the process from which the servers are forked. That process exits with pytest."""
    directory = tempfile.mkdtemp(prefix="plain-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    address, log = f"{directory}/socket", Path(directory) / "log"
    environment = {name: value for name, value in os.environ.items() if name != "SGLANG_KEVLAR"}
    with log.open("wb") as file:
        process = warm.start_python(
            _ORIGIN, address, str(os.getpid()), env=environment, stdout=file.fileno(), stderr=file.fileno()
        )
    atexit.register(process.kill)
    while not os.path.exists(address):
        assert process.poll() is None, log.read_text(errors="replace")[-5000:]
        time.sleep(0.05)
    return address
