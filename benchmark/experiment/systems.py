"""The systems under test. Each one starts its servers, kills a scheduler on request, and reports the recovery."""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from servers import START_TIMEOUT, TINY_MODEL_FLAGS, Restarted, Server
from sglang_kevlar.config import given_flags


@dataclass(frozen=True)
class Deployment:
    """What all systems have in common."""

    #: A directory, or a name on the Hugging Face hub.
    model: Path | str
    #: The clients' port. A system also listens on the other `ports`.
    port: int
    log_dir: Path
    #: Flags of every server. `--stock` drops SGLang-Kevlar's own flags, so they may be among them.
    flags: Sequence[str] = TINY_MODEL_FLAGS
    replicas: int = 2
    start_timeout_s: float = START_TIMEOUT

    @property
    def router_metrics_port(self) -> int:
        return self.port + 5

    def replica_port(self, replica: int) -> int:
        return self.port + 10 * (replica + 1)

    def ports(self) -> list[int]:
        return [self.port, self.router_metrics_port, *map(self.replica_port, range(self.replicas))]

    def base_gpu_id(self, replica: int) -> int:
        """The first GPU of an unmodified server, so that it uses the GPUs of the worker group with its number."""
        flags = given_flags.with_canonical_names(self.flags)

        def number(flag: str, default: int) -> int:
            return int(given_flags.value(flags, flag) or default)

        ranks = number("--tp-size", 1) * number("--pp-size", 1)
        return number("--base-gpu-id", 0) + replica * ranks * number("--gpu-id-step", 1)


class Kevlar:
    """SGLang-Kevlar with one worker group per replica."""

    def __init__(self, deployment: Deployment, *flags: str) -> None:
        self._timeout_s = deployment.start_timeout_s
        self._server = Server(
            deployment.model,
            deployment.port,
            deployment.log_dir / "sglang-kevlar.log",
            *flags,
            groups=deployment.replicas,
            default_flags=deployment.flags,
        )
        self.url = self._server.url
        #: The status of the killed group, just before the kill.
        self._killed: dict[str, Any] = {}

    def wait_ready(self) -> None:
        self._server.wait_ready(self._timeout_s)
        # A warm standby that is still starting would compete with the load for the CPU.
        _wait(lambda: all(group.get("next_epoch") != "starting" for group in self._groups()), self._timeout_s)

    def kill(self) -> None:
        """SIGKILL the first scheduler of the replica with the most running requests."""
        self._killed = max(self._groups(), key=lambda group: group["running"])
        os.kill(self._killed["pids"]["ranks"][0], signal.SIGKILL)

    def has_recovered(self) -> bool:
        """Whether the killed replica is ready again."""
        group = next(group for group in self._groups() if group["id"] == self._killed["id"])
        return group["epoch"] > self._killed["epoch"] and group["state"] == "ready"

    def detected_at(self) -> float | None:
        """The wall-clock time at which the kill was detected. None if the system does not report it."""
        failovers = self._server.status()["failovers"]
        return datetime.datetime.fromisoformat(failovers[-1]["at"]).timestamp() if failovers else None

    def close(self) -> None:
        self._server.__exit__()

    def _groups(self) -> list[dict[str, Any]]:
        return self._server.status()["groups"]


class RestartedSglang:
    """One unmodified SGLang server, which is restarted when it exits."""

    def __init__(self, deployment: Deployment, replica: int | None = None) -> None:
        """``replica``: the server's number behind a router, or None if clients connect to the server itself."""
        self._timeout_s = deployment.start_timeout_s
        port = deployment.port if replica is None else deployment.replica_port(replica)
        gpu = ["--base-gpu-id", str(deployment.base_gpu_id(replica or 0))]

        def start(earlier_starts: int) -> Server:
            log = deployment.log_dir / f"sglang-{port}-{earlier_starts}.log"
            return Server(deployment.model, port, log, *gpu, stock=True, default_flags=deployment.flags)

        self._worker = Restarted(start)
        self._first_server = self._worker.server
        self._killed: Server | None = None
        self.url = self._worker.url

    def wait_ready(self) -> None:
        # Wait for the first start alone: a server that exits before the kill has a wrong flag or too little memory.
        self._first_server.wait_ready(self._timeout_s)

    def running_requests(self) -> int:
        loads = json.loads(self._worker.server.get("/v1/loads"))["loads"]
        return sum(load["num_running_reqs"] for load in loads)

    def kill(self, for_good: bool = False) -> None:
        self._killed = self._worker.server
        self._worker.kill(for_good)

    def has_recovered(self) -> bool:
        return self._worker.server is not self._killed and self._worker.server.ready()

    def detected_at(self) -> None:
        return None

    def close(self) -> None:
        self._worker.close()


class Routed:
    """A router in front of one `RestartedSglang` per replica."""

    def __init__(self, deployment: Deployment, name: str, command: Sequence[str]) -> None:
        """``command`` starts the router, which takes the flags of sglang-router."""
        self.url = f"http://127.0.0.1:{deployment.port}"
        self._timeout_s = deployment.start_timeout_s
        self._log = deployment.log_dir / f"{name}.log"
        self.workers = [RestartedSglang(deployment, replica) for replica in range(deployment.replicas)]
        self._killed = self.workers[0]
        self._command = [*command, "--host", "127.0.0.1", "--port", str(deployment.port)]
        self._command += ["--prometheus-port", str(deployment.router_metrics_port)]
        self._command += ["--worker-urls", *(worker.url for worker in self.workers)]
        self._router: subprocess.Popen[bytes] | None = None

    def wait_ready(self) -> None:
        if self._router is None:
            for worker in self.workers:
                worker.wait_ready()
            # Start the router last: sglang-router polls workers that are not ready only every 30 s.
            with self._log.open("wb") as log:
                self._router = subprocess.Popen(self._command, stdout=log, stderr=subprocess.STDOUT)
        _wait(self._routes_to_all_workers, self._timeout_s)

    def _routes_to_all_workers(self) -> bool:
        if self._router is not None and self._router.poll() is not None:
            raise RuntimeError(f"the router exited; the end of {self._log}:\n{self._log.read_text()[-2000:]}")
        with contextlib.suppress(OSError), urlopen(f"{self.url}/workers", timeout=5) as response:
            return sum(worker["is_healthy"] for worker in json.load(response)["workers"]) >= len(self.workers)
        return False

    def kill(self) -> None:
        self._killed = max(self.workers, key=RestartedSglang.running_requests)
        self._killed.kill()

    def has_recovered(self) -> bool:
        return self._killed.has_recovered()

    def detected_at(self) -> None:
        return None

    def close(self) -> None:
        if self._router is not None:
            self._router.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._router.wait(10)
            self._router.kill()
            self._router.wait()
        for worker in self.workers:
            worker.close()


class SglangRouter(Routed):
    def __init__(self, deployment: Deployment, python: str, router_flags: Sequence[str] = ()) -> None:
        """``python``: an interpreter that has sglang-router."""
        super().__init__(deployment, "sglang-router", [python, "-m", "sglang_router.launch_router", *router_flags])


class KevlarRouter(Routed):
    def __init__(self, deployment: Deployment, mode: str) -> None:
        command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", mode]
        super().__init__(deployment, f"{mode}-mode", command)


System = Kevlar | RestartedSglang | Routed


def _wait(is_ready: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_ready():
        if time.monotonic() > deadline:
            raise RuntimeError(f"the system is not ready after {timeout_s:g} s")
        time.sleep(0.2)
