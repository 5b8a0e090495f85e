"""A remote worker group: a separate launch that joins over loopback, or from a network namespace (`net.hosts`)."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.net.hosts import Host
from kevlar_testing.ports import free_port


def cluster_key(directory: Path) -> Path:
    file = directory / "cluster.key"
    key = subprocess.run(
        [sys.executable, "-m", "sglang_kevlar.cluster.keys"], capture_output=True, text=True, check=True
    )
    file.touch(0o600)
    file.write_text(key.stdout)
    return file


class Cluster:
    """Flags for a server that accepts remote groups, and for those groups. The server must run on ``host``."""

    def __init__(self, directory: Path, host: Host | None = None) -> None:
        self.directory = directory
        self.address = f"{'127.0.0.1' if host is None else host.address}:{free_port()}"
        self._key = ("--cluster-key-file", str(cluster_key(directory)))
        self.listen = ("--listen", self.address, *self._key)

    def join(
        self,
        name: str,
        *flags: str,
        frontends: str | None = None,
        host: Host | None = None,
        log: str | None = None,
        private_shm: bool = False,
        env: dict[str, str] | None = None,
    ) -> Joined:
        """``private_shm``: use a private /dev/shm, as on another host."""
        command = ["--join", frontends or self.address, "--name", name, *self._key, *flags]
        if host is not None:
            command += ["--host-label", host.name, "--advertise", host.address]
        return Joined(name, command, self.directory / f"{log or name}.log", host, private_shm, env)


class Joined:
    """One `python -m sglang_kevlar.launch_worker_group`."""

    def __init__(
        self,
        name: str,
        flags: list[str],
        log: Path,
        host: Host | None = None,
        private_shm: bool = False,
        env: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.log = log
        self._output = log.open("ab")
        # Other variables, such as PYTHONPATH, may select other modules, so a new interpreter imports everything again.
        is_forked = all(name.startswith(("SGLANG_CPU_", "SGLANG_MAMBA_", "KEVLAR_TEST_")) for name in env or ())
        start = functools.partial(warm.popen, private_shm=private_shm) if is_forked else subprocess.Popen
        self.process = (start if host is None else functools.partial(host.popen, start=start))(
            [sys.executable, "-m", "sglang_kevlar.launch_worker_group", *flags],
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env={**os.environ, "OMP_NUM_THREADS": "1", **(env or {})},
            start_new_session=True,
        )

    def group(self, server: Server) -> dict[str, Any]:
        """The group's entry in the server's status; empty if the server does not know the group."""
        return next((group for group in server.status()["groups"] if group["name"] == self.name), {})

    def wait_ready(self, server: Server) -> None:
        def ready(status: dict[str, Any]) -> bool:
            assert self.process.poll() is None, f"{self.name} ended ({self.process.returncode}):\n{self.log_end()}"
            return any(group["name"] == self.name and group["state"] == "ready" for group in status["groups"])

        server.wait(ready, f"ready group {self.name}")

    def pid(self, server: Server, kind: str) -> int:
        pids = self.group(server)["pids"]
        return pids["ranks"][0] if kind == "rank" else pids[kind]

    def end(self, timeout: float = 90.0) -> int:
        """Wait until the process exits by itself, and return its exit status."""
        return self.process.wait(timeout)

    def stop(self, sig: int = signal.SIGTERM, timeout: float = 90.0) -> int:
        if self.process.poll() is None:
            self.process.send_signal(sig)
        try:
            return self.process.wait(timeout)
        finally:
            if self.process.poll() is None:
                self.process.kill()
                self.process.wait()
            self._output.close()

    def log_end(self, lines: int = 40) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])
