"""Compares SGLang-Kevlar with unmodified SGLang behind sglang-router while nothing fails; `frontend_cost.py` runs this.

Two starts of the same server differ by several percent, and the requests of one start do not show that. So all setups
are started several times, and the interval is over the starts. A second unmodified setup is the control.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import shlex
import statistics
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import psutil

import report
import servers
from compare import describe_overruns
from experiment.outage import saturated_throughput
from experiment.systems import Deployment, SglangRouter
from servers import TINY_MODEL_FLAGS, cpu_seconds
from sglang_cpu import pacing
from sglang_kevlar.verify.load.driver import run_in_batches, run_load
from sglang_kevlar.verify.load.streams import Stream
from sglang_kevlar.verify.load.workload import Workload, shared_prefix_workload
from sglang_kevlar.verify.systems import Kevlar, System
from stream_timing import first_token_seconds

BASELINE, CONTROL, OURS = "SGLang", "control", "ours"
PROMPT_TOKENS = NEW_TOKENS = 64
#: requests to each replica before anything counts
WARM_UP_REQUESTS = 4
#: On paced engines: the running requests of a replica, the batches that saturate it, and the share of that load at
#: which latency is measured.
PLACES, SATURATING_BATCHES, LOAD_SHARE = 16, 4, 0.7
TIMEOUT_S = 600.0
FRONTENDS = "frontends and router"
#: by a part of the command line
ROLES = {
    "sglang::scheduler": "schedulers",
    "sglang::detokenizer": "detokenizers",
    "store_process": "stores",
    "entrypoints.frontend": FRONTENDS,
}
#: the results of one start of a setup, by the title of their row
Figures = dict[str, float]


class Setup:
    """A system, and the CPU time that its processes have used under load."""

    def __init__(self, name: str, deployment: Deployment, router: str) -> None:
        """``name``: `BASELINE`, `CONTROL`, or `OURS` followed by flags."""
        self._launchers: set[psutil.Process] = set()
        self.streams: list[Stream] = []
        self.cpu_s: Counter[str] = Counter()
        is_ours = name.startswith(OURS)
        #: of the processes that `ROLES` does not name
        self._other_role = "launcher and supervisors" if is_ours else FRONTENDS
        self.system: System
        if is_ours:
            with self._adopting():
                self.system = Kevlar(deployment, *shlex.split(name)[1:])
        else:
            self.system = routed = SglangRouter(deployment, router)
            self._launchers |= {psutil.Process(worker.pid) for worker in routed.workers}  # a forked one is no child

    def wait_ready(self) -> None:
        with self._adopting():  # the router starts last
            self.system.wait_ready()

    @contextlib.contextmanager
    def _adopting(self) -> Iterator[None]:
        before = set(psutil.Process().children())
        yield
        self._launchers |= set(psutil.Process().children()) - before

    @contextlib.contextmanager
    def counting_cpu(self) -> Iterator[None]:
        family = [each for launcher in self._launchers for each in (launcher, *launcher.children(recursive=True))]
        roles = {each.pid: self._role_of(each) for each in family}
        before = {pid: cpu_seconds(pid) for pid in roles}
        yield
        for pid, role in roles.items():
            self.cpu_s[role] += cpu_seconds(pid) - before[pid]

    def _role_of(self, process: psutil.Process) -> str:
        command = " ".join(process.cmdline())
        return next((role for part, role in ROLES.items() if part in command), self._other_role)

    def figures(self) -> Figures:
        times = [stream.token_times() for stream in self.streams]
        by_stream = [np.diff(each) for each in times]
        itls = np.concatenate(by_stream)
        # On a CPU our server sends the first token one step sooner than SGLang, and the second one at the same time.
        later_itls = np.concatenate([each[1:] for each in by_stream])
        latencies = [stream.times[-1] - stream.sent for stream in self.streams]
        tokens = sum(map(len, times))
        return {
            "median ITL, ms": 1e3 * float(np.median(itls)),
            "p99 ITL, ms": 1e3 * float(np.percentile(itls, 99)),
            "p99 ITL after the second token, ms": 1e3 * float(np.percentile(later_itls, 99)),
            "median TTFT, ms": 1e3 * statistics.median(map(first_token_seconds, self.streams)),
            "median latency, ms": 1e3 * statistics.median(latencies),
            "CPU per token: all processes, µs": 1e6 * self.cpu_s.total() / tokens,
            **{f"CPU per token: {role}, µs": 1e6 * used / tokens for role, used in sorted(self.cpu_s.items())},
        }


def workload(chance: random.Random, requests: int, duration_s: float = 0.0, spread: int = 0) -> Workload:
    lengths = {"input_len": PROMPT_TOKENS, "output_len": NEW_TOKENS, "output_spread": spread}
    return shared_prefix_workload(chance, requests=requests, duration_s=duration_s, prefixes=1, prefix_len=0, **lengths)


def in_turn(setups: Sequence[Setup], turn: int) -> list[Setup]:
    """Another setup is the first in each turn, so that none always runs behind the same one."""
    first = turn % len(setups)
    return [*setups[first:], *setups[:first]]


def one_at_a_time(setups: Sequence[Setup], args: argparse.Namespace, chance: random.Random) -> list[Figures]:
    """The setups take turns at each request, so that a drift of the machine's speed hits all alike."""
    for turn, spec in enumerate(workload(chance, args.pairs).specs):
        for setup in in_turn(setups, turn):
            with setup.counting_cpu():
                setup.streams += asyncio.run(run_in_batches(setup.system.url, [spec], 1, TIMEOUT_S))
    return [setup.figures() for setup in setups]


