"""The systems under test. Each one starts its servers, injects a fault on request, and reports the recovery."""

from __future__ import annotations

import abc
import datetime
import itertools
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sglang_cpu.threads import SERVERS_ENV
from sglang_kevlar.chaos.processes import Processes, send_command
from sglang_kevlar.chaos.protocol import Command, HangCommand, RaiseCommand
from sglang_kevlar.config import given_flags
from sglang_kevlar.runtime.launcher import standby_frontend
from sglang_kevlar.verify.launch import ROLES, START_TIMEOUT, Restarted, Server

#: A hung SGLang server is killed after this long, as by Kubernetes' default liveness probe.
LIVENESS_TIMEOUT_S = 30.0
#: SGLang would otherwise wait a minute for dumps of its surviving ranks before it exits.
_NO_CRASH_DUMPS = {"SGLANG_CUDA_COREDUMP_BEFORE_CRASH": "0", "SGLANG_PYSPY_DUMP_BEFORE_CRASH": "0"}
_ENDLESS_HANG_S = 86_400.0
#: Frontends that use less than this share of a core have finished their imports.
_IDLE_CORES = 0.1
#: A measurement begins after this long, even if the frontends are still busy.
SETTLE_TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Deployment:
    """What all systems have in common."""

    #: A directory, or a name on the Hugging Face hub.
    model: Path | str
    #: The clients' port. A system also listens on the other `ports`.
    port: int
    log_dir: Path
    #: Flags of every server. `--stock` drops SGLang-Kevlar's own flags, so they may be among them.
    flags: Sequence[str] = ()
    replicas: int = 2
    start_timeout_s: float = START_TIMEOUT
    server_class: type[Server] = Server

    @property
    def router_metrics_port(self) -> int:
        return self.port + 5

    def replica_port(self, replica: int) -> int:
        return self.port + 10 * (replica + 1)

    def ports(self) -> list[int]:
        return [self.port, self.router_metrics_port, *map(self.replica_port, range(self.replicas))]

    def base_gpu_id(self, replica: int) -> int:
        """The first GPU of an unmodified server, so that it uses the GPUs of the worker group with its number."""
        return self.gpu_ids(replica).stop

    def gpu_ids(self, replicas: int) -> range:
        """The GPUs of the first ``replicas`` replicas."""
        flags = given_flags.with_canonical_names(self.flags)

        def number(flag: str, default: int) -> int:
            return int(given_flags.value(flags, flag) or default)

        ranks = number("--tp-size", 1) * number("--pp-size", 1)
        first, step = number("--base-gpu-id", 0), number("--gpu-id-step", 1)
        return range(first, first + replicas * ranks * step, step)


class System(abc.ABC):
    url: str

    def next_url(self) -> str:
        """Where a client sends its next attempt."""
        return self.url

    @abc.abstractmethod
    def wait_ready(self) -> None:
        """Raises RuntimeError if a server exits, or is not ready in time."""

    def settle(self) -> None:
        """Wait for work that a ready system does only once, and that a measurement would count as overhead."""
        return

    @abc.abstractmethod
    def kill(self) -> None:
        """SIGKILL the first scheduler of the replica with the most running requests."""

    @abc.abstractmethod
    def has_recovered(self) -> bool:
        """Whether the failed replica is ready again. Polled after each fault."""

    def detected_at(self) -> float | None:
        """The wall-clock time at which the fault was detected. None if the system does not report it."""
        return None

    @abc.abstractmethod
    def close(self) -> None: ...


