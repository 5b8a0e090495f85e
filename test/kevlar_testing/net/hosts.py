"""Simulates several hosts on one machine, and network faults between them. Each host is a network namespace.

    with Hosts("a", "b") as hosts:                    # kernel bridge at full speed; only down() and up()
        server = hosts["a"].popen([...])              # listens on hosts["a"].address
        with hosts["b"].network():                    # sockets and processes created here belong to host b
            socket.create_connection((hosts["a"].address, 80))
        hosts["a"].down()                             # the cable is pulled: no FIN, no RST, silence

    with Hosts("a", "b", "c", wire=True) as hosts:    # user-space switch; supports all of ``Faults``
        hosts.fault(Faults(blocked=True), source="a", target="b")
        hosts.heal()

Only the network is isolated: hosts share pids, files and /dev/shm. ARP entries are static, so ARP does not reveal that
a host is down, just as behind a router. On exit, all processes in the namespaces are killed and the namespaces removed.
Namespaces leaked by a SIGKILLed test are removed by the next test, or by this module as a program.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from kevlar_testing.net.link_faults import NONE, Faults
from kevlar_testing.paths import TESTS

_NAMESPACES = Path("/run/netns")
_CLONE_NEWNET = 0x40000000
#: A namespace's name has the pid and the start time of its owner, because pids are reused.
_NAME = re.compile(r"kv-(\d+)-(\d+)-\d+-\w+")
_SWITCH = "switch"
_serial = itertools.count()
#: seconds to wait for a command, a reply from wire.py, or the exit of a killed process
_TIMEOUT_S = 20.0


class HostsError(Exception):
    """An `ip` command or the wire.py process failed."""


@functools.cache
def unavailable(wire: bool = False) -> str | None:
    """Return why this machine cannot simulate hosts, or None if it can."""
    if shutil.which("ip") is None:
        return "no ip (Debian: apt-get install iproute2)"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if wire and not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return "no /dev/net/tun"
    try:
        with Hosts("probe", wire=wire):
            return None
    except HostsError as problem:
        return str(problem)


def _run(*command: str, lines: Iterable[str] = ()) -> None:
    done = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True, timeout=_TIMEOUT_S)
    if done.returncode:
        raise HostsError(f"{' '.join(command)} failed: {done.stderr.strip() or done.stdout.strip()}")


def _started(pid: int) -> int | None:
    """Return the start time of ``pid`` in clock ticks, or None if there is no such process."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    except (OSError, IndexError):
        return None


def _inside(namespaces: Sequence[str]) -> list[int]:
    """The processes in these namespaces, except for the calling process."""
    files = set()
    for namespace in namespaces:
        with contextlib.suppress(OSError):
            found = (_NAMESPACES / namespace).stat()
            files.add((found.st_dev, found.st_ino))
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            with contextlib.suppress(OSError):
                found = (entry / "ns/net").stat()
                if (found.st_dev, found.st_ino) in files:
                    pids.append(int(entry.name))
    return pids


def _remove(namespaces: Sequence[str]) -> None:
    """Kill the processes in the namespaces, then remove them. Another process may remove them concurrently."""
    deadline = time.monotonic() + _TIMEOUT_S
    while (pids := _inside(namespaces)) and time.monotonic() < deadline:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)
    for namespace in namespaces:
        subprocess.run(["ip", "netns", "del", namespace], capture_output=True, timeout=_TIMEOUT_S)


def sweep() -> list[str]:
    """Remove the namespaces whose owner process has exited, and return their names."""
    left = []
    if _NAMESPACES.is_dir():
        for entry in _NAMESPACES.iterdir():
            owner = _NAME.fullmatch(entry.name)
            if owner is not None and _started(int(owner[1])) != int(owner[2]):
                left.append(entry.name)
    if left:
        _remove(left)
    return left


