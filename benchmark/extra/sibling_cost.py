#!/usr/bin/env python3
"""The CPU time that --siblings costs while nothing fails, for each token and in an idle frontend.

    python benchmark/extra/sibling_cost.py [--quick] [--pods 5] [--starts 3]

Pods with siblings and pods without run at the same time, and each gets the same chats. With five pods, each has all
four links. Two pods without siblings are the baseline, and a third is the control. The engines are paced.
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
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod, running_pods, running_siblings, wait_for_kv_holder
from options import parse_with_quick
from servers import cpu_seconds, exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.config import keys

PACE = {pacing.VARIABLE: "slowdown=2,load_s=0.1"}
SETUPS = {"siblings": {}, "siblings, KV to a sibling": {keys.ENVIRONMENT: keys.generate()}}
BASELINE, CONTROL = "no siblings", "control"
ALL, IDLE = "all, us a token", "idle frontend, % of a core"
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

    asyncio.run(chat_with_all(pods, range(args.streams), 20))  # the warm-up
    at_start = read_clocks()
    for number in range(1, args.rounds + 1):
        asyncio.run(chat_with_all(pods, range(number * args.streams, (number + 1) * args.streams), args.tokens))
    after_load = read_clocks()
    time.sleep(args.idle)
    costs, tokens = [], args.rounds * args.streams * args.tokens
    for first, second, third in zip(at_start, after_load, read_clocks(), strict=True):
        busy = {name: 1e6 * (second[name] - first[name]) / tokens for name in first}
        costs.append(
            {ALL: sum(busy.values()), **busy, IDLE: 100 * (third["frontend"] - second["frontend"]) / args.idle}
        )
    return costs


def start_and_measure(setup: str, args: argparse.Namespace, folder: Path) -> dict[str, Costs]:
    """The mean costs of a pod of the baseline, the control, and ``setup``."""
    with contextlib.ExitStack() as stack:
        alone = stack.enter_context(running_pods(KevlarPod, 3, args.model, folder, env=PACE))
        siblings = stack.enter_context(running_siblings(args.pods, args.model, folder, env=PACE | SETUPS[setup]))
        for pod in siblings if SETUPS[setup] else ():
            wait_for_kv_holder(pod.server)
        costs = measure([*alone, *siblings], args)
    parts = {BASELINE: costs[:2], CONTROL: costs[2:3], setup: costs[3:]}
    return {name: mean_of(part) for name, part in parts.items()}


def mean_of(costs: Sequence[Costs]) -> Costs:
    return {column: statistics.mean(each[column] for each in costs) for column in costs[0]}


def rows_of(starts: Sequence[dict[str, Costs]]) -> list[list[str]]:
    rows, baseline = [], [start[BASELINE][ALL] for start in starts]
    for name in starts[0]:
        costs = [start[name] for start in starts]
        ratio = "" if name == BASELINE else report.ratio_over_starts([each[ALL] for each in costs], baseline)
        cells = (f"{value:.2f}" if column == IDLE else f"{value:.0f}" for column, value in mean_of(costs).items())
        rows.append([name, ratio, *cells])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path)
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
        for setup in SETUPS:
            with tempfile.TemporaryDirectory() as folder:
                starts[setup].append(start_and_measure(setup, args, Path(folder)))
            print(starts[setup][-1], file=sys.stderr, flush=True)
    print(report.describe(before))
    for each in starts.values():
        print(report.markdown(["pods", "all / baseline", *each[0][BASELINE]], rows_of(each)), end="\n\n")


if __name__ == "__main__":
    main()
