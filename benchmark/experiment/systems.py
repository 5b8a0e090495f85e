"""The systems under test that have a router. `sglang_kevlar.verify.systems` has the others."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.request import urlopen

from servers import TINY_MODEL_FLAGS, Server
from sglang_kevlar.verify import systems
from sglang_kevlar.verify.launch import Launch
from sglang_kevlar.verify.systems import RestartedSglang, System, wait_until


@dataclass(frozen=True)
class Deployment(systems.Deployment):
    flags: Sequence[str] = TINY_MODEL_FLAGS
    server_class: type[Server] = Server


class Routed(System):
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
        self._router: Launch | None = None

    def wait_ready(self) -> None:
        if self._router is None:
            for worker in self.workers:
                worker.wait_ready()
            # Start the router last: sglang-router polls workers that are not ready only every 30 s.
            self._router = Launch(self._command, self._log)
        wait_until(self._routes_to_all_workers, self._timeout_s)

    def _routes_to_all_workers(self) -> bool:
        if self._router is not None and self._router.process.poll() is not None:
            raise RuntimeError(f"the router exited; the end of {self._log}:\n{self._log.read_text()[-2000:]}")
        with contextlib.suppress(OSError), urlopen(f"{self.url}/workers", timeout=5) as response:
            return sum(worker["is_healthy"] for worker in json.load(response)["workers"]) >= len(self.workers)
        return False

    def kill(self) -> None:
        self._killed = max(self.workers, key=_running_requests)
        self._killed.kill()

    def has_recovered(self) -> bool:
        return self._killed.has_recovered()

    def close(self) -> None:
        if self._router is not None:
            self._router.__exit__()
        for worker in self.workers:
            worker.close()


def _running_requests(worker: RestartedSglang) -> int:
    with urlopen(f"{worker.url}/v1/loads", timeout=10) as response:
        return sum(load["num_running_reqs"] for load in json.load(response)["loads"])


class SglangRouter(Routed):
    def __init__(self, deployment: Deployment, python: str, router_flags: Sequence[str] = ()) -> None:
        """``python``: an interpreter that has sglang-router."""
        super().__init__(deployment, "sglang-router", [python, "-m", "sglang_router.launch_router", *router_flags])


class KevlarRouter(Routed):
    def __init__(self, deployment: Deployment, mode: str) -> None:
        command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", mode]
        super().__init__(deployment, f"{mode}-mode", command)
