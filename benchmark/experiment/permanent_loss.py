#!/usr/bin/env python3
"""The paper's experiment with a permanent loss, on simulated GPUs: one node of two pipelines never comes back.

    python benchmark/experiment/permanent_loss.py [--stages 4] [--load 0.7] [--first-node]

Each of our nodes is a network namespace with one paced rank, which needs root. The baseline is two unmodified SGLang
pipelines behind sglang-router, of which one stays down. The plot and the raw results go to benchmark/results.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import os
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from compare import describe_overruns
from experiment.figures import Run, collect
from experiment.outage import saturated_throughput
from experiment.plots import draw
from experiment.run import KEVLAR, ratios, table
from experiment.systems import Deployment, SglangRouter
from kevlar_testing.net.hosts import Hosts
from options import ROUTER_PYTHON
from servers import TINY_MODEL_FLAGS, Server, WorkerGroup, exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.config import keys
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.devices.protocol import HostReport
from sglang_kevlar.verify.load.driver import run_in_batches, run_load
from sglang_kevlar.verify.load.workload import Workload, shared_prefix_workload
from sglang_kevlar.verify.systems import Kevlar, wait_until

BASELINE = "SGLang behind sglang-router"
PROMPT_TOKENS, OUTPUT_TOKENS = 32, 32
#: These fit into the pool of three stages. A pipeline whose pool runs out aborts requests, in SGLang itself too.
PLACES = 24
#: The batches of each replica in a measurement of saturated throughput. With only a few batches, the result can be
#: off by several percent.
SATURATING_BATCHES, QUICK_BATCHES = 12, 3
TIMEOUT_S = 900.0
#: With less idle CPU at saturation, the run would measure this machine and not the simulated GPUs. It then begins again
#: at a pace that is slower by the factor, as long as the slowdown stays within its limit.
MIN_IDLE_SHARE, SLOWER_FACTOR, MAX_SLOWDOWN = 0.25, 1.5, 64


class BusyCpuError(RuntimeError):
    """A saturated system leaves too little of the CPU idle."""


class KevlarOnNodes(Kevlar):
    """Node ``b2`` is the third stage of the second pipeline."""

    def __init__(self, deployment: Deployment, hosts: Hosts, args: argparse.Namespace) -> None:
        self._timeout_s, self._hosts, self._victim = TIMEOUT_S, hosts, "a0" if args.first_node else "a1"
        listen = f"{hosts['front'].address}:{deployment.port + 1}"
        flags = ["--listen", listen, *([] if args.node_grace is None else ["--node-grace", str(args.node_grace)])]
        place = deployment.model, deployment.port, deployment.log_dir / "frontend.log"
        self.server = Server(*place, *flags, groups=0, joined=2, default_flags=deployment.flags)
        self.url, self._nodes = self.server.url, {}
        #: the run directories of the nodes that check the smaller layouts in advance
        self._run_dirs: list[Path] = []
        #: from the loss until the frontend shows that the ranks of the smaller layout are starting
        self.began_after_s = float("inf")
        for host in [host for host in hosts if host.name != "front"]:
            group, rank = host.name
            flags = ["--join", listen, "--name", group, "--host-label", host.name, "--node-rank", rank]
            flags += ["--nnodes", str(args.stages), "--dist-init-addr", f"{hosts[f'{group}0'].address}:9000"]
            if args.node_grace is None:
                self._run_dirs.append(deployment.log_dir / f"{host.name}.run")
                flags += ["--run-dir", str(self._run_dirs[-1])]
            with host.network():
                self._nodes[host.name] = WorkerGroup(deployment.log_dir / f"{host.name}.log", *flags)

    def wait_ready(self) -> None:
        """Also waits for the check of the smaller layouts, whose imports would compete with the load for the CPU."""
        super().wait_ready()
        reports = [Paths(str(run_dir)).device_report for run_dir in self._run_dirs]
        wait_until(lambda: all(read_json(each, HostReport).refusals is not None for each in reports), TIMEOUT_S)

    def kill(self) -> None:
        self._killed = next(group for group in self._groups() if group["name"] == "a")
        self._lost_at = time.monotonic()
        self._hosts[self._victim].down()
        self._nodes[self._victim].process.kill()

    def has_recovered(self) -> bool:
        group = next(group for group in self._groups() if group["name"] == "a")
        if group["epoch"] <= self._killed["epoch"] or group["state"] == "down":
            return False
        self.began_after_s = min(self.began_after_s, time.monotonic() - self._lost_at)
        return group["state"] == "ready"

    def close(self) -> None:
        for launch in (self.server, *self._nodes.values()):
            launch.__exit__()


class RouterWithoutRepair(SglangRouter):
    def kill(self) -> None:
        self.workers[0].kill(for_good=True)

    def has_recovered(self) -> bool:
        return True  # there is nothing to wait for


def workload(seed: int, requests: int, duration_s: float) -> Workload:
    lengths = {"input_len": PROMPT_TOKENS, "output_len": OUTPUT_TOKENS, "output_spread": OUTPUT_TOKENS // 2}
    chance = random.Random(seed)
    return shared_prefix_workload(chance, requests=requests, duration_s=duration_s, prefixes=1, prefix_len=0, **lengths)


def capacity(url: str, seed: int, requests: int) -> tuple[float, float]:
    """The saturated tokens per second, and the share of the CPU that was idle meanwhile."""
    psutil.cpu_percent()
    streams = asyncio.run(run_in_batches(url, workload(seed, requests, 0).specs, requests, TIMEOUT_S))
    return saturated_throughput(streams), 1 - psutil.cpu_percent() / 100


def pace_variable(pace: pacing.Pace, args: argparse.Namespace) -> str:
    """The smaller layout loads its weights in --start-s at any slowdown."""
    load_s = args.start_s / pace.slowdown / pace.share(1, args.stages - 1, args.stages - 2)
    return f"{args.paced},slowdown={pace.slowdown:g},load_s={load_s:.4g}"


def measure(args: argparse.Namespace, pace: pacing.Pace, hosts: Hosts, values: dict[str, Any]) -> list[Run]:
    """The baseline's capacity sets the request rate, and its outputs are the reference. Raises BusyCpuError."""
    runs, rate, reference = [], 0.0, []
    flags = [*TINY_MODEL_FLAGS, "--pp-size", str(args.stages), "--sleep-on-idle"]
    # With a fixed microbatch size, a pipeline that has lost a stage also runs fewer requests.
    flags += ["--max-running-requests", str(PLACES), "--pp-max-micro-batch-size", str(PLACES // args.stages)]
    flags += args.flags
    replica_burst = PLACES * (QUICK_BATCHES if args.quick else SATURATING_BATCHES)
    for name in (BASELINE, KEVLAR):
        deployment = Deployment(make_model(), 30540, Path(tempfile.mkdtemp(prefix="kevlar-bench-")), flags)
        os.environ.update({pacing.VARIABLE: pace_variable(pace, args), pacing.REPORT_VARIABLE: str(deployment.log_dir)})
        print(f"{name}: logs in {deployment.log_dir}", flush=True)
        if name == KEVLAR:
            system = KevlarOnNodes(deployment, hosts, args)
        else:
            system = RouterWithoutRepair(deployment, args.router, ["--policy", "round_robin"])
        with contextlib.closing(system):
            system.wait_ready()
            system.settle()
            before, idle_share = capacity(system.url, 1, 2 * replica_burst)
            print(f"At slowdown {pace.slowdown:g}, {idle_share:.0%} of the CPU was idle at saturation.", flush=True)
            if idle_share < MIN_IDLE_SHARE and not args.quick:
                raise BusyCpuError(f"only {idle_share:.0%} of the CPU is idle, even at slowdown {pace.slowdown:g}")
            rate = rate or round(args.load * before / OUTPUT_TOKENS, 2)
            load = workload(2, round(rate * args.duration), args.duration)
            seen = asyncio.run(run_load(system, load.specs, load.arrivals, args.kill_at, TIMEOUT_S, TIMEOUT_S))
            after, _ = capacity(system.url, 3, 2 * replica_burst if name == KEVLAR else replica_burst)
        reference = reference or [record.tokens for record in seen.records]
        runs.append(collect(name, rate, seen.records, reference, seen.began, seen.kill))
        values[name] = {**runs[-1].to_json(), "capacity": [before, after], "idle_share": idle_share}
        if name == KEVLAR:
            values[name]["began_after_s"] = system.began_after_s
        print(f"Saturated: {before:.1f} tokens/s before the loss, {after:.1f} after it, ratio {after / before:.2f}.")
        print(describe_overruns(name, *pacing.count_passes(deployment.log_dir)), flush=True)
    return runs


def measure_with_idle_cpu(args: argparse.Namespace, values: dict[str, Any]) -> list[Run]:
    pace, nodes = pacing.Pace.parse(args.paced), [f"{group}{rank}" for group in "ab" for rank in range(args.stages)]
    while True:
        try:
            with Hosts("front", *nodes) as hosts, hosts["front"].network():
                return measure(args, pace, hosts, values)
        except BusyCpuError:
            pace = dataclasses.replace(pace, slowdown=SLOWER_FACTOR * pace.slowdown)
            if pace.slowdown > MAX_SLOWDOWN:
                raise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stages", type=int, choices=(2, 3, 4), default=4, help="nodes of each pipeline")
    parser.add_argument("--first-node", action="store_true", help="lose the node that has the gateway")
    parser.add_argument("--load", type=float, default=0.7, help="as a share of the capacity before the loss")
    parser.add_argument("--duration", type=float, default=200, help="seconds during which requests arrive")
    parser.add_argument("--kill-at", type=float, default=20)
    parser.add_argument("--node-grace", type=float, help="the server's flag; by default it is not given")
    parser.add_argument("--start-s", type=float, default=20, help="for the smaller layout to load its weights")
    parser.add_argument("--paced", default="slowdown=6,pool_scale=0.006")
    parser.add_argument("--router", default=str(ROUTER_PYTHON), help="an interpreter that has sglang-router")
    parser.add_argument("flags", nargs="*", help="after --: flags of SGLang")
    parser.add_argument("--quick", action="store_true", help="only show that the experiment runs")
    args = parser.parse_args()
    if args.quick:
        args.stages, args.duration, args.kill_at, args.start_s, args.paced = 2, 15, 3, 1, "slowdown=1"
    pace = pacing.Pace.parse(args.paced)
    slowest_share = pace.share(1, args.stages - 1, args.stages - 2)
    exit_on_sigterm()
    os.environ[keys.ENVIRONMENT] = keys.generate()
    values: dict[str, Any] = {}
    with report.keeping("permanent-loss", args, values) as machine:
        runs = measure_with_idle_cpu(args, values)
    draw(runs, plot := report.RESULTS / "permanent-loss.png")
    ideal = (1 + pace.share(1, args.stages, args.stages - 1) / slowest_share) / 2
    print(f"\n{report.describe(machine)}\n\nSimulated GPUs. Mean / p99:\n\n{table(runs)}\n\n{ratios(runs)}\n")
    print(f"The ideal ratio of saturated throughput is {ideal:.2f}, by the layers of the slowest stage.")
    began_s, served_s = values[KEVLAR]["began_after_s"], runs[-1].whole_after or float("inf")
    print(f"The smaller layout began to start {began_s:.1f} s after the loss, and served after {served_s:.1f} s.")
    print(f"That includes a simulated {args.start_s:g} s to load its weights.\n{plot}")


if __name__ == "__main__":
    main()