class Kevlar(System):
    """SGLang-Kevlar with one worker group per replica."""

    def __init__(self, deployment: Deployment, *flags: str) -> None:
        self._timeout_s = deployment.start_timeout_s
        self.server = deployment.server_class(
            deployment.model,
            deployment.port,
            deployment.log_dir / "sglang-kevlar.log",
            *flags,
            groups=deployment.replicas,
            default_flags=deployment.flags,
        )
        self.url = self.server.url
        #: The status of the failed group, just before the fault.
        self._killed: dict[str, Any] = {}

    def wait_ready(self) -> None:
        self.server.wait_ready(self._timeout_s)
        # A warm standby that is still starting would compete with the load for the CPU.
        wait_until(lambda: all(group.get("next_epoch") != "starting" for group in self._groups()), self._timeout_s)

    def settle(self) -> None:
        # The first audits run during this delay. Then the standby frontend imports SGLang, which takes a whole core.
        time.sleep(standby_frontend.START_DELAY_S)
        deadline = time.monotonic() + SETTLE_TIMEOUT_S
        while self.server.busy_cores(ROLES["frontend"]) > _IDLE_CORES and time.monotonic() < deadline:
            pass

    def kill(self) -> None:
        os.kill(self._take_busiest()["pids"]["ranks"][0], signal.SIGKILL)

    def hang(self) -> None:
        """Block a scheduler's loop, which needs --allow-chaos. SIGSTOP would be detected sooner than a real hang."""
        self._order(HangCommand(seconds=_ENDLESS_HANG_S))

    def raise_exception(self) -> None:
        """On all ranks of a replica, which needs --allow-chaos."""
        self._order(RaiseCommand(on_all_ranks=True))

    def _order(self, command: Command) -> None:
        group = self._take_busiest()
        endpoint = Processes(group["pids"]["supervisor"]).paths.channel(group["id"], group["epoch"], "chaos0")
        send_command(endpoint, command)

    def _take_busiest(self) -> dict[str, Any]:
        self._killed = max(self._groups(), key=lambda group: group["running"])
        return self._killed

    def has_recovered(self) -> bool:
        group = next(group for group in self._groups() if group["id"] == self._killed["id"])
        return group["epoch"] > self._killed["epoch"] and group["state"] == "ready"

    def detected_at(self) -> float | None:
        failovers = self.server.status()["failovers"]
        return datetime.datetime.fromisoformat(failovers[-1]["at"]).timestamp() if failovers else None

    def close(self) -> None:
        self.server.__exit__()

    def _groups(self) -> list[dict[str, Any]]:
        return self.server.status()["groups"]


class RestartedSglang(System):
    """One unmodified SGLang server, which is restarted when it exits."""

    def __init__(self, deployment: Deployment, replica: int | None = None) -> None:
        """``replica``: the server's number behind a router, or None if clients connect to the server itself."""
        self._timeout_s = deployment.start_timeout_s
        port = deployment.port if replica is None else deployment.replica_port(replica)
        gpu = ["--base-gpu-id", str(deployment.base_gpu_id(replica or 0))]
        variables = _NO_CRASH_DUMPS | ({} if replica is None else {SERVERS_ENV: str(deployment.replicas)})

        def start(earlier_starts: int) -> Server:
            log = deployment.log_dir / f"sglang-{port}-{earlier_starts}.log"
            return deployment.server_class(
                deployment.model, port, log, *gpu, stock=True, variables=variables, default_flags=deployment.flags
            )

        self._worker = Restarted(start)
        self._first_server = self._worker.server
        self._killed: Server | None = None
        self._hung_at: float | None = None
        self.url = self._worker.url

    @property
    def pid(self) -> int:
        return self._worker.server.process.pid

    def wait_ready(self) -> None:
        # Wait for the first start alone: a server that exits before the kill has a wrong flag or too little memory.
        self._first_server.wait_ready(self._timeout_s)

    def kill(self, for_good: bool = False) -> None:
        self._killed, self._hung_at = self._worker.server, None
        self._worker.kill(for_good)

    def hang(self) -> None:
        self._killed, self._hung_at = self._worker.server, time.monotonic()
        os.kill(self._killed.pids()["scheduler"], signal.SIGSTOP)

    def has_recovered(self) -> bool:
        is_hung = self._worker.server is self._killed
        if is_hung and self._hung_at is not None and time.monotonic() > self._hung_at + LIVENESS_TIMEOUT_S:
            self.kill()
        return self._worker.server is not self._killed and self._worker.server.ready()

    def close(self) -> None:
        self._worker.close()


class BalancedSglang(System):
    """One `RestartedSglang` per replica. Clients take turns, and avoid a replica from the moment at which it fails."""

    def __init__(self, deployment: Deployment) -> None:
        self._workers = [RestartedSglang(deployment, replica) for replica in range(deployment.replicas)]
        self._turns = itertools.count()
        #: Has the newest request, and stands for the busiest replica. SGLang's own load reports lag.
        self._latest = self._workers[0]
        self._failed: RestartedSglang | None = None

    def next_url(self) -> str:
        healthy = [worker for worker in self._workers if worker is not self._failed] or self._workers
        self._latest = healthy[next(self._turns) % len(healthy)]
        return self._latest.url

    def wait_ready(self) -> None:
        for worker in self._workers:
            worker.wait_ready()

    def kill(self) -> None:
        self._failed = self._latest
        self._failed.kill()

    def hang(self) -> None:
        self._failed = self._latest
        self._failed.hang()

    def has_recovered(self) -> bool:
        if self._failed is not None and self._failed.has_recovered():
            self._failed = None
        return self._failed is None

    def close(self) -> None:
        for worker in self._workers:
            worker.close()


def wait_until(is_ready: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_ready():
        if time.monotonic() > deadline:
            raise RuntimeError(f"the system is not ready after {timeout_s:g} s")
        time.sleep(0.2)
