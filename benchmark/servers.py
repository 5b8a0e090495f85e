"""The servers of `sglang_kevlar.verify.launch`, set up for tiny models on few cores."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil

sys.path.append(str(Path(__file__).resolve().parents[1] / "test"))

from kevlar_testing import shared_memory
from sglang_kevlar.runtime.launcher import standby_frontend
from sglang_kevlar.verify import launch
from sglang_kevlar.verify.launch import START_TIMEOUT

ROOT = Path(__file__).resolve().parents[1]
#: On a CPU, `--dtype auto` makes float16 of a float32 model, which is slower.
TINY_MODEL_FLAGS = ("--dtype", "float32", "--random-seed", "7")
#: by the number of layers
MODEL_FOLDERS = {1: "models/one-layer", 4: "models/four-layers"}
#: Frontends that use less than this share of a core have finished their imports.
IDLE_CORES = 0.1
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


class Launch(launch.Launch):
    def _start(self, command: list[str], **options: Any) -> Any:
        shared_memory.isolate()  # a killed SGLang leaves files there
        # With tiny models, several threads per engine only compete for the cores.
        options["env"].setdefault("OMP_NUM_THREADS", "1")
        return start_process(command, **options)

    def cpu_seconds(self) -> float:
        """The total CPU time of all processes."""
        total = 0.0
        for process in self._family():
            with contextlib.suppress(OSError):
                total += cpu_seconds(process.pid)
        return total


class Server(launch.Server, Launch):
    def __init__(self, *arguments: Any, default_flags: Sequence[str] = TINY_MODEL_FLAGS, **options: Any) -> None:
        super().__init__(*arguments, default_flags=default_flags, **options)

    def wait_for_standby_frontend(self) -> None:
        """It imports SGLang some time after the start, which takes a core once in a server's life."""
        time.sleep(standby_frontend.START_DELAY_S)
        deadline = time.monotonic() + START_TIMEOUT
        while self.busy_cores(launch.ROLES["frontend"]) > IDLE_CORES:
            if time.monotonic() > deadline:
                raise RuntimeError(f"the frontends are still busy after {START_TIMEOUT:g} s; see {self.log}")


class WorkerGroup(Launch):
    """One ``python -m sglang_kevlar.launch_worker_group``."""

    def __init__(self, log: Path, *flags: str) -> None:
        super().__init__([sys.executable, "-m", "sglang_kevlar.launch_worker_group", *flags], log)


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
        found = self.pids_of("sglang::tokenizer_worker" if self._stock else launch.ROLES["frontend"])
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


def make_model(kind: str = "llama", layers: int = 4) -> Path:
    """A random-weight float32 model of tools/tiny_models/make_models.py. Created if it is missing."""
    script = [sys.executable, str(ROOT / "tools/tiny_models/make_models.py"), str(ROOT / MODEL_FOLDERS[layers])]
    flags = ["--kind", kind, "--layers", str(layers)]
    made = subprocess.run([*script, *flags], check=True, capture_output=True, text=True)
    return Path(made.stdout.split()[-1])


def vocabulary(model: Path) -> int:
    return json.loads((model / "config.json").read_text())["vocab_size"]


def exit_on_sigterm() -> None:
    """Turn SIGTERM into SystemExit, so that ``with Server(...)`` stops its server."""
    signal.signal(signal.SIGTERM, lambda *_: launch.raise_from_signal(SystemExit(143)))