def under_load(setups: Sequence[Setup], args: argparse.Namespace, chance: random.Random) -> list[Figures]:
    """The saturated throughput of each setup, and its latency at a share of the baseline's throughput."""
    burst = workload(chance, SATURATING_BATCHES * PLACES * args.replicas, spread=NEW_TOKENS // 2).specs
    order, throughputs = in_turn(setups, chance.randrange(len(setups))), {}
    for setup in order:
        streams = asyncio.run(run_in_batches(setup.system.url, burst, len(burst), TIMEOUT_S))
        throughputs[setup] = saturated_throughput(streams)
    rate = LOAD_SHARE * throughputs[setups[0]] / NEW_TOKENS
    load = workload(chance, max(2, round(rate * args.duration)), args.duration, NEW_TOKENS // 2)
    for setup in order:
        with setup.counting_cpu():
            records = asyncio.run(run_load(setup.system, load.specs, load.arrivals, None, TIMEOUT_S)).records
        if failures := [failure for record in records for failure in record.failures]:
            raise RuntimeError(f"a request failed: {failures[0]}")
        setup.streams = [record.attempts[0] for record in records]
    return [{"saturated throughput, tokens/s": throughputs[setup], **setup.figures()} for setup in setups]


def measure_start(names: Sequence[str], args: argparse.Namespace, logs: Path, start: int) -> list[Figures]:
    """Start all setups, and measure them in turn."""
    # Otherwise an unmodified server would spin while it is another setup's turn.
    flags = [*TINY_MODEL_FLAGS, "--sleep-on-idle", *(["--max-running-requests", str(PLACES)] if args.paced else [])]
    chance = random.Random(args.seed + start)
    with contextlib.ExitStack() as stack:
        setups = []
        for number, name in enumerate(names):
            (folder := logs / f"{start}-{number}").mkdir()
            deployment = Deployment(args.model, args.port + 100 * number, folder, flags + args.flags, args.replicas)
            setups.append(Setup(name, deployment, args.router))
            stack.callback(setups[-1].system.close)
        for setup in setups:
            setup.wait_ready()
        warm_up = workload(chance, WARM_UP_REQUESTS * args.replicas).specs
        for setup in setups:
            asyncio.run(run_in_batches(setup.system.url, warm_up, args.replicas, TIMEOUT_S))
        for setup in () if args.quick else setups:
            setup.system.settle()
        return (under_load if args.paced else one_at_a_time)(setups, args, chance)


def table(results: dict[str, list[Figures]]) -> str:
    """The baseline's medians, and for each other setup its own, with the ratio and that ratio's interval."""
    rows = []
    for title in dict.fromkeys(title for starts in reversed(results.values()) for title in starts[0]):
        baseline, *others = ([each.get(title, 0.0) for each in starts] for starts in results.values())
        row = [title, f"{statistics.median(baseline):.4g}"]
        for values in others:
            ratio = f": {report.ratio_over_starts(values, baseline)}" if min(*values, *baseline) > 0 else ""
            row.append(f"{statistics.median(values):.4g}{ratio}")
        rows.append(row)
    return report.markdown(["", *results], rows)


def run(args: argparse.Namespace, logs: Path) -> None:
    names = [BASELINE, *args.setups, *(f"{OURS} {flags}" for flags in args.variant)]
    if args.paced:
        os.environ.update({pacing.VARIABLE: args.paced, pacing.REPORT_VARIABLE: str(logs)})
        servers.start_process = servers.start_or_fork  # most of a start is imports
    results: dict[str, list[Figures]] = defaultdict(list)
    with report.keeping("frontend-cost", args, results) as machine:
        for start in range(args.starts):
            for name, figures in zip(names, measure_start(names, args, logs, start), strict=True):
                results[name].append(figures)
            print(f"after start {start + 1} of {args.starts}:\n{table(results)}", file=sys.stderr, flush=True)
    print(f"{report.describe(machine)}\n\n{table(results)}")
    if args.paced:
        print(f"\n{describe_overruns('all setups', *pacing.count_passes(logs))}")
