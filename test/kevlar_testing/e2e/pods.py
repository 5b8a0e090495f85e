"""Servers of one replica, ours or SGLang's, behind a router of another project. Their faults are `batch_faults`."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psutil

from kevlar_testing.e2e.batch_faults import BatchFaults
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.net.balancer import Balancer
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually

#: `scripts/setup --full` installs the routers into this environment.
ROUTERS = Path(os.environ.get("KEVLAR_ROUTERS") or f"{sys.prefix}/routers")
#: Started as modules, because both packages install a command named `smg`.
ROUTER_MODULES = {"sglang-router": "sglang_router.cli", "smg": "smg.cli"}
MODEL_NAME = "tiny"
POD_FLAGS = ("--served-model-name", MODEL_NAME, "--sleep-on-idle")
_PLAIN_HAPROXY = """
defaults
    mode http
    retries 0
    option http-no-delay
    timeout connect 10s
    timeout check 10s
    timeout client 1h
    timeout server 1h
listen frontends
    bind 127.0.0.1:{port}
    balance roundrobin
    option httpchk GET /health
"""


class KevlarPod:
    """As on a GPU, it has no warm standby, so a restart loads the weights."""

    def __init__(
        self,
        model: Path,
        folder: Path,
        *flags: str,
        env: Mapping[str, str] = {},
        port: int | None = None,
        groups: int = 1,
    ) -> None:
        self.faults = BatchFaults(folder)
        flags = (*POD_FLAGS, "--fleet", "on", "--next-epoch", "off", *flags)
        environment = {**self.faults.environment, **env}
        self.server = Server(model, folder / "log", *flags, groups=groups, env=environment, port=port)
        self.url = self.server.url

    def wait_ready(self) -> None:
        self.server.wait_ready()

    def kill_rank(self) -> None:
        self.server.kill(0)

    def crash_rank(self) -> None:
        self.faults.crash_next_pass(self.server.pid(0, "rank"))

    def restart_if_exited(self) -> None:
        assert self.server.process.poll() is None, self.server.log_end()

    def stop(self) -> None:
        self.server.stop()


class SglangPod:
    def __init__(self, model: Path, folder: Path, *flags: str, env: Mapping[str, str] = {}) -> None:
        self.faults = BatchFaults(folder)
        environment = {**self.faults.environment, **env}
        usual = (*POD_FLAGS, "--random-seed", "7")
        self._worker = SglangWorker(model, free_port(), folder / "log", *flags, env=environment, usual=usual)
        self.url = self._worker.url

    def wait_ready(self) -> None:
        self._worker.wait_ready()

    def kill_rank(self) -> None:
        self._rank().kill()

    def crash_rank(self) -> None:
        self.faults.crash_next_pass(self._rank().pid)

    def kill(self) -> None:
        """SIGKILL for the whole pod. Unlike `stop`, it does not wait."""
        self._worker.kill()

    def _rank(self) -> psutil.Process:
        children = self._worker.process.children(recursive=True)
        (scheduler,) = (child for child in children if "sglang::scheduler" in command_line(child.pid))
        return scheduler

    def restart_if_exited(self) -> None:
        """What kubelet does, without its backoff."""
        if not self._worker.is_alive():
            self._worker.start()

    def stop(self) -> None:
        self._worker.stop()


Pod = KevlarPod | SglangPod


@contextlib.contextmanager
def running_pods(
    kind: type[Pod], count: int, model: Path, folder: Path, *flags: str, env: Mapping[str, str] = {}
) -> Iterator[list[Pod]]:
    with contextlib.ExitStack() as stack:
        pods = []
        for number in range(count):
            pods.append(kind(model, folder / f"{kind.__name__}{number}", *flags, env=env))
            stack.callback(pods[-1].stop)
        for pod in pods:
            pod.wait_ready()
        yield pods


@contextlib.contextmanager
def running_siblings(
    count: int, model: Path, folder: Path, *flags: str, env: Mapping[str, str] = {}
) -> Iterator[list[KevlarPod]]:
    """Pods that all lend to each other when the block begins."""
    ports = [free_port() for _ in range(count)]
    environment = {"SGLANG_KEVLAR_SIBLINGS": ",".join(f"127.0.0.1:{port}" for port in ports), **env}
    with contextlib.ExitStack() as stack:
        pods = []
        for number, port in enumerate(ports):
            pods.append(KevlarPod(model, folder / f"pod{number}", *flags, env=environment, port=port))
            stack.callback(pods[-1].stop)
        wait_for_siblings(pods)
        yield pods


def wait_for_siblings(pods: Sequence[KevlarPod]) -> None:
    for pod in pods:
        pod.wait_ready()
    for pod in pods:
        pod.server.wait(lambda status: len(lenders_in(status)) == min(len(pods) - 1, 4), "siblings that lend", 60)


def wait_for_kv_holder(server: Server) -> None:
    def replicates_to_sibling(status: dict) -> bool:
        holders = [row["name"] for row in status["siblings"]["borrows_from"] if row["holds_kv"]]
        return [status["groups"][0]["shadow"]["to"]] == holders

    server.wait(replicates_to_sibling, "KV replication to a sibling", 60)


def lenders_in(status: dict) -> list[dict]:
    return [row for row in status["siblings"]["borrows_from"] if row["reason"] is None]


@contextlib.contextmanager
def other_router(name: str, worker_urls: Sequence[str], log: Path, *flags: str) -> Iterator[str]:
    """Yields the URL of one of `ROUTER_MODULES`, once all workers are healthy in it."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    command = [f"{ROUTERS}/bin/python", "-m", ROUTER_MODULES[name], "launch", "--host", "127.0.0.1"]
    command += ["--port", str(port), "--prometheus-port", str(free_port()), "--worker-urls", *worker_urls, *flags]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)

    def serves() -> bool:
        assert process.poll() is None, log.read_text(errors="replace")[-3000:]
        with contextlib.suppress(httpx.HTTPError):
            is_healthy = httpx.get(f"{url}/health", timeout=5).status_code == 200
            return is_healthy and len(healthy_workers(url)) == len(worker_urls)
        return False

    try:
        eventually(serves, 60)
        yield url
    finally:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(20)
        process.kill()
        process.wait()


class PlainHaproxy(Balancer):
    """It knows only SGLang's health check, has HAProxy's default intervals, and retries nothing."""

    def _configuration(self) -> str:
        servers = "".join(f"    server {name} {host}:{port} check\n" for name, (host, port) in self._servers.items())
        return _PLAIN_HAPROXY.format(port=self.port) + servers


@contextlib.contextmanager
def plain_haproxy(worker_urls: Sequence[str]) -> Iterator[str]:
    """Yields its URL."""
    servers = {f"pod{number}": ("127.0.0.1", urlsplit(url).port) for number, url in enumerate(worker_urls)}
    with PlainHaproxy(servers) as balancer:
        yield balancer.url


def healthy_workers(router_url: str) -> list[dict]:
    workers = httpx.get(f"{router_url}/workers", timeout=5).json()["workers"]
    return [worker for worker in workers if worker["is_healthy"]]
