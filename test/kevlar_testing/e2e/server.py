"""A real server under test: started as a user would, watched through its own status, killed for real."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import httpx
import psutil

from kevlar_testing import warm
from kevlar_testing.net.hosts import Host
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import store_name

START_TIMEOUT = 300.0
#: Tests kill far more often than the default restart backoff, of up to 30 s, is meant for.
RESTART = ("--restart-backoff-max", "0.5")
#: the flags of a server on the simulated GPU
ON_GPU = ("--device", "cuda", "--attention-backend", "torch_native", "--sampling-backend", "pytorch")
ON_GPU += ("--disable-cuda-graph", "--mem-fraction-static", "0.5")


class Server:
    """One `python -m sglang_kevlar.launch_server`; it runs on ``host``, if given. With ``behind``, the URLs of external
    workers, it is a `launch_router` in front of them."""

    def __init__(
        self,
        model: Path | None,
        log: Path,
        *flags: str,
        groups: int = 2,
        behind: Sequence[str] = (),
        env: dict[str, str] | None = None,
        host: Host | None = None,
        private_shm: bool = False,
        cold: bool = False,
        origin: warm.Origin | None = None,
        prefix: Sequence[str] = (),
        port: int | None = None,
        draws_seed: bool = False,
        admin_key_optional: bool = True,
    ) -> None:
        """``private_shm`` and ``origin``: see `warm.popen`. ``cold``: not forked from `warm`. ``prefix``: a command
        that executes the server's, which is then cold too. ``admin_key_optional``: the test calls admin routes without
        a key, as an RL framework does."""
        cold = cold or bool(prefix)
        self.port = port or free_port()
        #: enters the network namespace from which the server is reachable
        self.network = contextlib.nullcontext if host is None else host.network
        self.url = f"http://127.0.0.1:{self.port}"
        #: sent with `get` and `status`
        self.headers: dict[str, str] = {}
        self._admin_port = flags[flags.index("--admin-port") + 1] if "--admin-port" in flags else None
        self.groups = len(behind) + (0 if model is None else groups)
        #: the epoch in which each group was last killed
        self._killed: dict[int, int] = {}
        self.log = log
        if model is None:
            command = [sys.executable, "-m", "sglang_kevlar.launch_router"]
        else:
            command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", str(model)]
            command += ["--worker-groups", str(groups), "--dtype", "float32"]
            command += [] if draws_seed else ["--random-seed", "7"]
        command += ["--port", str(self.port), *(["--worker-urls", *behind] if behind else []), *flags]
        command += ["--admin-key-optional"] if admin_key_optional else []
        if not any(flag.startswith("--restart-backoff") for flag in flags):
            command += RESTART
        if groups != 1 and model is not None and "--next-epoch" not in flags:
            # A warm standby would take a third of the machine from tests in which requests migrate to another group.
            command += ("--next-epoch", "off")
        self._output = log.open("wb")
        start = subprocess.Popen if cold else functools.partial(warm.popen, private_shm=private_shm, origin=origin)
        self.process = (start if host is None else functools.partial(host.popen, start=start))(
            [*prefix, *command],
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env={**os.environ, "OMP_NUM_THREADS": "1", "KEVLAR_TEST_SERVER": str(self.port), **(env or {})},
            start_new_session=True,
        )

    def __enter__(self) -> Self:
        """Wait until the server is ready. The server is stopped when the block exits."""
        try:
            self.wait_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def admin_url(self) -> str:
        """The base URL of the admin routes."""
        return self.url if self._admin_port is None else f"http://127.0.0.1:{self._admin_port}"

    # ---- state

    def get(self, path: str, timeout: float = 10) -> httpx.Response:
        with self.network():
            return httpx.get(self.url + path, headers=self.headers, timeout=timeout)

    def status(self) -> dict[str, Any]:
        with self.network():
            return httpx.get(f"{self.admin_url}/kevlar/status", headers=self.headers, timeout=10).json()

    def group(self, group: int) -> dict[str, Any]:
        return self.status()["groups"][group]

    def wait(self, condition: Callable[[dict[str, Any]], bool], what: str, timeout: float = START_TIMEOUT) -> dict:
        """Poll the status until ``condition``. Fails with the end of the log."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                raise AssertionError(f"the server ended ({self.process.returncode}) before {what}:\n{self.log_end()}")
            with contextlib.suppress(httpx.HTTPError, json.JSONDecodeError):
                status = self.status()
                if condition(status):
                    return status
            time.sleep(0.1)
        raise AssertionError(f"no {what} within {timeout:g} s:\n{self.log_end()}")

    def wait_ready(self, groups: int | None = None) -> None:
        """All groups (or ``groups`` of them) serve and the warm-up is over. A group that was killed serves again."""
        wanted = self.groups if groups is None else groups
        self.wait(lambda s: sum(map(self._serves, s["groups"])) >= wanted, f"{wanted} ready groups")
        self.wait(lambda _: self.get("/health", timeout=30).status_code == 200, "health")

    def _serves(self, group: dict[str, Any]) -> bool:
        # On a busy machine the status still reports a killed group as ready for a while.
        return group["state"] == "ready" and group["epoch"] != self._killed.get(group["id"])

    def log_end(self, lines: int = 60) -> str:
        written = self.log.read_text(errors="replace").splitlines()
        return "\n".join([line for line in written if "GET /kevlar/status" not in line][-lines:])

    # ---- faults

    def pid(self, group: int, kind: str) -> int:
        pids = self.group(group)["pids"]
        return pids["ranks"][0] if kind == "rank" else pids[kind]

    def kill(self, group: int, kind: str = "rank", sig: int = signal.SIGKILL) -> int:
        epoch, pid = self.group(group)["epoch"], self.pid(group, kind)
        if sig == signal.SIGKILL:
            self._killed[group] = epoch
        os.kill(pid, sig)
        return pid

    def kill_all_at_once(self) -> None:
        """SIGKILL a rank of every group, with none of them running in between.

        The ranks are stopped first. Otherwise the survivor could begin a migrated request between two kills, and its
        crash would then rightly count against that request (the poison rule).
        """
        self._killed = {group["id"]: group["epoch"] for group in self.status()["groups"]}
        pids = [self.pid(group, "rank") for group in range(self.groups)]
        for sig in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, sig)

    @contextlib.contextmanager
    def without_restarts(self) -> Iterator[None]:
        """A group that crashes within the block is not restarted, because its supervisor is stopped."""
        supervisors = [self.kill(group, "supervisor", signal.SIGSTOP) for group in range(self.groups)]
        try:
            yield
        finally:
            for pid in supervisors:
                os.kill(pid, signal.SIGCONT)

    def frontend_pid(self) -> int:
        """The pid of the serving frontend, which is older than the standby frontend."""
        found = [pid for pid in self.descendants() if "entrypoints.frontend" in command_line(pid)]
        return min(found, key=lambda pid: int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]))

    def store_pid(self, group: int) -> int:
        """The pid of the store of the group's first rank. Waits for a restart of that process."""

        def find() -> list[int]:
            children = psutil.Process(self.process.pid).children()
            return [child.pid for child in children if store_name(group, 0) in command_line(child.pid)]

        return eventually(find, START_TIMEOUT)[0]

    def wait_idle(self) -> None:
        """No group runs a request. /health returns after the first group's response, while other probes still run."""
        self.wait(lambda s: not any(g["running"] for g in s["groups"]), "idle groups", 60)

    def serving_group(self) -> int:
        """A group that is running requests. A health probe counts too, so call `wait_idle` before sending them."""
        status = self.wait(lambda s: any(g["running"] for g in s["groups"]), "running request", 30)
        return max(status["groups"], key=lambda g: g["running"])["id"]

    def migrated_since(self, failovers: int) -> int:
        """How many requests migrated after the first ``failovers`` failovers. Waits for the record of the next one."""
        records = self.wait(lambda s: len(s["failovers"]) > failovers, "failover record", 30)["failovers"]
        return sum(record["redirected"] for record in records[failovers:])

    # ---- end

    def launch_id(self) -> str:
        """The id in the names of the server's shared memory files and of its default run directory."""
        for pid in self.descendants():
            if found := re.search(r"kevlar-\d+-([0-9a-f]{8})", command_line(pid)):
                return found[1]
        raise AssertionError("no process of the server names its run directory")

    def descendants(self) -> list[int]:
        """Every process this server started, by the environment they all inherit."""
        return [pid for pid in _pids() if pid != os.getpid() and self._is_ours(pid)]

    def _is_ours(self, pid: int) -> bool:
        with contextlib.suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            has_port = (b"--port", b"%d" % self.port) in itertools.pairwise(command)
            return has_port or f"KEVLAR_TEST_SERVER={self.port}".encode() in environment
        return False

    def stop(self, sig: int = signal.SIGTERM, timeout: float = 60.0) -> int:
        """Signal the launcher and wait until it exits. Returns its exit status."""
        if self.process.poll() is None:
            self.process.send_signal(sig)
        try:
            return self.process.wait(timeout)
        finally:
            if self.process.poll() is None:
                self.process.kill()
                self.process.wait()
            self._output.close()


def _pids() -> Iterator[int]:
    return (int(name) for name in os.listdir("/proc") if name.isdigit())
