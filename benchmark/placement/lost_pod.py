#!/usr/bin/env python3
"""Kill one of four simulated sibling pods, behind routers that know the holder of its KV and behind ones that do not.

    python benchmark/placement/lost_pod.py kv-cache-tester/traces

Coding agents work for ten minutes. The kill comes after a third of their requests, and an empty pod returns a minute
later. The table counts the requests that end after the kill.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from placement import traffic
from placement.engine import H100
from placement.replay import OURS, Deployment, Result, replay
from placement.run import SEEDS
from placement.settings import read
from placement.traces import Row, by_client

WORK_S = 600.0
#: The first pod is killed, and the second holds its KV.
FLEET = Deployment([H100] * 4, is_relay=True, has_siblings=True, killed=1)
SMALL_POOL = H100._replace(pool_tokens=H100.pool_tokens // 3)
#: the agents and the deployment, by the state of the holder
SITUATIONS = {
    "has room": (12, FLEET),
    "is full, as all pods are": (32, FLEET),
    "is full, with a third of the others' pool": (20, FLEET._replace(gpus=[H100, SMALL_POOL, H100, H100])),
    "has lost the copy": (12, FLEET._replace(store_pools=0)),
}


class Outcome(NamedTuple):
    latency_s: float
    ttft_s: float
    prefilled_tokens: int


def after_the_kill(rows: Sequence[Row], deployment: Deployment, seed: int) -> Outcome:
    jobs = replay(rows, OURS, deployment, seed)
    killed_at = jobs[len(jobs) // 3 - 1].arrived_at
    jobs = [job for job in jobs if job.ended_at > killed_at]
    result = Result.of(jobs)
    return Outcome(result.latency_s, result.ttft_s, sum(job.prefilled_tokens for job in jobs))


def ratios(pairs: Sequence[tuple[Outcome, Outcome]]) -> list[str]:
    """For each field: the mean of the seeds' ratios, and its standard error."""
    by_seed = [[ours / other for ours, other in zip(*pair, strict=True)] for pair in pairs]
    columns = zip(*by_seed, strict=True)
    return [f"{statistics.fmean(each):.2f} ± {statistics.stdev(each) / len(each) ** 0.5:.2f}" for each in columns]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="?", type=Path, help="the folder of the agents; --quick needs none")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, metavar="N", help="at least two")
    args = parse_with_quick(parser, seeds=[1, 2])
    if len(args.seeds) < 2:
        parser.error("--seeds needs at least two seeds")
    if args.traces is None and not args.quick:
        parser.error("give the folder of the agents' traces")
    try:
        conversations = read(args.traces) if args.traces else [*by_client(traffic.chats(Random(0), 1, requests=20))]
    except (OSError, ValueError) as error:
        parser.error(str(error))
    logging.disable(logging.ERROR)  # the core reports each kill
    lines = []
    for name, (agents, fleet) in SITUATIONS.items():
        for routers in (1, 2):
            print(f"The holder {name}; routers: {routers}", file=sys.stderr, flush=True)
            deployment = fleet._replace(routers=routers)
            ignoring = deployment._replace(ignores_holders=True)
            pairs = []
            for seed in args.seeds:
                rows = traffic.agents(Random(seed), conversations, agents, WORK_S)
                pairs.append((after_the_kill(rows, deployment, seed), after_the_kill(rows, ignoring, seed)))
            lines.append([name, agents, routers, *ratios(pairs)])
    head = ["the holder", "agents", "routers", "mean latency", "mean TTFT", "prefilled tokens"]
    print(f"Simulated. Routers that know the holder, over those that do not:\n\n{report.markdown(head, lines)}")


if __name__ == "__main__":
    main()
