#!/usr/bin/env python3
"""Replay recorded agents on real servers with paced engines: sglang-router, our server, and our router in relay mode.

    python benchmark/placement/paced.py kv-cache-tester/traces

Prompts, outputs and KV pools are a 32nd of their size, so that a tiny model on a CPU keeps the pace. A trace in
Mooncake's format works too. Needs sglang-router, as compare.py does.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import datetime
import os
import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from compare import SYSTEM_NAMES, describe_overruns, router_version
from experiment.systems import Deployment, KevlarRouter, SglangRouter
from options import ROUTER_PYTHON, parse_with_quick
from placement import traffic
from placement.engine import H100
from placement.traces import TRACE_BLOCK, Row, by_client, read_agents, read_mooncake
from servers import exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.verify.load.driver import run_in_batches
from sglang_kevlar.verify.load.retrying_client import RequestRecord, RequestSpec, send_with_retries
from sglang_kevlar.verify.load.streams import Stream
from sglang_kevlar.verify.options import bounded
from sglang_kevlar.verify.systems import Kevlar, System

SCALE = 32
#: A longer prefill would take a CPU longer than the paced pass.
MAX_PROMPT_TOKENS = 3800
#: A token stands for `SCALE` tokens of KV.
PACE = f"load_s=0.1,kv_bytes_per_token={SCALE * pacing.Pace.kv_bytes_per_token}"
FLAGS = "--dtype", "float32", "--max-total-tokens", str(H100.pool_tokens // SCALE), "--sleep-on-idle"
TIMEOUT_S = 600


def slice_of(rows: Sequence[Row], requests: int, seed: int) -> list[Row]:
    """Random sessions. Prompts that share their first two blocks count as one session."""
    by_start = defaultdict(list)
    for row in rows:
        by_start[row.hash_ids[:2]].append(row)
    sessions, chosen = [*by_start.values()], []
    random.Random(seed).shuffle(sessions)
    while sessions and len(chosen) < requests:
        chosen += sessions.pop()
    return sorted(chosen[:requests], key=lambda row: row.at)


def rows_for(args: argparse.Namespace) -> list[Row]:
    chance = random.Random(args.seed)
    if args.trace is not None and args.trace.is_dir():
        return traffic.agents(chance, read_agents(args.trace), args.users, args.duration)
    trace = traffic.documents(chance, 1, tokens=4096) if args.trace is None else read_mooncake(args.trace)
    rows = slice_of(trace, args.requests, args.seed)
    return [row._replace(at=args.duration * row.at / trace[-1].at) for row in rows]


def spec_of(row: Row) -> RequestSpec:
    blocks = (random.Random(block).choices(range(10, 250), k=TRACE_BLOCK // SCALE) for block in row.hash_ids)
    prompt = [token for block in blocks for token in block][: min(MAX_PROMPT_TOKENS, -(-row.prompt_tokens // SCALE))]
    return RequestSpec(prompt, max(2, row.output_tokens // SCALE))


def start(kind: str, deployment: Deployment, router: str) -> System:
    if kind == "baseline":
        return SglangRouter(deployment, router)
    # An audit's probes would add load that the other systems do not have.
    return Kevlar(deployment, "--audit-share", "0") if kind == "server" else KevlarRouter(deployment, kind)


async def send_all(system: System, rows: Sequence[Row]) -> list[RequestRecord]:
    began = time.monotonic()
    records: list[RequestRecord] = []

    async def client(turns: list[Row]) -> None:
        for row in turns:
            await asyncio.sleep(max(row.pause_s, began + row.at - time.monotonic()))
            record = RequestRecord(len(records), spec_of(row), time.monotonic())
            records.append(record)
            await send_with_retries(session, system.next_url, record, record.arrived + TIMEOUT_S, Stream, TIMEOUT_S)

    async with client_session() as session:
        await asyncio.gather(*map(client, by_client(rows)))
    return records


def summarize(records: Sequence[RequestRecord]) -> list[str]:
    if failed := sum(bool(record.failures) or record.finished is None for record in records):
        raise RuntimeError(f"{failed} requests failed")
    ttfts = sorted(record.first_token - record.arrived for record in records)
    latency_s = statistics.fmean(record.finished - record.arrived for record in records)
    cached = sum(record.attempts[-1].meta_info["cached_tokens"] for record in records)
    seconds = latency_s, statistics.fmean(ttfts), ttfts[int(0.99 * len(ttfts))]
    return [*(f"{each:.2f}" for each in seconds), f"{100 * cached / sum(len(r.spec.prompt) for r in records):.0f} %"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", nargs="?", type=Path, help="a folder of agents, or JSON lines; --quick needs none")
    parser.add_argument("--requests", type=bounded(int, 2), default=400, help="of a trace in JSON lines")
    parser.add_argument("--users", type=bounded(int, 1), default=10, help="agents that work at once")
    parser.add_argument("--duration", type=bounded(float, 1), default=200, help="seconds of traffic")
    parser.add_argument("--slowdown", type=bounded(float, 1), default=2, help="against Llama 3.1 8B on an A10")
    parser.add_argument("--replicas", type=bounded(int, 2), default=2)
    parser.add_argument("--seed", type=int, default=0, help="chooses the sessions")
    parser.add_argument(
        "--systems", nargs="+", choices=["baseline", *SYSTEM_NAMES], default=["baseline", "server", "relay"]
    )
    parser.add_argument("--router", default=str(ROUTER_PYTHON), metavar="PYTHON", help="has sglang-router")
    parser.add_argument("--port", type=int, default=30600, help="the first of the ports")
    args = parse_with_quick(parser, requests=8, duration=4, systems=["server"])
    if args.trace is None and not args.quick:
        parser.error("give the path of a trace")
    if "baseline" in args.systems and router_version(args.router) is None:
        parser.error(f"{args.router} has no sglang-router; install it, or name another interpreter with --router")
    try:
        rows = rows_for(args)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    warm_up = [RequestSpec([250 - number] * 600, 8) for number in range(4 * args.replicas)]
    exit_on_sigterm()
    lines: list[list[str]] = []
    notes = []
    with report.keeping("placement-paced", args, lines) as machine:
        for kind in args.systems:
            name = SYSTEM_NAMES.get(kind, "SGLang behind sglang-router")
            logs = report.RESULTS / f"placement-paced-{datetime.datetime.now():%Y%m%d-%H%M%S}-{kind}"
            logs.mkdir(parents=True)
            os.environ.update({pacing.VARIABLE: f"{PACE},slowdown={args.slowdown}", pacing.REPORT_VARIABLE: str(logs)})
            deployment = Deployment(make_model(), args.port, logs, FLAGS, args.replicas, TIMEOUT_S)
            with contextlib.closing(start(kind, deployment, args.router)) as system:
                system.wait_ready()
                system.settle()
                asyncio.run(run_in_batches(system.url, warm_up, 2 * args.replicas, TIMEOUT_S))
                records = asyncio.run(send_all(system, rows))
            lines.append([name, *summarize(records)])
            notes.append(describe_overruns(name, *pacing.count_passes(logs)))
            print(*lines[-1], notes[-1], file=sys.stderr, flush=True)
    head = ["", "mean latency, s", "mean TTFT, s", "p99 TTFT, s", "prefix cache hit rate"]
    print(report.describe(machine), report.markdown(head, lines), *notes, sep="\n\n")


if __name__ == "__main__":
    main()