class Host:
    """One network namespace, with one interface ``eth0``."""

    def __init__(self, hosts: Hosts, name: str, index: int) -> None:
        self.name = name
        self.namespace = f"{hosts.prefix}-{name}"
        self.address = f"10.77.0.{index + 1}"
        self.mac = f"02:00:00:00:00:{index + 1:02x}"
        self.index = index
        self._hosts = hosts

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Sockets and processes that *this thread* creates inside the block belong to this host for good."""
        setns = ctypes.CDLL(None, use_errno=True).setns
        with open("/proc/thread-self/ns/net") as before, open(_NAMESPACES / self.namespace) as there:
            if setns(there.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter {self.namespace}")
            try:
                yield
            finally:
                if setns(before.fileno(), _CLONE_NEWNET):
                    os.abort()  # in the wrong network every later test would fail, with no hint of why

    def popen(self, command: Sequence[str], start: Callable[..., Any] = subprocess.Popen, **options: Any) -> Any:
        """Start a process on this host. The process and its descendants are killed when `Hosts` exits."""
        with self.network():
            process = start(command, **options)
        self._hosts.children.append(process)
        return process

    def pids(self) -> list[int]:
        """All processes on this host, including the descendants of those that `popen` started."""
        return _inside([self.namespace])

    def down(self) -> None:
        """Take the link down: all traffic is dropped, including frames in flight. Connections stay open."""
        self._hosts.carrier(self, up=False)

    def up(self) -> None:
        self._hosts.carrier(self, up=True)

    def limit(self, bytes_per_s: int) -> None:
        """Limit what this host sends, with a queue of 50 ms."""
        bucket = "tbf", "rate", f"{bytes_per_s}bps", "burst", "128kb", "latency", "50ms"
        _run("tc", "-n", self.namespace, "qdisc", "replace", "dev", "eth0", "root", *bucket)


class Hosts:
    """Context manager that creates the named hosts.

    ``seed`` decides which frames a fault hits. ``grace`` is how many seconds the descendants of the killed child
    processes get for their cleanup on exit.
    """

    def __init__(self, *names: str, wire: bool = False, seed: int = 0, grace: float = 3.0) -> None:
        if len(set(names)) != len(names) or not 0 < len(names) < 255 or _SWITCH in names:
            raise ValueError(f"names of hosts differ from each other and from {_SWITCH!r}: {names}")
        self.prefix = f"kv-{os.getpid()}-{_started(os.getpid())}-{next(_serial)}"
        self._hosts = {name: Host(self, name, index) for index, name in enumerate(names)}
        self._switch = f"{self.prefix}-{_SWITCH}"
        self._seed = seed
        self._grace = grace
        self._with_wire = wire
        self._wire: subprocess.Popen[str] | None = None
        self._down: set[int] = set()
        self._faults: dict[tuple[int, int], Faults] = {}
        self.children: list[subprocess.Popen] = []

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    def __iter__(self) -> Iterator[Host]:
        return iter(self._hosts.values())

    def __enter__(self) -> Hosts:
        sweep()
        try:
            _run("ip", "-batch", "-", lines=[f"netns add {name}" for name in self._names()])
            if self._with_wire:
                self._start_wire()
            else:
                self._make_bridge()
            for host in self:
                self._configure(host)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.close()
        except KeyboardInterrupt:
            self.close()
            raise

    def close(self) -> None:
        for child in self.children:
            child.kill()
        deadline = time.monotonic() + self._grace
        while time.monotonic() < deadline and _inside(self._names()):
            time.sleep(0.01)
        _remove(self._names())
        for child in self.children:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(timeout=_TIMEOUT_S)
        if self._wire is not None:
            self._wire.kill()
            self._wire.wait(_TIMEOUT_S)
            for pipe in (self._wire.stdin, self._wire.stdout, self._wire.stderr):
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()  # type: ignore[union-attr]

    # ---- faults

    def fault(self, faults: Faults, *, source: str | None = None, target: str | None = None) -> None:
        """Replace the faults from ``source`` to ``target`` (None: all hosts). They are in effect on return."""
        sources = [host.index for host in self if source in (None, host.name)]
        targets = [host.index for host in self if target in (None, host.name)]
        if not sources or not targets:
            raise KeyError(f"no such host: {source!r} to {target!r}")
        for pair in itertools.product(sources, targets):
            self._faults[pair] = faults
        self._set_paths(itertools.product(sources, targets))

    def heal(self) -> None:
        """Clear all faults and bring all links up."""
        for host in self:
            if host.index in self._down:
                host.up()
        if self._with_wire:
            self.fault(NONE)

    def carrier(self, host: Host, *, up: bool) -> None:
        (self._down.discard if up else self._down.add)(host.index)
        if self._with_wire:
            self._order({"carrier": host.index, "up": up})
            everybody = range(len(self._hosts))
            self._set_paths({(i, host.index) for i in everybody} | {(host.index, i) for i in everybody})
        else:
            _run("ip", "-n", self._switch, "link", "set", f"p{host.index}", "up" if up else "down")

    def _set_paths(self, pairs: Iterable[tuple[int, int]]) -> None:
        for source, target in pairs:
            down = {source, target} & self._down
            faults = Faults(blocked=True) if down else self._faults.get((source, target), NONE)
            self._order({"from": [source], "to": [target], "faults": asdict(faults)})

    def _order(self, order: dict[str, Any]) -> Any:
        if self._wire is None:
            raise ValueError("such faults need Hosts(..., wire=True)")
        assert self._wire.stdin is not None and self._wire.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            self._wire.stdin.write(json.dumps(order) + "\n")
            self._wire.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        assert self._wire is not None and self._wire.stdout is not None and self._wire.stderr is not None
        if not select.select([self._wire.stdout], [], [], _TIMEOUT_S)[0]:
            raise HostsError(f"the wire says nothing for {_TIMEOUT_S:g} s")
        line = self._wire.stdout.readline()
        if not line:
            raise HostsError(f"the wire ended ({self._wire.wait(_TIMEOUT_S)}): {self._wire.stderr.read()[-500:]}")
        return json.loads(line)

    # ---- setup

    def _names(self) -> list[str]:
        return [*(host.namespace for host in self), *([] if self._with_wire else [self._switch])]

    def _start_wire(self) -> None:
        files = [str(_NAMESPACES / host.namespace) for host in self]
        self._wire = subprocess.Popen(
            [sys.executable, "-m", "kevlar_testing.net.wire", str(self._seed), *files],
            cwd=TESTS,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C must reach only the test, which then stops wire.py
        )
        if self._answer() != "ready":
            raise HostsError("the wire does not start")

    def _make_bridge(self) -> None:
        cables = [
            f"link add p{host.index} netns {self._switch} type veth peer name eth0 netns {host.namespace}"
            for host in self
        ]
        _run("ip", "-batch", "-", lines=cables)
        ports = [f"link set p{host.index} master bridge up" for host in self]
        lines = ["link add bridge type bridge forward_delay 0", "link set bridge up", *ports]
        _run("ip", "-n", self._switch, "-batch", "-", lines=lines)

    def _configure(self, host: Host) -> None:
        others = [other for other in self if other is not host]
        lines = [
            "link set lo up",
            f"link set eth0 address {host.mac}",
            f"address add {host.address}/24 dev eth0",
            "link set eth0 up",
            *(f"neighbour replace {other.address} lladdr {other.mac} dev eth0 nud permanent" for other in others),
        ]
        _run("ip", "-n", host.namespace, "-batch", "-", lines=lines)


if __name__ == "__main__":
    print("\n".join(sweep()) or "nothing was left")
