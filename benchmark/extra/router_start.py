#!/usr/bin/env python3
"""Measure how soon a router in relay mode responds after its command, and its memory: see benchmark/README.md.

    python benchmark/extra/router_start.py [--quick] [--python PYTHON] [--rounds 5]

The router has no workers, and is asked for /health every 5 ms.
"""

from __future__ import annotations

import argparse
import http.client
import statistics
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import exit_on_sigterm
from sglang_kevlar.verify.launch import START_TIMEOUT

POLL_INTERVAL_S = 0.005
COLUMNS = {"seconds": "first response, s", "cpu_seconds": "CPU time, s", "mib": "resident memory, MiB"}


def responds(port: int) -> bool:
    with suppress(ConnectionError), closing(http.client.HTTPConnection("127.0.0.1", port, START_TIMEOUT)) as connection:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200
    return False


def measure(python: str, port: int) -> dict[str, float]:
    if responds(port):
        raise RuntimeError(f"port {port} is in use; choose another with --port")
    command = [python, "-m", "sglang_kevlar", "router", "--router-mode", "relay", "--port", str(port)]
    began = time.monotonic()
    with subprocess.Popen([*command, "--log-level", "error"]) as router:
        try:
            while not responds(port):
                if router.poll() is not None or time.monotonic() - began > START_TIMEOUT:
                    raise RuntimeError("the router did not start")
                time.sleep(POLL_INTERVAL_S)
            seconds, process = time.monotonic() - began, psutil.Process(router.pid)
            cpu_seconds = sum(process.cpu_times()[:2])
            return {"seconds": seconds, "cpu_seconds": cpu_seconds, "mib": process.memory_info().rss / 2**20}
        finally:
            router.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", default=sys.executable, help="the Python of an environment with the package")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=31957)
    args = parse_with_quick(parser, rounds=1)
    exit_on_sigterm()
    results: list[dict[str, Any]] = []
    with report.keeping("router_start", args, results) as machine:
        results += (measure(args.python, args.port) for _ in range(args.rounds))
    rows = [
        [title, *(f"{summary(each[name] for each in results):.2f}" for summary in (statistics.median, max))]
        for name, title in COLUMNS.items()
    ]
    print(report.markdown(["", "median", "maximum"], rows))
    print(report.describe(machine))


if __name__ == "__main__":
    main()
