#!/usr/bin/env python3
"""Count the turns that agents give a restarted replica, on a real server with two paced engines.

    python benchmark/placement/restart.py [-- FLAGS]

Eight agents have 2,000 tokens of history each. One replica gets SIGKILL, and misses two turns of each agent. The table
has their next 48 turns: with our placement, with an even split, and if the restarted replica stays idle.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import os
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from prometheus_client.parser import text_string_to_metric_families

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from compare import describe_overruns
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary
from sglang_cpu import pacing
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.verify.load.retrying_client import RequestRecord, RequestSpec, send_with_retries
from sglang_kevlar.verify.load.streams import random_prompt
from sglang_kevlar.verify.options import bounded
from sglang_kevlar.verify.systems import wait_until

AGENTS = 8
HISTORY_TOKENS, TURN_TOKENS, OUTPUT_TOKENS = 2000, 100, 32
#: of each agent: before the kill, while the replica is away, and after its return
TURNS_BEFORE, TURNS_AWAY, TURNS_AFTER = 3, 2, 6
#: Times the slowdown: the agents begin within about one turn, and then pause between their turns.
BEGIN_S, MEAN_PAUSE_S = 2.0, 0.5
#: Times the slowdown: the delay of the restart, which has to outlast `TURNS_AWAY`.
BACKOFF_S = 8.0
#: A warm standby would return at once.
FLAGS = "--sleep-on-idle", "--enable-metrics", "--next-epoch", "off"
ROWS = {"cache_aware": "our placement", "round_robin": "round robin", "idle": "the restarted replica stays idle"}
RESTARTED = 0
TIMEOUT_S = 300


class Round(NamedTuple):
    """The turns after the replica's return."""

    on_restarted: int
    latency_s: float
    ttft_s: float


class Agents:
    def __init__(self, url: str, vocabulary_size: int, slowdown: float, seed: int) -> None:
        self._url = url
        self._vocabulary_size = vocabulary_size
        self._slowdown = slowdown
        self._chances = [Random(f"{seed} {agent}") for agent in range(AGENTS)]
        self._histories = [random_prompt(chance, HISTORY_TOKENS, vocabulary_size) for chance in self._chances]

    async def take_turns(self, turns: int) -> list[RequestRecord]:
        records: list[RequestRecord] = []

        async def work(history: list[int], chance: Random) -> None:
            pauses_s = [chance.uniform(0, BEGIN_S), *(chance.expovariate(1 / MEAN_PAUSE_S) for _ in range(turns - 1))]
            for pause_s in pauses_s:
                await asyncio.sleep(self._slowdown * pause_s)
                history += random_prompt(chance, TURN_TOKENS, self._vocabulary_size)
                record = RequestRecord(len(records), RequestSpec([*history], OUTPUT_TOKENS), time.monotonic())
                records.append(record)
                await send_with_retries(session, self._url, record, record.arrived + TIMEOUT_S)
                if record.failures:
                    raise RuntimeError(f"a turn has failed: {record.failures[0]}")
                history += record.tokens

        async with client_session() as session:
            await asyncio.gather(*map(work, self._histories, self._chances))
        return records


def started_requests(server: Server, group: int) -> int:
    """How many requests the group's scheduler has taken from its queue."""
    families = text_string_to_metric_families(server.get("/metrics").decode())
    samples = (each for family in families for each in family.samples if each.name == "sglang:queue_time_seconds_count")
    return int(sum(each.value for each in samples if each.labels["worker_group"] == str(group)))


def measure(server: Server, agents: Agents, stays_idle: bool) -> Round:
    def restarted() -> dict[str, Any]:
        return server.status()["groups"][RESTARTED]

    asyncio.run(agents.take_turns(TURNS_BEFORE))
    os.kill(restarted()["pids"]["ranks"][0], signal.SIGKILL)
    wait_until(lambda: restarted()["state"] != "ready", TIMEOUT_S)
    asyncio.run(agents.take_turns(TURNS_AWAY))
    wait_until(lambda: restarted()["state"] == "ready", TIMEOUT_S)
    if stays_idle:
        server.post(f"/kevlar/groups/{RESTARTED}/drain")
    before = started_requests(server, RESTARTED)
    records = asyncio.run(agents.take_turns(TURNS_AFTER))
    on_restarted = started_requests(server, RESTARTED) - before
    if stays_idle:
        server.post(f"/kevlar/groups/{RESTARTED}/undrain")
    return Round(
        on_restarted,
        statistics.fmean(record.finished - record.arrived for record in records),
        statistics.fmean(record.first_token - record.arrived for record in records),
    )


def cells(rounds: Sequence[Round]) -> list[str]:
    turns, latencies_s, ttfts_s = zip(*rounds, strict=True)
    return [", ".join(map(str, turns)), f"{statistics.fmean(latencies_s):.2f}", f"{statistics.fmean(ttfts_s):.3f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=[*ROWS])
    parser.add_argument("--rounds", type=bounded(int, 1), default=3, help="each with new agents, and one kill")
    parser.add_argument("--slowdown", type=bounded(float, 1), default=1, help="against Llama 3.1 8B on an A10")
    parser.add_argument("--port", type=int, default=30700)
    parser.add_argument("flags", nargs="*", help="after --: flags of the server")
    args = parse_with_quick(parser, rows=["cache_aware"], rounds=1)
    exit_on_sigterm()
    model = make_model()
    backoff = str(args.slowdown * BACKOFF_S)
    flags = [*FLAGS, "--restart-backoff", backoff, "--restart-backoff-max", backoff, *args.flags]
    results: dict[str, list[Round]] = {}
    notes = []
    with report.keeping("placement-restart", args, results) as machine:
        for row in args.rows:
            logs = report.RESULTS / f"placement-restart-{datetime.datetime.now():%Y%m%d-%H%M%S}-{row}"
            logs.mkdir(parents=True)
            pace = f"load_s=0.1,slowdown={args.slowdown}"
            os.environ.update({pacing.VARIABLE: pace, pacing.REPORT_VARIABLE: str(logs)})
            policy = ["--policy", row] if row == "round_robin" else []
            with Server(model, args.port, logs / "server.log", *flags, *policy) as server:
                server.wait_ready()
                for seed in range(args.rounds):
                    agents = Agents(server.url, vocabulary(model), args.slowdown, seed)
                    results.setdefault(row, []).append(measure(server, agents, stays_idle=row == "idle"))
                    print(ROWS[row], results[row][-1], file=sys.stderr, flush=True)
            notes.append(describe_overruns(ROWS[row], *pacing.count_passes(logs)))
    head = ["", f"turns on the restarted replica, of {AGENTS * TURNS_AFTER}", "mean latency, s", "mean TTFT, s"]
    lines = [[ROWS[row], *cells(rounds)] for row, rounds in results.items()]
    print(report.describe(machine), report.markdown(head, lines), *notes, sep="\n\n")


if __name__ == "__main__":
    main()
