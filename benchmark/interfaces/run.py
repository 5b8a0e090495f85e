#!/usr/bin/env python3
"""Compare the CPU time of each interface with unmodified SGLang's, on small and large inputs: see benchmark/README.md.

    python benchmark/interfaces/run.py [--quick] [--only TEXT ...] [--rounds 5] [--before CHECKOUT]

All sides run all the time, and take turns in random order. A side's time is that of all its processes.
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
from interfaces.pairs import start_pair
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
    results: Rounds = {side: [] for side in sides}
    chance = random.Random(case.name)
    async with client_session() as session:
        if not case.runs_once:
            warm_up = case.calls(chance)
            await asyncio.gather(*(send(session, url, warm_up) for url, _ in sides.values()))
            await asyncio.sleep(AFTERMATH_S)
        for _ in range(1 if case.runs_once else rounds):
            repeats = [case.calls(chance) for _ in range(case.repeats)]
            for side in chance.sample(list(sides), len(sides)):
                url, launch = sides[side]
                before = launch.cpu_seconds()
                for calls in repeats:
                    await send(session, url, calls)
                await asyncio.sleep(AFTERMATH_S)
                results[side].append((launch.cpu_seconds() - before) / case.repeats)
    return results


def row(name: str, rounds: Rounds) -> list[str]:
    cells = [name, *(f"{1e3 * statistics.median(rounds[side]):,.1f}" for side in ("SGLang", "Kevlar"))]
    for side in [side for side in rounds if side != "Kevlar"]:
        ratios = [ours / theirs for ours, theirs in zip(rounds["Kevlar"], rounds[side], strict=True)]
        cells += [f"{statistics.median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}"]
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="the cases with one of these texts")
    parser.add_argument("--skip", nargs="+", default=[], metavar="TEXT", help="leave out the cases with these texts")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--before", type=Path, help="a checkout of an older commit, to compare with it too")
    parser.add_argument("--port", type=int, default=30570, help="and the next six; below ip_local_port_range")
    args = parse_with_quick(parser, rounds=1, only=["one short request", "100 texts"])
    cases = [case for case in CASES if any(text in case.name for text in args.only)]
    cases = [case for case in cases if not any(text in case.name for text in args.skip)]
    if not cases:
        parser.error(f"--only and --skip leave none of: {'; '.join(case.name for case in CASES)}")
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
    if args.before:
        head += ["ratio to --before", "its range"]
    print(f"{report.describe(machine)}\n\n{report.markdown(head, [*itertools.starmap(row, results.items())])}")


if __name__ == "__main__":
    main()
