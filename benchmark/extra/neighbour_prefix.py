#!/usr/bin/env python3
"""Measure the TTFT for a prefix that only another group has cached: see benchmark/README.md.

    python benchmark/extra/neighbour_prefix.py [--quick] [--model DIR]

One group prefills a prompt. Then the other group gets the same prompt, and copies its KV from the first group's pool.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from load import Stream, client_session, random_prompt, request_body
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary

LENGTHS = (256, 1024, 4096)


async def ask(server: Server, session: aiohttp.ClientSession, group: int, prompt: list[int]) -> Stream:
    """Run a request on one group, while the other group is drained."""
    await asyncio.to_thread(server.post, f"/kevlar/groups/{group}/undrain")
    await asyncio.to_thread(server.post, f"/kevlar/groups/{1 - group}/drain?grace=5")
    stream = await Stream(request_body(prompt, 2)).run(session, server.url)
    if stream.error:
        raise RuntimeError(stream.error)
    return stream


async def measure(server: Server, args: argparse.Namespace, values: list[dict[str, Any]]) -> None:
    chance, tokens = random.Random(args.seed), vocabulary(args.model)
    async with client_session() as session:
        for number in range(-1, args.prompts):  # the first one is a warm-up
            for length in args.lengths:
                prompt = random_prompt(chance, length, tokens)
                group = number % 2
                computed = await ask(server, session, group, prompt)
                copied = await ask(server, session, 1 - group, prompt)
                found = {"length": length, "found": copied.meta_info["cached_tokens"]}
                found |= {"computed": computed.first_token_seconds(), "copied": copied.first_token_seconds()}
                print(f"prompt {number + 1}: {found}", file=sys.stderr, flush=True)
                if number >= 0:
                    values.append(found)


def table(values: list[dict[str, Any]], lengths: list[int]) -> str:
    rows = []
    for length in lengths:
        of = [each for each in values if each["length"] == length]
        times = [report.milliseconds([each[way] for each in of]) for way in ("copied", "computed")]
        rows.append([length, *times, min((each["found"] for each in of), default="-")])
    head = ["prompt, tokens", "TTFT with copied KV, ms", "TTFT with prefill, ms", "cached tokens, min"]
    return report.markdown(head, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--lengths", type=int, nargs="+", default=list(LENGTHS))
    parser.add_argument("--prompts", type=int, default=10, help="prompts per length")
    parser.add_argument("--port", type=int, default=30560, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, prompts=1, lengths=[256])
    exit_on_sigterm()
    args.model = args.model or make_model()
    values: list[dict[str, Any]] = []
    with report.keeping("neighbour_prefix", args, values) as machine:
        with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
            with Server(args.model, args.port, Path(directory) / "log") as server:
                server.wait_ready()
                asyncio.run(measure(server, args, values))
    print(f"{report.describe(machine)}\n\n{table(values, args.lengths)}")


if __name__ == "__main__":
    main()
