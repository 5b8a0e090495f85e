#!/usr/bin/env python3
"""The paper's experiment: a replica is killed under Poisson load, and clients retry until they succeed.

    python benchmark/experiment/run.py [--rates 0.5 1 1.5] [--router-python PATH] [--quick]

See benchmark/README.md. Plots and raw results go to benchmark/results.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from experiment.figures import Run, collect, mean_p99
from experiment.plots import draw
from experiment.systems import Deployment, SglangRouter
from experiment.workload import conversation, poisson, read_trace
from options import parse_with_quick
from servers import exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.verify.load.driver import run_in_batches, run_load
from sglang_kevlar.verify.load.retrying_client import RequestSpec
from sglang_kevlar.verify.systems import Kevlar, RestartedSglang, System

RATES = (0.5, 1.0, 1.5)
DURATION_S, KILL_AT_S, DRAIN_TIMEOUT_S = 60.0, 20.0, 120.0
#: A quick run has so many requests, with so many output tokens at most, and the kill comes after so many seconds.
QUICK_REQUESTS, QUICK_TOKENS, QUICK_KILL_AT_S = 6, 50, 1.0
KEVLAR = "SGLang-Kevlar"


def systems(args: argparse.Namespace) -> dict[str, Callable[[Deployment], System]]:
    """The systems by name, in the order of the tables."""
    chosen: dict[str, Callable[[Deployment], System]] = {"SGLang, restarted": RestartedSglang}
    if args.router_python:
        chosen["SGLang behind sglang-router"] = lambda deployment: SglangRouter(deployment, args.router_python)
    if not args.quick:
        chosen[f"{KEVLAR}, --shadow-memory 0"] = lambda deployment: Kevlar(deployment, "--shadow-memory", "0")
    chosen[KEVLAR] = Kevlar
    return chosen


def baseline_outputs(url: str, specs: list[RequestSpec]) -> list[list[int]]:
    """The failure-free outputs. They are greedy and in float32, so they do not depend on the batch."""
    print(f"computing {len(specs)} failure-free outputs", file=sys.stderr, flush=True)
    streams = asyncio.run(run_in_batches(url, specs, batch_size=8, timeout_s=300))
    return [stream.event(-1)["output_ids"] for stream in streams]


def table(runs: list[Run]) -> str:
    head = ["requests/s", "system", "latency, s", "TTFT, s", "time per token, ms", "failed attempts"]
    head += ["never completed", "changed outputs"]
    rows = []
    for run in runs:
        failures = {kind: count for kind, count in run.failures.items() if kind != "never completed"}
        cells = [_pair(mean_p99(run.latency)), _pair(mean_p99(run.ttft)), _pair(mean_p99(run.tpot), 1e3, 1)]
        cells += [", ".join(f"{count} {kind}" for kind, count in sorted(failures.items())) or "0"]
        rows.append(
            [f"{run.rate:g}", run.system, *cells, run.failures.get("never completed", 0), run.changed],
        )
    return report.markdown(head, rows)


def recovery(runs: list[Run]) -> str:
    """The table of what happened after the kill."""
    head = ["requests/s", "system", "detection, ms", "requests interrupted", "shortest stall, s", "longest stall, s"]
    rows = []
    for run in runs:
        stalled = [float("inf") if one is None else one for one in run.stalled]
        cells = ["-" if run.detected_after is None else f"{run.detected_after * 1e3:.0f}", len(stalled)]
        cells += [f"{min(stalled):.2f}", f"{max(stalled):.2f}"] if stalled else ["-", "-"]
        back = "never" if run.whole_after is None else f"{run.whole_after:.1f}"
        rows.append([f"{run.rate:g}", run.system, *cells, back])
    return report.markdown([*head, "all replicas ready, s"], rows)


def ratios(runs: list[Run]) -> str:
    """The table of each system's latencies, relative to SGLang-Kevlar's."""
    ours = next(run for run in runs if run.system == KEVLAR)
    rows = []
    for run in runs:
        if run is not ours:
            values = []
            for name in ("latency", "ttft", "stalled"):
                theirs, own = mean_p99(getattr(run, name)), mean_p99(getattr(ours, name))
                values += [f"{a / b:.1f}x" if b > 0 and a >= 0 else "-" for a, b in zip(theirs, own, strict=True)]
            rows.append([f"{run.rate:g}", run.system, *values])
    head = ["requests/s", "system", "latency", "p99", "TTFT", "p99", "stall", "p99"]
    return report.markdown(head, rows)


def _pair(values: tuple[float, float], scale: float = 1.0, digits: int = 2) -> str:
    return " / ".join(f"{value * scale:.{digits}f}" for value in values)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--rates", type=float, nargs="+", default=list(RATES), help="requests per second")
    parser.add_argument("--trace", type=Path, help="recorded arrivals in place of synthetic ones (--rates is ignored)")
    parser.add_argument("--router-python", help="interpreter that has sglang-router; without it the router is left out")
    parser.add_argument("--port", type=int, default=30540, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, rates=[2.0])
    exit_on_sigterm()
    args.model = args.model or make_model()
    chance = random.Random(args.seed)
    if args.trace:
        specs, times = read_trace(args.trace, chance, vocabulary(args.model))
        plans = {len(times) / times[-1]: times}
    else:
        counts = {rate: QUICK_REQUESTS if args.quick else round(rate * DURATION_S) for rate in args.rates}
        specs = conversation(max(counts.values()), chance, vocabulary(args.model))
        plans = {rate: poisson(counts[rate], rate, random.Random(args.seed)) for rate in args.rates}
    if args.quick:
        specs = [RequestSpec(spec.prompt, min(spec.new_tokens, QUICK_TOKENS)) for spec in specs]
    values: dict[str, Any] = {}
    runs: list[Run] = []
    with report.keeping("experiment", args, values) as machine:
        reference: list[list[int]] = []

        def run_once(name: str, make: Callable[[Deployment], System], rate: float, killing: bool) -> Run:
            with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
                system = make(Deployment(args.model, args.port, Path(directory)))
                try:
                    system.wait_ready()
                    if not reference:
                        reference.extend(baseline_outputs(system.url, specs))
                    times = plans[rate]
                    kill_at = (QUICK_KILL_AT_S if args.quick else KILL_AT_S) if killing else None
                    load = asyncio.run(run_load(system, specs[: len(times)], times, kill_at, DRAIN_TIMEOUT_S))
                finally:
                    system.close()
            run = collect(name, rate, load.records, reference, load.began, load.kill)
            values[f"{name}, {rate:g}/s{'' if killing else ', failure-free'}"] = run.to_json()
            print(table([run]), file=sys.stderr, flush=True)
            return run

        made = systems(args)
        runs = [run_once(name, make, rate, True) for name, make in made.items() for rate in plans]
        middle = sorted(plans)[len(plans) // 2]
        failure_free = [
            run_once(name, make, middle, False) for name, make in made.items() if name == KEVLAR or not args.quick
        ]
    runs.sort(key=lambda run: run.rate)
    print(f"{report.describe(machine)}\n\nMean / p99; a replica is killed.\n\n{table(runs)}\n")
    print(f"After the kill:\n\n{recovery(runs)}\n\nFailure-free:\n\n{table(failure_free)}\n")
    for rate in plans:
        at_rate = [run for run in runs if run.rate == rate]
        path = report.RESULTS / f"experiment-{rate:g}.png"
        draw(at_rate, path)
        print(f"Relative to {KEVLAR}:\n\n{ratios(at_rate)}\n\n{path}\n")


if __name__ == "__main__":
    main()
