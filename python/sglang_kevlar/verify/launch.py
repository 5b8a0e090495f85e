"""Servers under measurement: started as a user starts them, and always stopped at the end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, Self
from urllib.request import Request

import psutil

from sglang_kevlar.config import secret_flags
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.runtime.processes.port_probe import open_url

START_TIMEOUT = 300.0
#: What identifies each process of a server on its command line.
ROLES = {
    "frontend": "sglang_kevlar.entrypoints.frontend",
    "scheduler": "sglang::scheduler",
    "detokenizer": "sglang::detokenizer",
}


def raise_from_signal(error: BaseException) -> None:
    """Raise ``error`` in a signal handler, or from a callback if an event loop runs. An exception in the loop's own
    code may drop a task's next step, and `asyncio.run` would then wait for that task forever."""

    def throw() -> NoReturn:
        raise error

    if (loop := asyncio._get_running_loop()) is None:
        throw()
    loop.call_soon_threadsafe(throw)


class Launch:
    """A launcher and its descendants. A context manager."""

    def __init__(self, command: list[str], log: Path, variables: Mapping[str, str] | None = None) -> None:
        """``variables`` are added to the environment of this process."""
        self.log = log
        self._output = log.open("wb")
        self.process = self._start(
            command,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env={**os.environ, "no_proxy": _no_proxy_with_loopback(), **(variables or {})},
            start_new_session=True,
        )

    def _start(self, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Send SIGTERM, then SIGKILL to the remaining processes."""
        family = self._family()
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(30)
        # SGLang-Kevlar's last process cleans up after the others, so give it time.
        for process in psutil.wait_procs(family, 10)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self.process.wait()
        self._output.close()

    def _log_end(self) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-40:])

    def _family(self) -> list[psutil.Process]:
        """The launcher and all its descendants. Empty after the launcher has exited."""
        if self.process.poll() is not None:
            return []
        try:
            process = psutil.Process(self.process.pid)
            return [process, *process.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def pids_of(self, name: str) -> list[int]:
        """The processes that have ``name`` in their command line, newest first."""
        found = []
        for process in sorted(self._family(), key=psutil.Process.create_time, reverse=True):
            with contextlib.suppress(psutil.Error):
                if name in " ".join(process.cmdline()):
                    found.append(process.pid)
        return found

    def busy_cores(self, name: str, duration_s: float = 2.0) -> float:
        """Measure how many cores the processes of `pids_of` use, including those that start meanwhile."""
        before = self._cpu_seconds(name)
        time.sleep(duration_s)
        return sum(used - before.get(pid, 0.0) for pid, used in self._cpu_seconds(name).items()) / duration_s

    def _cpu_seconds(self, name: str) -> dict[int, float]:
        used = {}
        for pid in self.pids_of(name):
            with contextlib.suppress(psutil.NoSuchProcess):
                times = psutil.Process(pid).cpu_times()
                used[pid] = times.user + times.system
        return used


class Server(Launch):
    """One ``python -m sglang_kevlar.launch_server``, SGLang-Kevlar or, with ``stock``, unmodified SGLang."""

    def __init__(
        self,
        model: Path | str,
        port: int,
        log: Path,
        *flags: str,
        groups: int = 2,
        stock: bool = False,
        joined: int = 0,
        variables: Mapping[str, str] | None = None,
        default_flags: Sequence[str] = (),
    ) -> None:
        """``groups``: the number of local groups. ``joined``: remote groups that must join before it is ready."""
        self.url = f"http://127.0.0.1:{port}"
        self.stock = stock
        self._groups = groups + joined
        command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", str(model)]
        command += ["--port", str(port), *default_flags, *flags]
        command += ["--stock"] if stock else ["--worker-groups", str(groups)]
        command, secrets = secret_flags.hidden(command)
        super().__init__(command, log, {**(variables or {}), **secrets})

    # ---- state

    def get(self, path: str, timeout: float = 10.0) -> bytes:
        """Raises OSError unless the status is 200."""
        with open_url(self.url + path, timeout, by_proxy=False) as response:
            return response.read()

    def post(self, path: str, timeout: float = 30.0) -> bytes:
        """Call a route as the server's admin."""
        request = Request(self.url + path, headers=launch_secret.headers_for(self.url), method="POST")
        with open_url(request, timeout, by_proxy=False) as response:
            return response.read()

    def status(self) -> dict[str, Any]:
        """``/kevlar/status``; not for stock servers."""
        return json.loads(self.get("/kevlar/status"))

    def ready(self) -> bool:
        """Whether all groups are ready."""
        try:
            self.get("/health")
            return self.stock or [group["state"] for group in self.status()["groups"]] == ["ready"] * self._groups
        except OSError:
            return False

    def wait_ready(self, timeout: float = START_TIMEOUT) -> None:
        """Raises RuntimeError, with the end of the log, if the server exits or is not ready in time."""
        deadline = time.monotonic() + timeout
        while not self.ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the server is not ready; the end of {self.log}:\n{self._log_end()}")
            time.sleep(0.2)

    # ---- processes

    def pids(self) -> dict[str, int]:
        """The frontend, scheduler and detokenizer of a server with one group. A warm standby's processes are newer."""
        found = {role: pids[-1] for role, name in ROLES.items() if (pids := self.pids_of(name))}
        return {"frontend": self.process.pid, **found} if self.stock else found


class Restarted:
    """An unmodified SGLang server that is restarted as soon as it exits, as by a process manager."""

    def __init__(self, start: Callable[[int], Server]) -> None:
        """``start`` is called with the number of earlier starts."""
        self._start = start
        self._starts = 0
        self.server = start(0)
        self.url = self.server.url
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        while not self._ending.wait(0.1):
            if self.server.process.poll() is not None:
                self.server.__exit__()
                self._starts += 1
                self.server = self._start(self._starts)

    def kill(self, for_good: bool = False) -> None:
        if for_good:
            self._ending.set()
        os.kill(self.server.pids()["scheduler"], signal.SIGKILL)

    def close(self) -> None:
        self._ending.set()
        self._thread.join()
        self.server.__exit__()


def is_port_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except (OSError, OverflowError):
        return False
    return True


def _no_proxy_with_loopback() -> str:
    """SGLang's warm-up and sglang-router would send their requests for this host to $http_proxy."""
    given = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    return given if given == "*" else f"{given},127.0.0.1,localhost".lstrip(",")
