#!/usr/bin/env python3
"""How much later a crash is noticed on a host without pidfds.

    python benchmark/extra/crash_notice.py

Two servers with one replica each run side by side, one of them under a seccomp filter that refuses pidfds. Their ranks
and supervisors are killed in turn. The time runs from the SIGKILL until /kevlar/status no longer shows that epoch as
ready. The exit status is 1 if the slowest kill without pidfds is over 0.2 s behind the median with them.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

import httpx

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / "benchmark"), str(ROOT / "test")]

import report  # noqa: E402
from kevlar_testing.e2e.server import Server  # noqa: E402
from kevlar_testing.limited_hosts import command_prefix  # noqa: E402

MAX_DELAY_S = 0.2
HOSTS = {"with pidfds": [], "without": command_prefix("old_kernel")}


def seconds_until_noticed(server: Server, process: str) -> float:
    pid = server.pid(0, process)
    with httpx.Client(base_url=server.url) as http:
        time.sleep(random.uniform(0.5, 1.0))  # so that kills fall anywhere between two polls
        began = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        while http.get("/kevlar/status").json()["groups"][0]["state"] == "ready":
            time.sleep(0.002)
        seconds = time.monotonic() - began
    server.wait_ready()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, default=ROOT / "models/llama-f32")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    victims = ["rank"] if args.quick else ["rank"] * 10 + ["supervisor"] * 2
    times: dict[str, list[float]] = {host: [] for host in HOSTS}
    with report.keeping("crash-notice", args, times) as machine, contextlib.ExitStack() as stack:
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = {}
        for host, prefix in HOSTS.items():
            server = Server(args.model, logs / host, "--next-epoch", "off", groups=1, cold=True, prefix=prefix)
            servers[host] = stack.enter_context(server)
        for process in victims:
            for host, server in servers.items():
                times[host].append(seconds_until_noticed(server, process))
    rows = [[host, f"{1e3 * statistics.median(each):.0f}", f"{1e3 * max(each):.0f}"] for host, each in times.items()]
    print(report.describe(machine))
    print(report.markdown(["host", "median, ms", "longest, ms"], rows))
    delay_s = max(times["without"]) - statistics.median(times["with pidfds"])
    if delay_s > MAX_DELAY_S and not args.quick:
        sys.exit(f"without pidfds, a crash was noticed {delay_s:.2f} s later")


if __name__ == "__main__":
    main()
