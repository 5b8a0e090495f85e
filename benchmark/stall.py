#!/usr/bin/env python3
"""Measure how long streams stall when their worker group is killed, by context length: see benchmark/README.md.

    python benchmark/stall.py [--quick] [--model DIR] [--ways replicated pool copies computed before]
                              [--before CHECKOUT]

Servers take turns. In each, the surviving group or the warm standby gets the failed group's KV by another method.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np

import report
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.verify.load.streams import Stream, random_prompt
from stream_timing import Load

CONTEXTS = (512, 2048, 8192, 16384)
#: The tokens that a stream has before the kill, and has to receive after it.
BEFORE, AFTER = 60, 40
NEW_TOKENS = 400
#: How the surviving group gets the KV, and the flags for each method.
WAYS = {
    "replicated": [],
    "pool": ["--keep-kv", "on"],
    "copies": ["--standby-groups", "1", "--keep-kv", "off"],
    "computed": [],
    "before": [],
}


class Bench:
    def __init__(self, server: Server, session: aiohttp.ClientSession, args: argparse.Namespace) -> None:
        self._server = server
        self._session = session
        self._args = args
        self._chance = random.Random(args.seed)
        self._tokens = vocabulary(args.model)

    async def kill(self, context: int, way: str) -> list[dict[str, Any]]:
        """Run streams through the kill of one group, and return the stalls of the migrated streams."""
        await asyncio.to_thread(self._server.wait_ready)
        while self._args.groups == 1 and self._server.status()["groups"][0]["next_epoch"] != "ready":
            await asyncio.sleep(0.1)
        await asyncio.sleep(2)  # until the replication link is up
        async with Load(self._session, self._server.url) as load:
            for _ in range(self._args.streams):
                body = request_body(random_prompt(self._chance, context, self._tokens), NEW_TOKENS)
                body["sampling_params"]["custom_params"] = {"kevlar_shadow": way != "computed"}
                load.start(body)
            await load.wait_for_tokens(BEFORE, timeout=300)
            serving = max(self._server.status()["groups"], key=lambda group: group["running"])
            pid = serving["pids"]["ranks"][0]
            killed, had = time.monotonic(), max(len(stream.times) for stream in load.streams)
            os.kill(pid, signal.SIGKILL)
            await load.wait_for_tokens(had + AFTER, timeout=300)
        moved = [stream for stream in load.streams if stream.meta_info.get("kevlar", {}).get("redirects")]
        return [_stall(stream, killed) | {"context": context, "way": way} for stream in moved]


def _stall(stream: Stream, killed: float) -> dict[str, Any]:
    gaps = [(end, end - begin) for begin, end in zip(stream.times, stream.times[1:], strict=False)]
    usual = statistics.median(gap for end, gap in gaps[10:] if end < killed)
    return {
        "stall": max(gap for end, gap in gaps if end > killed) - usual,
        "usual": usual,
        "recomputed": stream.meta_info["kevlar"]["recomputed_tokens"],
    }


async def measure(server: Server, args: argparse.Namespace, way: str, rounds: list[dict[str, Any]]) -> None:
    async with client_session() as session:
        bench = Bench(server, session, args)
        for context in [context for context in args.contexts for _ in range(args.kills)]:
            rounds += (found := await bench.kill(context, way))
            print(f"{way}, {context}: {found}", file=sys.stderr, flush=True)


def table(rounds: list[dict[str, Any]], args: argparse.Namespace) -> str:
    rows = []
    for context in args.contexts:
        row: list[object] = [context]
        for way in args.ways:
            of = [each for each in rounds if (each["context"], each["way"]) == (context, way)]
            recomputed = f"{np.percentile([each['recomputed'] for each in of], 95):.0f}" if of else "-"
            row += [report.milliseconds([each["stall"] for each in of]), recomputed]
        rows.append(row)
    head = [name for way in args.ways for name in (f"stall, {way}, ms", f"tokens recomputed, {way}, p95")]
    return report.markdown(["context, tokens", *head], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--contexts", type=int, nargs="+", default=list(CONTEXTS))
    parser.add_argument("--ways", nargs="+", choices=list(WAYS), default=["replicated", "copies", "computed"])
    parser.add_argument("--before", type=Path, help="a checkout of an older commit, for `--ways before`")
    parser.add_argument("--groups", type=int, choices=(1, 2), default=2)
    parser.add_argument("--streams", type=int, default=1, help="concurrent streams, over both groups")
    parser.add_argument("--turns", type=int, default=2, help="starts of each server")
    parser.add_argument("--kills", type=int, default=3, help="kills per start and context length")
    parser.add_argument("--port", type=int, default=30520, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, ways=["replicated"], turns=1, kills=1, contexts=[512])
    if ("before" in args.ways) is not (args.before is not None):
        parser.error("`--ways before` and --before must be used together")
    exit_on_sigterm()
    args.model = args.model or make_model()
    flags = ["--restart-backoff", "0.5", "--restart-backoff-max", "0.5"]
    rounds: list[dict[str, Any]] = []
    with report.keeping("shadow_resume", args, rounds) as machine:
        with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
            for way in args.ways * args.turns:
                older = {"PYTHONPATH": str(args.before / "python")} if way == "before" else None
                log = Path(directory) / "log"
                with Server(
                    args.model, args.port, log, *flags, *WAYS[way], groups=args.groups, variables=older
                ) as server:
                    server.wait_ready()
                    asyncio.run(measure(server, args, way, rounds))
    print(f"{report.describe(machine)}\n\n{table(rounds, args)}")


if __name__ == "__main__":
    main()
