#!/usr/bin/env python3
"""The CPU time that --siblings costs while nothing fails, for each token and in an idle frontend.

    python benchmark/extra/sibling_cost.py [--quick] [--pods 5] [--starts 3] [--before CHECKOUT]

Pods with siblings and pods without run at the same time, and each gets the same chats. With five pods, each has all
four links. Of up to three pods without siblings, one is the control and the rest the baseline.
The engines are paced.

With --before, the baseline and the control are siblings too, which run an older checkout. All have a cluster key.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "test"))

import aiohttp

import report
from kevlar_testing import warm
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod, running_pods, running_siblings, wait_for_kv_holder
from options import parse_with_quick
from servers import cpu_seconds, exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.config import keys
from sglang_kevlar.kv.replication.protocol import PUBLISH_INTERVAL_S

CHECKOUT = Path(__file__).resolve().parents[2]
PACE = {pacing.VARIABLE: "slowdown=2,load_s=0.1"}
WITH_KV = "siblings, KV to a sibling"
SETUPS = {"siblings": {}, WITH_KV: {keys.ENVIRONMENT: keys.generate()}}
BASELINE, CONTROL = "baseline", "control"
ALL, IDLE = "all, us a token", "idle frontend, % of a core"
#: these two are parts of the others
FRONTEND_AND_STORE, EXPORTER = "frontend and store", "replication on the scheduler's thread"
RATIOS = (ALL, FRONTEND_AND_STORE, EXPORTER)
#: CPU time, by the column of the table
Costs = dict[str, float]


def processes_of(pod: KevlarPod) -> dict[str, int]:
    server = pod.server
    pids = {"frontend": server.frontend_pid(), "rank": server.pid(0, "rank")}
    return pids | {"detokenizer": server.pid(0, "detokenizer"), "store": server.store_pid(0)}


async def chat(http: aiohttp.ClientSession, url: str, number: int, tokens: int) -> None:
    messages = [{"role": "user", "content": f"{number} is the number of this chat. " * 10}]
    body = {"model": MODEL_NAME, "messages": messages, "max_tokens": tokens, "ignore_eos": True, "temperature": 0}
    async with http.post(f"{url}/v1/chat/completions", json=body | {"stream": True}, raise_for_status=True) as response:
        assert b'"finish_reason":"length"' in await response.read()


async def chat_with_all(pods: Sequence[KevlarPod], numbers: range, tokens: int) -> None:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        await asyncio.gather(*(chat(http, pod.url, number, tokens) for number in numbers for pod in pods))


def measure(pods: Sequence[KevlarPod], args: argparse.Namespace) -> list[Costs]:
    """The costs of each pod."""
    processes = [processes_of(pod) for pod in pods]

    def read_clocks() -> list[Costs]:
        return [{name: cpu_seconds(pid) for name, pid in each.items()} for each in processes]

    def read_exporters() -> list[float]:
        time.sleep(2 * PUBLISH_INTERVAL_S)
        return [pod.server.group(0)["shadow"]["scheduler_cpu_s"] for pod in pods]

    asyncio.run(chat_with_all(pods, range(args.streams), 20))  # the warm-up
    exporters_at_start, at_start = read_exporters(), read_clocks()
    for number in range(1, args.rounds + 1):
        asyncio.run(chat_with_all(pods, range(number * args.streams, (number + 1) * args.streams), args.tokens))
    after_load = read_clocks()
    exporters_s = [last - first for first, last in zip(exporters_at_start, read_exporters(), strict=True)]
    before_idle = read_clocks()
    time.sleep(args.idle)
    costs, tokens = [], args.rounds * args.streams * args.tokens
    for number, after_idle in enumerate(read_clocks()):
        busy = {name: 1e6 * (after_load[number][name] - first) / tokens for name, first in at_start[number].items()}
        parts = {FRONTEND_AND_STORE: busy["frontend"] + busy["store"], EXPORTER: 1e6 * exporters_s[number] / tokens}
        idle_s = after_idle["frontend"] - before_idle[number]["frontend"]
        costs.append({ALL: sum(busy.values()), **busy, **parts, IDLE: 100 * idle_s / args.idle})
    return costs


def start_and_measure(setup: str, args: argparse.Namespace, folder: Path) -> dict[str, Costs]:
    """The mean costs of a pod of the baseline, the control, and ``setup``."""
    with contextlib.ExitStack() as stack:
        env = PACE | SETUPS[setup]
        if args.before is None:
            others = stack.enter_context(running_pods(KevlarPod, min(3, args.pods), args.model, folder, env=PACE))
        else:
            env[warm.BROKEN] = ""  # the planted faults import this checkout's modules
            older = env | {"PYTHONPATH": str(args.before / "python")}
            env["PYTHONPATH"] = str(CHECKOUT / "python")  # so that both kinds of pod are forked alike
            others = stack.enter_context(running_siblings(args.pods, args.model, folder / "before", env=older))
        siblings = stack.enter_context(running_siblings(args.pods, args.model, folder, env=env))
        if setup == WITH_KV:
            for pod in [*others, *siblings] if args.before else siblings:
                wait_for_kv_holder(pod.server)
        costs = measure([*others, *siblings], args)
    control = len(others) - 1
    parts = {BASELINE: costs[:control], CONTROL: [costs[control]], setup: costs[control + 1 :]}
    return {name: mean_of(part) for name, part in parts.items()}


def mean_of(costs: Sequence[Costs]) -> Costs:
    return {column: statistics.mean(each[column] for each in costs) for column in costs[0]}


def rows_of(starts: Sequence[dict[str, Costs]]) -> list[list[str]]:
    def ratio(name: str, column: str) -> str:
        costs, baseline = ([start[each][column] for start in starts] for each in (name, BASELINE))
        return "" if name == BASELINE or not all(baseline) else report.ratio_over_starts(costs, baseline)

    rows = []
    for name in starts[0]:
        costs = [start[name] for start in starts]
        cells = (f"{value:.2f}" if column == IDLE else f"{value:.0f}" for column, value in mean_of(costs).items())
        rows.append([name, *(ratio(name, column) for column in RATIOS), *cells])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path)
    parser.add_argument("--before", type=Path, help="a checkout of an older commit, as the baseline")
    parser.add_argument("--pods", type=int, default=5, help="with siblings")
    parser.add_argument("--starts", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3, help="of chats, in each start")
    parser.add_argument("--streams", type=int, default=8, help="of each pod")
    parser.add_argument("--tokens", type=int, default=150, help="of each response")
    parser.add_argument("--idle", type=float, default=10.0, help="seconds without requests, in each start")
    args = parse_with_quick(parser, pods=2, starts=1, rounds=1, tokens=20, idle=1.0)
    args.model = args.model or make_model()
    exit_on_sigterm()
    before, starts = report.machine(), defaultdict(list)
    for _ in range(args.starts):
        for setup in [WITH_KV] if args.before else SETUPS:
            with tempfile.TemporaryDirectory() as folder:
                starts[setup].append(start_and_measure(setup, args, Path(folder)))
            print(starts[setup][-1], file=sys.stderr, flush=True)
    print(report.describe(before))
    ratios = [f"{column.split(',')[0]} / baseline" for column in RATIOS]
    for each in starts.values():
        print(report.markdown(["pods", *ratios, *each[0][BASELINE]], rows_of(each)), end="\n\n")


if __name__ == "__main__":
    main()
