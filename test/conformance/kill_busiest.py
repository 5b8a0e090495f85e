#!/usr/bin/env python3
"""SIGKILL the worker that runs the most requests: the fault command of the conformance run.

    kill_busiest.py [PORT]           SGLang-Kevlar at this port of this host: rank 0 of the busiest group
    kill_busiest.py [PORT] --gather  the same, after `wait_whole.py --gather`
    kill_busiest.py --workers FILE   workers behind a router, from the file that systems.py writes:
                                     the busiest of them, with all of its processes

Prints the rank that it kills, and returns when the process has exited. Fails if no request is running, if the requests
are spread over several workers, or if the process is not a rank of a server that this user runs on this host.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import psutil
from wait_whole import order

#: seconds over which CPU time is measured
WINDOW = 0.08


def busiest_group(url: str, groups: list[dict[str, Any]], gathered: bool) -> dict[str, Any] | None:
    """Pick from the groups in SGLang-Kevlar's status. Return None unless one group runs all requests of the fault."""
    for group in groups[1:] if gathered else ():
        order(url, f"/kevlar/groups/{group['id']}/undrain")
    working = [group for group in groups if group["running"]]
    if not working or (len(working) > 1 and int(os.environ.get("KEVLAR_FAULT_REQUESTS", "1")) > 1):
        return None
    return max(working, key=lambda group: group["running"])


def busiest_rank(url: str, gathered: bool) -> int | None:
    """Return the pid of the busiest group's rank 0. Exit if that process is not a local rank of this user."""
    try:
        from sglang_kevlar.chaos.processes import NotLocalError, Processes
    except ImportError as error:
        sys.exit(f"{error}; first type: . .venv/bin/activate")
    try:
        with urlopen(f"{url}/kevlar/status", timeout=10) as response:
            groups = json.load(response)["groups"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"no SGLang-Kevlar answers at {url}: {error}")
    if (busiest := busiest_group(url, groups, gathered)) is None:
        return None
    name, pids = f"g{busiest['id']}.rank0", busiest["pids"]
    try:
        pid = Processes(pids["supervisor"]).find(name, pids["ranks"][0]).pid
        if os.stat(f"/proc/{pid}").st_uid != os.getuid():
            raise NotLocalError(f"{name} (pid {pid}) belongs to another user")
    except (OSError, NotLocalError) as error:
        sys.exit(f"nothing was killed: {error}")
    print(f"SIGKILL for rank 0 of worker group {busiest['id']} at {url}, pid {pid}", flush=True)
    return pid


def busiest_worker(url: str, file: Path, gathered: bool) -> int | None:
    """The process group of the SGLang server that runs the requests."""
    groups = [worker["pid"] for worker in json.loads(file.read_text())]
    try:
        with urlopen(f"{url}/kevlar/status", timeout=10) as response:
            busiest = busiest_group(url, json.load(response)["groups"], gathered)
    except HTTPError:  # another project's router
        return busiest_by_cpu_time(groups)
    return None if busiest is None else groups[busiest["id"]]


def busiest_by_cpu_time(groups: list[int]) -> int | None:
    """`/v1/loads` is a second old. This samples until one process group clearly leads, because a router's health checks
    generate tokens too."""
    members = {group: members_of(group) for group in groups}
    for _ in range(20):
        before = {group: cpu_seconds(members[group]) for group in groups}
        time.sleep(WINDOW)
        used = sorted((cpu_seconds(members[group]) - before[group], group) for group in groups)
        if used[-1][0] > WINDOW / 5 and used[-1][0] > 4 * used[-2][0]:
            return used[-1][1]
    return None


def members_of(group: int) -> list[int]:
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return [pid for pid in pids if stat(pid)[2:3] == [str(group)]]


def stat(pid: int) -> list[str]:
    """The fields of /proc/PID/stat after the name (state, parent, process group, ...); empty if there is no process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    except OSError:
        return []


def cpu_seconds(pids: list[int]) -> float:
    total = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):
            # What clock_getcpuclockid(3) returns on Linux: to the nanosecond, where /proc has ticks of 10 ms.
            total += time.clock_gettime((~pid << 3) | 2)
    return total


def is_gone(pid: int) -> bool:
    """A zombie counts as exited."""
    return stat(pid)[:1] in ([], ["Z"])


def kill_worker(pid: int) -> None:
    """Kill a process group and its descendants in other groups. None of them lives to report the end of another."""
    try:
        descendants = [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.NoSuchProcess:
        descendants = []
    for sig in (signal.SIGSTOP, signal.SIGKILL):
        for target in (-pid, *descendants):
            with contextlib.suppress(ProcessLookupError):
                os.kill(target, sig)


def wait_gone(pid: int) -> None:
    while not is_gone(pid):
        time.sleep(0.005)


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("port", nargs="?", type=int, help="of the server; default: 30000, or that of KEVLAR_FAULT_URL")
    parser.add_argument("--url", default=os.environ.get("KEVLAR_FAULT_URL", "http://127.0.0.1:30000"))
    parser.add_argument("--gather", action="store_true")
    parser.add_argument("--workers", type=Path)
    args = parser.parse_args()
    url = args.url if args.port is None else f"http://127.0.0.1:{args.port}"
    pid = busiest_worker(url, args.workers, args.gather) if args.workers else busiest_rank(url, args.gather)
    if pid is None:
        return "no request is running, or they are not all in one place"
    if args.workers:
        kill_worker(pid)
    else:
        os.kill(pid, signal.SIGKILL)
    wait_gone(pid)
    return None


if __name__ == "__main__":
    sys.exit(main())
