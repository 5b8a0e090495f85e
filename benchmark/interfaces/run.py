#!/usr/bin/env python3
"""Compare the CPU time of each interface with unmodified SGLang's, on small and large inputs: see benchmark/README.md.

    python benchmark/interfaces/run.py [--quick] [--only TEXT ...] [--rounds 5]

Both sides run all the time, and take turns in random order. A side's time is that of all its processes.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
import servers
from interfaces.cases import CASES, Call, Case
from interfaces.pairs import SIDES, start_pair
from options import parse_with_quick
from sglang_kevlar.chaos.client import client_session

#: What a side does within this time after a response counts too, such as replicating its KV.
AFTERMATH_S = 0.02

#: CPU seconds by side, for each round
Rounds = dict[str, list[float]]


async def send(session: aiohttp.ClientSession, url: str, calls: list[Call]) -> None:
    """Without calls, a second passes."""

    async def post(path: str, body: object) -> None:
        async with session.post(url + path, json=body) as response:
            content = await response.read()
            if response.status != 200:
                raise RuntimeError(f"{url}{path} responded with {response.status}: {content[:500]!r}")

    await (asyncio.gather(*itertools.starmap(post, calls)) if calls else asyncio.sleep(1))


async def measure(case: Case, sides: dict[str, tuple[str, servers.Launch]], rounds: int) -> Rounds:
    results: Rounds = {side: [] for side in SIDES}
    warm_ups, rounds = (0, 1) if case.runs_once else (1, rounds)
    chance = random.Random(case.name)
    async with client_session() as session:
        for _ in range(warm_ups + rounds):
            repeats = [case.calls(chance) for _ in range(case.repeats)]
            for side in chance.sample(SIDES, len(SIDES)):
                url, launch = sides[side]
                before = launch.cpu_seconds()
                for calls in repeats:
                    await send(session, url, calls)
                await asyncio.sleep(AFTERMATH_S)
                results[side].append((launch.cpu_seconds() - before) / case.repeats)
    return {side: seconds[warm_ups:] for side, seconds in results.items()}


def row(name: str, rounds: Rounds) -> list[str]:
    ratios = [ours / theirs for theirs, ours in zip(*(rounds[side] for side in SIDES), strict=True)]
    times = [f"{1e3 * statistics.median(rounds[side]):,.1f}" for side in SIDES]
    return [name, *times, f"{statistics.median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="the cases with one of these texts")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=30570, help="and the next five; below ip_local_port_range")
    args = parse_with_quick(parser, rounds=1, only=["one short request", "100 texts"])
    if not (cases := [case for case in CASES if any(text in case.name for text in args.only)]):
        parser.error(f"--only matches none of: {'; '.join(case.name for case in CASES)}")
    servers.exit_on_sigterm()
    results: dict[str, Rounds] = {}
    with report.keeping("interfaces", args, results) as machine:
        for pair, of_pair in itertools.groupby(cases, lambda case: case.pair):
            with ExitStack() as stack:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kevlar-bench-")))
                sides = start_pair(pair, args, folder, stack)
                for case in of_pair:
                    results[case.name] = asyncio.run(measure(case, sides, args.rounds))
                    print(*row(case.name, results[case.name]), sep=" | ", file=sys.stderr)
    head = ["CPU time, median", "SGLang, ms", "SGLang-Kevlar, ms", "ratio", "its range"]
    print(f"{report.describe(machine)}\n\n{report.markdown(head, [*itertools.starmap(row, results.items())])}")


if __name__ == "__main__":
    main()
