#!/usr/bin/env python3
"""Measure what audits cost in throughput and prefix cache hit rate: see benchmark/README.md.

    python benchmark/extra/audit_cost.py [--quick] [--model DIR] [-- SERVER FLAGS]

Two servers with one worker group each run at the same time, one with audits and one without. Both get the same
sequence of requests, whose prefixes do not all fit into the KV cache.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.verify.load.streams import Stream, random_prompt

SIDES = {"on": (), "off": ("--audit-share", "0")}
UNIQUE_TOKENS, NEW_TOKENS = 64, 32


def prompts(args: argparse.Namespace) -> Iterator[list[int]]:
    """The n-th prefix is n times as rare as the first."""
    chance, tokens = random.Random(args.seed), vocabulary(args.model)
    prefixes = [random_prompt(chance, args.prefix_tokens, tokens) for _ in range(args.prefixes)]
    weights = [1 / rank for rank in range(1, args.prefixes + 1)]
    while True:
        yield chance.choices(prefixes, weights)[0] + random_prompt(chance, UNIQUE_TOKENS, tokens)


async def serve_load(server: Server, session: aiohttp.ClientSession, args: argparse.Namespace) -> dict[str, Any]:
    queue, until = prompts(args), time.monotonic() + args.seconds
    totals = dict.fromkeys(("prompt_tokens", "cached_tokens", "completion_tokens"), 0)

    async def client() -> None:
        while time.monotonic() < until:
            stream = await Stream(request_body(next(queue), NEW_TOKENS)).run(session, server.url)
            if stream.error:
                raise RuntimeError(f"a stream failed: {stream.error}")
            meta_info = stream.meta_info
            for name in totals:
                totals[name] += meta_info[name]

    began = time.monotonic()
    await asyncio.gather(*(client() for _ in range(args.clients)))
    seconds = time.monotonic() - began
    integrity = (await asyncio.to_thread(server.status))["integrity"] or {"tokens": 0, "audits": {}}
    computed = totals["prompt_tokens"] - totals["cached_tokens"] + totals["completion_tokens"]
    return {
        "throughput": totals["completion_tokens"] / seconds,
        "hit_rate": totals["cached_tokens"] / totals["prompt_tokens"],
        "audits": sum(integrity["audits"].values()),
        "audit_share": integrity["tokens"] / computed,
    }


async def measure(servers: dict[str, Server], args: argparse.Namespace) -> dict[str, dict[str, Any]]:
    async with client_session() as session:
        results = await asyncio.gather(*(serve_load(server, session, args) for server in servers.values()))
    return dict(zip(servers, results, strict=True))


def table(results: dict[str, dict[str, Any]]) -> str:
    rows = [
        [side, f"{each['throughput']:.1f}", f"{each['hit_rate']:.2%}", each["audits"], f"{each['audit_share']:.2%}"]
        for side, each in results.items()
    ]
    ratios = [f"{results['on'][name] / results['off'][name]:.3f}" for name in ("throughput", "hit_rate")]
    head = ["audits", "output tokens/s", "prefix cache hit rate", "audits run", "their share of computed tokens"]
    return report.markdown(head, [*rows, ["on / off", *ratios, "", ""]])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--seconds", type=float, default=180)
    parser.add_argument("--clients", type=int, default=8, help="concurrent requests on each server")
    parser.add_argument("--prefixes", type=int, default=32)
    parser.add_argument("--prefix-tokens", type=int, default=512)
    parser.add_argument("--kv-tokens", type=int, default=12_000, help="--max-total-tokens of both servers")
    parser.add_argument("--port", type=int, default=30540, help="and the next one; below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("flags", nargs="*", help="further flags of both servers, after --")
    args = parse_with_quick(parser, seconds=10, prefixes=4)
    exit_on_sigterm()
    args.model = args.model or make_model()
    results: dict[str, dict[str, Any]] = {}
    with report.keeping("audit_cost", args, results) as machine, ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kevlar-bench-")))
        common = ("--max-total-tokens", str(args.kv_tokens), "--next-epoch", "off", *args.flags)
        servers = {
            side: stack.enter_context(Server(args.model, args.port + n, directory / side, *common, *flags, groups=1))
            for n, (side, flags) in enumerate(SIDES.items())
        }
        for server in servers.values():
            server.wait_ready()
        results |= asyncio.run(measure(servers, args))
    print(f"{report.describe(machine)}\n\n{table(results)}")


if __name__ == "__main__":
    main()
