#!/usr/bin/env python3
"""Stall and throughput with and without KV cache replication, for contexts of 32,000 tokens on simulated H100s.

    python benchmark/shadow_stall.py [--loads 0.4 0.8] [--copy-gb-s 20]

Both servers run at the same time. The load is the share of a replica's places that its streams take. One replica is
killed and stays out. Times are those of the simulated GPU (`kevlar_testing.e2e.paced_copies`). The two-layer model
is that of the tests, which `./scripts/test` creates.
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import numpy as np

import report
from servers import ROOT, exit_on_sigterm

# isort: split
from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e import paced_copies
from kevlar_testing.e2e.paced_copies import CONTEXT_TOKENS, PLACES, SLOWDOWN
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing

#: Throughput is timed between the first two of these tokens of each stream. Then comes the kill.
FIRST_TIMED, KILL_AT, OUTPUT_TOKENS = 20, 220, 300
TIMEOUT_S = 900


def measure(server: Server, streams: int, context: int, start: threading.Barrier) -> tuple[float, float, int]:
    """Failure-free tokens/s, the p99 of the streams' longest stalls, and the recomputed tokens."""
    times: list[list[float]] = [[] for _ in range(streams)]

    def read(number: int) -> None:
        body = request(tokens(context, number), OUTPUT_TOKENS).body
        with httpx.stream("POST", f"{server.url}/generate", json=body, timeout=TIMEOUT_S) as response:
            for event in EventReader(response):
                assert "error" not in event, event
                times[number].append(time.monotonic() / SLOWDOWN)

    with server, ThreadPoolExecutor(streams) as clients:
        start.wait(TIMEOUT_S)
        readers = [clients.submit(read, number) for number in range(streams)]
        eventually(lambda: min(map(len, times)) > KILL_AT, TIMEOUT_S)
        httpx.post(f"{server.url}/kevlar/groups/0/drain?grace=600").raise_for_status()
        server.kill(0)
        for reader in readers:
            reader.result()
        recomputed = server.status()["failovers"][0]["recomputed_tokens"]
    rate = sum((KILL_AT - FIRST_TIMED) / (each[KILL_AT] - each[FIRST_TIMED]) for each in times)
    return rate, float(np.percentile([np.diff(each[KILL_AT:]).max() for each in times], 99)), recomputed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", type=float, nargs="+", default=[0.4, 0.8])
    parser.add_argument("--copy-gb-s", type=float, default=20)
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    exit_on_sigterm()
    folder, rows = Path(tempfile.mkdtemp(prefix="kevlar-bench-")), list[list[str]]()
    loads, context = ([0.1], 500) if args.quick else (args.loads, CONTEXT_TOKENS - KILL_AT)
    with report.keeping("shadow-stall", args, rows) as machine, ThreadPoolExecutor(2) as both:
        for load in loads:
            start, runs = threading.Barrier(2), []
            for name, flags in ("with", ()), ("without", ("--shadow-memory", "0")):
                server = paced_copies.serve(
                    ROOT / "models/llama-f32", folder / f"{load}-{name}.log", args.copy_gb_s * 1e9, *flags
                )
                runs.append(both.submit(measure, server, 2 * round(load * PLACES), context, start))
            (rate, stall, lost), (plain_rate, plain_stall, plain_lost) = (run.result() for run in runs)
            ratios = stall / plain_stall, lost / plain_lost, rate / plain_rate
            rows.append([f"{100 * load:.0f} %", f"{stall:.2f}", f"{plain_stall:.2f}", *(f"{r:.3f}" for r in ratios)])
    head = ["load", "p99 stall, s", "without replication", "ratio", "recomputed, ratio", "failure-free tokens/s, ratio"]
    print(f"{report.describe(machine)}\n\n{report.markdown(head, rows)}\n")
    passes, overruns = pacing.count_passes(folder)
    print(f"Simulated GPUs: {overruns} of {passes} forward passes took longer than simulated. Logs: {folder}")


if __name__ == "__main__":
    main()
