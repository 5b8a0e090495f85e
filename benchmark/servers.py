"""Real servers under measurement: started as a user starts them, and always stopped at the end."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self
from urllib.request import Request, urlopen

import psutil

sys.path.append(str(Path(__file__).resolve().parents[1] / "test"))

from kevlar_testing import shared_memory

ROOT = Path(__file__).resolve().parents[1]
START_TIMEOUT = 300.0
#: What identifies each process of a server on its command line.
_ROLES = {
    "frontend": "sglang_kevlar.entrypoints.frontend",
    "scheduler": "sglang::scheduler",
    "detokenizer": "sglang::detokenizer",
}
#: On a CPU, `--dtype auto` makes float16 of a float32 model, which is slower.
TINY_MODEL_FLAGS = ("--dtype", "float32", "--random-seed", "7")
#: Starts each launcher. The tests of the quick runs replace it, to fork launchers that have SGLang imported already.
start_process: Callable[..., Any] = subprocess.Popen


class ForkedStock:
    """What `Launch` needs of a ``Popen``, for an unmodified SGLang server that is forked with its imports done."""

    def __init__(self, arguments: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        from kevlar_testing.e2e.sglang_worker import fork_stock_server

        self._process = fork_stock_server(arguments, log, environment)
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return None if self._process.is_running() else 1

    def terminate(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            self._process.terminate()

    def wait(self, timeout: float | None = None) -> None:
        psutil.wait_procs([self._process], timeout)


def start_or_fork(command: Sequence[str], **options: Any) -> Any:
    """A `start_process` for paced servers, whose imports would otherwise take longer than a simulated restart."""
    if "--stock" not in command:
        return subprocess.Popen(command, **options)
    arguments = [each for each in command[3:] if each != "--stock"]
    return ForkedStock(arguments, Path(options["stdout"].name), options["env"])


class Launch:
    """A launcher and its descendants. A context manager."""

    def __init__(self, command: list[str], log: Path, variables: Mapping[str, str] | None = None) -> None:
        """``variables`` are added to the environment of this process."""
        self.log = log
        shared_memory.isolate()  # a killed SGLang leaves files there
        self._output = log.open("wb")
        # With tiny models, several threads per engine only compete for the cores.
        environment = {"OMP_NUM_THREADS": "1", **os.environ, **(variables or {})}
        self.process = start_process(
            command, stdout=self._output, stderr=subprocess.STDOUT, env=environment, start_new_session=True
        )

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

    def cpu_seconds(self) -> float:
        """The total CPU time of all processes."""
        total = 0.0
        for process in self._family():
            with contextlib.suppress(OSError):
                total += cpu_seconds(process.pid)
        return total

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


class WorkerGroup(Launch):
    """One ``python -m sglang_kevlar.launch_worker_group``."""

    def __init__(self, log: Path, *flags: str) -> None:
        super().__init__([sys.executable, "-m", "sglang_kevlar.launch_worker_group", *flags], log)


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
        default_flags: Sequence[str] = TINY_MODEL_FLAGS,
    ) -> None:
        """``groups``: the number of local groups. ``joined``: remote groups that must join before it is ready."""
        self.url = f"http://127.0.0.1:{port}"
        self.stock = stock
        self._groups = groups + joined
        command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", str(model)]
        command += ["--port", str(port), *default_flags, *flags]
        command += ["--stock"] if stock else ["--worker-groups", str(groups)]
        super().__init__(command, log, variables)

    # ---- state

    def get(self, path: str, timeout: float = 10.0) -> bytes:
        """Raises OSError unless the status is 200."""
        with urlopen(self.url + path, timeout=timeout) as response:
            return response.read()

    def post(self, path: str) -> None:
        with urlopen(Request(self.url + path, method="POST"), timeout=30):
            pass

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
        found = {role: pids[-1] for role, name in _ROLES.items() if (pids := self.pids_of(name))}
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
        self._thread = threading.Thread(target=self._watch)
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


class StandIn(Launch):
    """A server with a mock worker group (`stand_in`): SGLang-Kevlar or, with ``stock``, unmodified SGLang."""

    def __init__(self, model: Path, port: int, log: Path, frontends: int, stock: bool) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._stock = stock
        command = [sys.executable, str(ROOT / "benchmark/stand_in.py"), "--model-path", str(model), "--port", str(port)]
        command += ["--device", "cpu", "--dtype", "float32"]
        command += ["--tokenizer-worker-num", str(frontends), *(["--stock"] if stock else ["--worker-groups", "1"])]
        self._wanted = frontends
        super().__init__(command, log)

    def frontends(self) -> list[int]:
        """The frontends' pids. For SGLang, also the main process, which every request passes through."""
        found = self.pids_of("sglang::tokenizer_worker" if self._stock else _ROLES["frontend"])
        return [self.process.pid, *found] if self._stock else found

    def wait_ready(self, timeout: float = 2 * START_TIMEOUT) -> None:
        """Raises RuntimeError, with the end of the log, if the server exits or is not ready in time."""
        deadline = time.monotonic() + timeout
        while not self._ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the server is not ready; the end of {self.log}:\n{self._log_end()}")
            time.sleep(0.5)

    def _ready(self) -> bool:
        try:
            with urlopen(f"{self.url}/model_info", timeout=10):
                pass
            if self._wanted < 2:
                return True
            if self._stock:
                return self.log.read_text().count("Application startup complete") == self._wanted
            with urlopen(f"{self.url}/kevlar/status", timeout=10) as response:
                return all(one["state"] == "current" for one in json.loads(response.read())["frontends"])
        except OSError:
            return False


def cpu_seconds(pid: int) -> float:
    """CPU time of all threads of a process, to the nanosecond; /proc/PID/stat has the same in ticks of 10 ms."""
    # What clock_getcpuclockid(3) returns on Linux: the scheduler's clock of the process.
    return time.clock_gettime((~pid << 3) | 2)


def make_model() -> Path:
    """The four-layer random-weight float32 Llama of tools/tiny_models/make_models.py. Created if it is missing."""
    script = [sys.executable, str(ROOT / "tools/tiny_models/make_models.py"), str(ROOT / "models/four-layers")]
    made = subprocess.run([*script, "--kind", "llama", "--layers", "4"], check=True, capture_output=True, text=True)
    return Path(made.stdout.split()[-1])


def vocabulary(model: Path) -> int:
    return json.loads((model / "config.json").read_text())["vocab_size"]


def exit_on_sigterm() -> None:
    """Turn SIGTERM into SystemExit, so that ``with Server(...)`` stops its server."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
