#!/usr/bin/env python3
"""Measure the memory of worker groups on a CPU, including their warm standbys: see benchmark/README.md.

    python benchmark/extra/group_memory.py [--quick] [--model DIR] [--groups 1 2] [-- FLAGS of the server]

Memory that several processes share counts once.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import START_TIMEOUT, Server, exit_on_sigterm, make_model


def taken(server: Server) -> float:
    """GB."""
    total = 0
    for process in server._family():
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total / 1e9


def wait_for_next_epochs(server: Server) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while any(group["next_epoch"] != "ready" for group in server.status()["groups"]):
        if time.monotonic() > deadline:
            raise RuntimeError("the warm standby of a group did not become ready")
        time.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--groups", type=int, nargs="+", default=[1, 2], metavar="N")
    parser.add_argument("--port", type=int, default=31955)
    parser.add_argument("flags", nargs="*", help="after --: flags of the server")
    args = parse_with_quick(parser, groups=[1])
    exit_on_sigterm()
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as directory, report.keeping("group_memory", args, results) as machine:
        for groups in args.groups:
            log = Path(directory, "log")
            with Server(args.model or make_model(), args.port, log, *args.flags, groups=groups) as server:
                server.wait_ready()
                wait_for_next_epochs(server)
                results.append({"groups": groups, "gb": taken(server)})
    print(report.describe(machine))
    print(report.markdown(["groups", "memory, GB"], [[each["groups"], f"{each['gb']:.2f}"] for each in results]))


if __name__ == "__main__":
    main()
