#!/usr/bin/env python3
"""Compare SGLang behind sglang-router with SGLang-Kevlar: your model, your flags, the same load, and one kill.

    python benchmark/compare.py --model MODEL [--rate 4] [-- SERVER FLAGS, such as --tp-size 2]

The systems run one after the other on this host, on the same GPUs. Requests arrive at random times. After --kill-at
seconds, the scheduler of the busiest replica gets SIGKILL. Each system restarts that replica, and clients retry a
failed request from the beginning.

Prints TTFT, inter-token latency (ITL), throughput, failed requests and requests that miss the latency target, and
plots them over time. Needs matplotlib and sglang-router: benchmark/README.md has the commands, and defines the metrics.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import datetime
import importlib.metadata
import importlib.util
import os
import random
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import report
import servers as launches
from experiment import outage, summary
from experiment.systems import Deployment, KevlarRouter, SglangRouter
from options import ROUTER_PYTHON, parse_with_quick
from servers import TINY_MODEL_FLAGS, exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.config import given_flags
from sglang_kevlar.verify.launch import is_port_free
from sglang_kevlar.verify.load import timeline
from sglang_kevlar.verify.load.driver import run_in_batches, run_load
from sglang_kevlar.verify.load.streams import CompactStream
from sglang_kevlar.verify.load.workload import Workload, shared_prefix_workload
from sglang_kevlar.verify.options import bounded
from sglang_kevlar.verify.systems import Kevlar, System

#: Server flags that the benchmark sets itself, or that its clients cannot work with, and what to do instead.
RESERVED_FLAGS = {
    "--model-path": "use --model before the --",
    "--port": "use --port before the --",
    "--worker-groups": "use --replicas before the --",
    "--dp-size": "use --replicas before the --",
    "--stock": "the benchmark runs both systems",
    "--host": "the servers listen on 127.0.0.1",
    "--api-key": "the servers listen on 127.0.0.1, and the clients send no key",
    "--admin-port": "the benchmark reads /kevlar/status on the clients' port",
}
#: Above this share of one core, the client's own delays show in the latencies.
CLIENT_CPU_LIMIT = 0.7
#: Above this share of passes that took longer than on the simulated GPU, a paced run is invalid.
MAX_OVERRUN_SHARE = 0.01
#: --load measures a server's capacity with this many times its --max-running-requests.
CAPACITY_BATCHES = 6
SYSTEM_NAMES = {"server": "SGLang-Kevlar", "relay": "our router, relay mode", "token": "our router, token mode"}


def make_workload(args: argparse.Namespace, seed: int, requests: int) -> Workload:
    return shared_prefix_workload(
        random.Random(seed),
        requests=requests,
        duration_s=args.duration,
        prefixes=args.prefixes,
        prefix_len=args.prefix_len,
        input_len=args.input_len,
        output_len=args.output_len,
        output_spread=args.output_spread,
    )


def measure_capacity(url: str, args: argparse.Namespace) -> float:
    """The output tokens per second of one unmodified server that is saturated."""
    workload = make_workload(args, args.seed + args.seeds, CAPACITY_BATCHES * args.places)
    _progress(f"measuring the capacity of one server with {len(workload.specs)} requests")
    asyncio.run(run_in_batches(url, workload.warm_up, args.places, args.start_timeout))
    streams = asyncio.run(run_in_batches(url, workload.specs, len(workload.specs), args.start_timeout))
    return outage.saturated_throughput(streams)


def measure(name: str, system: System, args: argparse.Namespace, seed: int, restart_s: float) -> timeline.SystemResult:
    """Warm the system up and run the load. ``restart_s``: the shortest outage of a paced replica, or 0."""
    workload = make_workload(args, seed, max(1, round(args.rate * args.duration)))
    system.wait_ready()
    _progress(f"{name}: warming up with {len(workload.warm_up)} requests")
    asyncio.run(run_in_batches(system.url, workload.warm_up, 2 * args.replicas, args.start_timeout))
    _progress(f"{name}: {len(workload.specs)} requests in {args.duration:g} s, a kill after {args.kill_at:g} s")
    if restart_s:
        pacing.delay_starts(Path(os.environ[pacing.REPORT_VARIABLE]), args.kill_at + restart_s)
    began, cpu_before = time.monotonic(), time.thread_time()
    timeouts = args.drain_timeout, args.client_timeout
    load = asyncio.run(run_load(system, workload.specs, workload.arrivals, args.kill_at, *timeouts, CompactStream))
    if (client_cpu := (time.thread_time() - cpu_before) / (time.monotonic() - began)) > CLIENT_CPU_LIMIT:
        print(f"Warning: with {name} the client used {client_cpu:.0%} of a core, which adds latency. Lower --rate.")
    return timeline.summarize(name, load)


def measure_all(
    args: argparse.Namespace, deployment: Deployment, baseline_name: str, values: list[dict[str, Any]]
) -> tuple[list[list[timeline.SystemResult]], list[str]]:
    """Each system's runs, the baseline's first, and notes for the report. ``values`` gets each run as it ends."""
    results: list[list[timeline.SystemResult]] = []
    notes: list[str] = []
    for kind in ("baseline", *args.systems):
        name, log_dir = SYSTEM_NAMES.get(kind, baseline_name), deployment.log_dir / kind
        log_dir.mkdir(exist_ok=True)
        if args.paced:
            os.environ.update({pacing.VARIABLE: args.paced, pacing.REPORT_VARIABLE: str(log_dir)})
        _progress(f"{name}: starting {args.replicas} replicas")
        with contextlib.closing(start(kind, dataclasses.replace(deployment, log_dir=log_dir), args)) as system:
            system.wait_ready()
            system.settle()
            if args.load and isinstance(system, SglangRouter):
                capacity = measure_capacity(system.workers[0].url, args)
                args.rate = round(args.load * args.replicas * capacity / args.output_len, 3)
                notes.append(f"One saturated SGLang server generates {capacity:.1f} tokens/s. Load: {args.load:.0%}.")
            results.append([])
            for number in range(args.seeds):
                restart_s = args.restart_time
                if restart_s and kind == "server":  # it would otherwise save the time of SGLang's own warm-up
                    restart_s = results[0][number].recovered or restart_s
                results[-1].append(measure(name, system, args, args.seed + number, restart_s))
                values.append(dataclasses.asdict(results[-1][-1]))
            _progress(f"{name}: stopping")
        if args.paced:
            notes.append(describe_overruns(name, *pacing.count_passes(log_dir)))
    return results, notes


def start(kind: str, deployment: Deployment, args: argparse.Namespace) -> System:
    if kind == "baseline":
        return SglangRouter(deployment, args.router, args.router_flags)
    if kind != "server":
        return KevlarRouter(deployment, kind)
    # On GPUs there is no warm standby by default, and KV does not outlive a crash.
    return Kevlar(deployment, *(["--next-epoch", "off", "--keep-kv", "off"] if args.restart_time else []))


def describe_overruns(name: str, passes: int, overruns: int) -> str:
    is_valid = passes > 0 and overruns <= MAX_OVERRUN_SHARE * passes
    verdict = "" if is_valid else " THIS RUN IS INVALID: use CPUs, and raise the slowdown of --paced."
    return f"Simulated GPUs, {name}: {overruns} of {passes} forward passes took longer than simulated.{verdict}"


def _progress(text: str) -> None:
    print(f"{datetime.datetime.now():%H:%M:%S} {text}", file=sys.stderr, flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    positive = bounded(float, 0.001)

    def add(group: Any, flag: str, kind: Callable[[str], Any], default: float, text: str) -> None:
        group.add_argument(flag, type=kind, default=default, metavar="N", help=f"{text} (default: %(default)s)")

    servers = parser.add_argument_group("servers")
    servers.add_argument("--model", help="a directory or a Hugging Face name (default: a tiny random-weight Llama)")
    add(servers, "--replicas", bounded(int, 2), 2, "model replicas of each system")
    servers.add_argument(
        "--router",
        metavar="PYTHON",
        default=str(ROUTER_PYTHON) if ROUTER_PYTHON.exists() else sys.executable,
        help="an interpreter that has sglang-router (default: %(default)s)",
    )
    servers.add_argument(
        "--router-flags", type=shlex.split, default=[], metavar="FLAGS", help='as in --router-flags="--policy random"'
    )
    servers.add_argument(
        "--systems",
        nargs="+",
        choices=SYSTEM_NAMES,
        default=["server"],
        help="what to compare with the baseline: our server, or our router in one of its modes (default: server)",
    )
    servers.add_argument("--paced", metavar="PACE", help="simulate GPUs on CPUs, as in slowdown=4,load_s=0.1")
    add(servers, "--restart-time", bounded(float, 0), 0, "with --paced: seconds until a killed replica has weights")
    add(servers, "--start-timeout", positive, 1800, "seconds for a server to start")
    servers.add_argument("--port", type=int, default=30600, help="the first of the ports (default: %(default)s)")
    servers.add_argument("flags", nargs="*", help="after --: flags of SGLang, for both systems, and of SGLang-Kevlar")
    load = parser.add_argument_group("load")
    add(load, "--rate", positive, 1.0, "requests per second")
    load.add_argument("--load", type=positive, metavar="N", help="in place of --rate: a share of the capacity, as 0.9")
    add(load, "--duration", positive, 180, "seconds during which requests arrive")
    add(load, "--kill-at", positive, 45, "seconds until the kill, which then waits for a running stream")
    add(load, "--prefixes", bounded(int, 1), 16, "shared prefixes, such as system prompts or documents")
    add(load, "--prefix-len", bounded(int, 0), 2048, "tokens of each shared prefix; 0 for none")
    add(load, "--input-len", bounded(int, 1), 256, "unique prompt tokens of each request, after its prefix")
    add(load, "--output-len", bounded(int, 2), 256, "output tokens of each request")
    add(load, "--output-spread", bounded(int, 0), 0, "output lengths vary by up to so many tokens")
    add(load, "--client-timeout", positive, 60, "seconds without a token after which a client retries")
    add(load, "--drain-timeout", positive, 300, "seconds after the last arrival until clients stop retrying")
    add(load, "--seed", int, 0, "seed of the prompts and the arrival times")
    add(load, "--seeds", bounded(int, 1), 1, "runs of each system, with consecutive seeds")
    target = parser.add_argument_group("latency target")
    add(target, "--ttft-target", positive, 2.0, "seconds to the first token")
    add(target, "--itl-target", positive, 1.0, "seconds between any two tokens of a response")
    return parser


def reserved_flag(flags: list[str]) -> str | None:
    """An error message for the first server flag that cannot be used, or None."""
    given = given_flags.given(given_flags.with_canonical_names(flags))
    if "--enable-dp-attention" in given:
        given.discard("--dp-size")  # it then divides one replica
    return next(
        (f"the server flag {flag} cannot be used: {why}" for flag, why in RESERVED_FLAGS.items() if flag in given), None
    )


def router_version(python: str) -> str | None:
    """The version of sglang-router that the interpreter has, or None."""
    script = "import importlib.metadata as m; print(m.version('sglang-router'))"
    try:
        return subprocess.run([python, "-c", script], check=True, capture_output=True, text=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def describe_load(args: argparse.Namespace) -> str:
    prefix = f"{args.prefix_len} shared (one of {args.prefixes}) + " if args.prefix_len else ""
    return (
        f"{args.replicas} replicas, {args.rate:g} requests/s for {args.duration:g} s, "
        f"{prefix}{args.input_len} input tokens, {args.output_len} output tokens"
    )


def main() -> None:
    parser = _parser()
    args = parse_with_quick(parser, rate=1, duration=4, kill_at=1, prefixes=2, prefix_len=128, input_len=16)
    # Check everything first: a run takes minutes, and a server that already has one of the ports would be measured and
    # killed.
    if args.kill_at >= args.duration:
        parser.error(f"--kill-at must be less than --duration ({args.duration:g}), got {args.kill_at:g}")
    if problem := reserved_flag(args.flags):
        parser.error(problem)
    places = given_flags.value(given_flags.with_canonical_names(args.flags), "--max-running-requests") or ""
    args.places = int(places) if places.isdecimal() else None
    if args.load and not args.places:
        parser.error("--load needs the server flag --max-running-requests, after the --")
    if args.output_len - args.output_spread < 2:
        parser.error(f"--output-spread must be at most {args.output_len - 2}, got {args.output_spread}")
    if args.restart_time and not args.paced:
        parser.error("--restart-time needs --paced: a real replica takes its own time")
    try:
        pacing.Pace.parse(args.paced or "")
    except ValueError as error:
        parser.error(f"--paced: {error}")
    if (version := router_version(args.router)) is None:
        parser.error(f"{args.router} has no sglang-router; install it, or name another interpreter with --router")
    output_dir = report.RESULTS / f"compare-{datetime.datetime.now():%Y%m%d-%H%M%S}"
    flags = args.flags if args.model else [*TINY_MODEL_FLAGS, *args.flags]
    model = args.model or make_model()
    deployment = Deployment(model, args.port, output_dir, flags, args.replicas, args.start_timeout)
    if taken := [port for port in deployment.ports() if not is_port_free(port)]:
        parser.error(f"port {taken[0]} is not available; choose other ports with --port")
    if importlib.util.find_spec("matplotlib") is None:
        parser.error("the plot needs matplotlib: pip install matplotlib")

    exit_on_sigterm()
    if args.restart_time:
        launches.start_process = launches.start_or_fork
    output_dir.mkdir(parents=True)
    values: list[dict[str, Any]] = []
    with report.keeping("compare", args, values) as machine:
        try:
            systems, notes = measure_all(args, deployment, f"SGLang + sglang-router {version}", values)
        except (RuntimeError, TimeoutError) as error:
            sys.exit(f"{str(error) or 'The warm-up timed out.'}\nThe logs are in {output_dir}.")
    results = [runs[0] for runs in systems]

    from sglang_kevlar.verify.load import plots  # imports matplotlib

    target = timeline.LatencyTarget(args.ttft_target, args.itl_target)
    text = (
        f"{report.describe(machine)}\n\n"
        f"SGLang {importlib.metadata.version('sglang')}, {shlex.join([str(model), *flags])}\n\n"
        f"{describe_load(args)}. Latency target: TTFT {target.ttft_s:g} s, every ITL {target.itl_s:g} s.\n\n"
        f"The run with seed {args.seed}:\n\n{summary.table(results, target)}\n\n"
        f"{outage.table(systems, args.replicas, args.places)}\n"
    ) + "".join(f"\n{note}\n" for note in notes)
    (output_dir / "report.md").write_text(f"{text}\n![The metrics over time](timeline.png)\n")
    print(text)
    plots.comparison(results, target, describe_load(args)).savefig(output_dir / "timeline.png")
    print(f"The report, the plot (timeline.png) and the servers' logs are in {output_dir}")


if __name__ == "__main__":
    main()
