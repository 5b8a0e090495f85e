"""A load balancer in front of several HTTP servers, set up as in production: HAProxy or nginx.

    with Balancer({"a": ("10.77.0.1", 30000), "b": ("10.77.0.2", 30000)}) as balancer:
        httpx.get(balancer.url)
        balancer.wait({"a": "UP", "b": "DOWN"})

Its configuration is the one in docker/balancers, so that tests run what users copy.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO

from kevlar_testing.paths import REPOSITORY
from kevlar_testing.ports import free_port

Start = Callable[..., subprocess.Popen]
#: Timeout in seconds for a start, an exit or a state change.
_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.02

_DOCUMENTED = REPOSITORY / "docker/balancers"
_FILES = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
#: The placeholder addresses of the frontends in the documented configuration.
_FIRST, _OTHERS = "10.0.0.1:30000", "10.0.0.2:30000"

_HAPROXY = """
global
    stats socket {directory}/stats mode 600 level admin
    # By default it makes room for as many as this machine lets it open.
    maxconn 1000
{documented}
"""

_NGINX = """
daemon off;
master_process off;
pid {directory}/pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {directory};
    proxy_temp_path {directory};
    fastcgi_temp_path {directory};
    uwsgi_temp_path {directory};
    scgi_temp_path {directory};
{documented}
}}
"""


def documented(kind: str, servers: Mapping[str, tuple[str, int]], listen: str) -> str:
    """Return the documented ``haproxy`` or ``nginx`` configuration, with ``servers`` and ``listen`` filled in."""
    lines = []
    for line in (_DOCUMENTED / _FILES[kind]).read_text().splitlines():
        if _FIRST in line:
            for name, (host, port) in servers.items():
                lines.append(line.replace(_FIRST, f"{host}:{port}").replace("server a", f"server {name}"))
        elif _OTHERS not in line:
            lines.append(re.sub(r"^(\s*(?:bind|listen)) [^;\s]+", rf"\1 {listen}", line))
    return "\n".join(lines)


def unavailable(kind: str = "haproxy") -> str | None:
    """Return why this load balancer is not available, or None if it is installed."""
    return None if shutil.which(kind) else f"no {kind} (Debian: apt-get install {kind})"


class Balancer:
    """Context manager. To run it on a simulated host, pass ``Host.popen`` and ``Host.network``.

    With ``cut_when_down``, HAProxy closes the streams of a server that fails its health checks. nginx has no active
    health checks: it skips a server for one second after a failed connection.
    """

    def __init__(
        self,
        servers: Mapping[str, tuple[str, int]],
        *,
        kind: str = "haproxy",
        cut_when_down: bool = False,
        address: str = "127.0.0.1",
        start: Start = subprocess.Popen,
        network: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._servers = servers
        self._kind = kind
        self._cut_when_down = cut_when_down
        self._address = address
        self._start = start
        self._network = network
        self._ending = contextlib.ExitStack()

    def __enter__(self) -> Balancer:
        with contextlib.ExitStack() as stack:
            self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kv-balancer-")))
            self._log: IO[bytes] = stack.enter_context((self._directory / "log").open("wb"))
            self.port = free_port()
            self.url = f"http://{self._address}:{self.port}"
            self._process = self._start(self._command(), stdout=self._log, stderr=subprocess.STDOUT)
            stack.callback(self._end)
            self._wait_listening()
            self._ending = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.close()

    def states(self) -> dict[str, str]:
        """Return HAProxy's state of each server: ``UP``, ``DOWN``, or a transition such as ``UP 1/2``."""
        header, *rows = self._ask("show stat").lstrip("# ").splitlines()
        columns = header.split(",")
        found = (dict(zip(columns, row.split(","), strict=False)) for row in rows if row)
        return {row["svname"]: row["status"] for row in found if row["svname"] in self._servers}

    def wait(self, wanted: Mapping[str, str]) -> None:
        """Wait until HAProxy reports the ``wanted`` states."""
        deadline = time.monotonic() + _TIMEOUT_S
        while (states := self.states()) != dict(wanted):
            assert time.monotonic() < deadline, f"{states}, not {wanted}, for {_TIMEOUT_S:g} s"
            time.sleep(POLL_INTERVAL_S)

    def set_state(self, name: str, state: str) -> None:
        """With ``drain``, HAProxy sends this server no new requests, until ``ready``."""
        error = self._ask(f"set server frontends/{name} state {state}").strip()
        assert not error, error

    def _ask(self, command: str) -> str:
        with socket.socket(socket.AF_UNIX) as stats:
            stats.settimeout(_TIMEOUT_S)
            stats.connect(str(self._directory / "stats"))
            stats.sendall(f"{command}\n".encode())
            return b"".join(iter(lambda: stats.recv(65_536), b"")).decode()

    def _configuration(self) -> str:
        text = documented(self._kind, self._servers, f"{self._address}:{self.port}")
        if self._cut_when_down:
            text = text.replace("default-server", "default-server on-marked-down shutdown-sessions")
        return text

    def _command(self) -> list[str]:
        frame = _NGINX if self._kind == "nginx" else _HAPROXY
        text = frame.format(directory=self._directory, documented=self._configuration())
        configuration = self._directory / "configuration"
        configuration.write_text(text)
        if self._kind == "nginx":
            return ["nginx", "-e", "stderr", "-p", str(self._directory), "-c", str(configuration)]
        return ["haproxy", "-db", "-f", str(configuration)]

    def _wait_listening(self) -> None:
        deadline = time.monotonic() + _TIMEOUT_S
        while True:
            with contextlib.suppress(OSError), self._network():
                socket.create_connection((self._address, self.port), timeout=1).close()
                if self._kind == "haproxy":
                    self.states()  # HAProxy opens its stats socket after its port
                return
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self._kind} does not start: {(self._directory / 'log').read_text()[-1000:]}")
            time.sleep(POLL_INTERVAL_S)

    def _end(self) -> None:
        self._process.send_signal(signal.SIGKILL)
        self._process.wait(_TIMEOUT_S)
