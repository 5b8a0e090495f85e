#!/usr/bin/env python3
"""Measure the share of CPU time that KV cache persistence and replication take: see benchmark/README.md.

    python benchmark/extra/shadow_share.py [--copies] [--quick] [--model DIR]

Two groups run under a load that saturates all cores. py-spy (``pip install py-spy``) samples their ranks.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from copy_cost import Pair
from load import Stream, client_session, random_prompt, request_body
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary

#: Prefill comes last, because its KV is still being replicated after the load has ended.
LOADS = ("decode", "prefill")
#: The size of each store, in GiB.
STORE = "0.25"
SAMPLES_A_SECOND = 200
#: The innermost frame in one of these decides whose a sample is. Our code calls SGLang's, and SGLang's calls ours.
OURS = re.compile(r"sglang_kevlar/kv/(persistent|replication|transport)/")
KNOWN = re.compile(r"(sglang/srt|sglang_kevlar)/")


@contextlib.asynccontextmanager
async def busy(session: aiohttp.ClientSession, url: str, streams: int, make_body: Any) -> AsyncIterator[None]:
    """Keep a constant number of requests in flight."""

    async def one_after_the_other() -> None:
        while True:
            stream = await Stream(make_body()).run(session, url)
            if stream.error:
                raise RuntimeError(f"a stream failed: {stream.error}")

    tasks = [asyncio.create_task(one_after_the_other()) for _ in range(streams)]
    try:
        yield
    finally:
        failed = [task.exception() for task in tasks if task.done()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if failed and failed[0] is not None:
            raise failed[0]


def thread_seconds(pid: int) -> np.ndarray:
    """The CPU time of a rank's main thread, and of the threads that send or receive KV, or carry messages."""
    main = others = 0.0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            spent = int((thread / "schedstat").read_text().split()[0]) / 1e9
            if thread.name == str(pid):
                main = spent
            elif not (thread / "comm").read_text().startswith("gloo"):
                others += spent
    return np.array([main, others])


def share_of(stacks: str) -> float:
    """Our share of the main thread's samples. ``stacks``: py-spy's stacks, with their counts."""
    ours = total = 0
    for line in stacks.splitlines():
        frames, _, count = line.rpartition(" ")
        inwards = frames.split(";")
        if "_bootstrap" in inwards[0]:
            continue  # another thread
        innermost = next((frame for frame in reversed(inwards) if KNOWN.search(frame)), "")
        total += int(count)
        ours += int(count) if OURS.search(innermost) else 0
    return ours / total


async def sample(ranks: list[int], replicates: bool, seconds: float, directory: Path) -> dict[str, float]:
    """The CPU seconds of the ranks, and the part that went into KV persistence and replication."""

    def spent() -> np.ndarray:
        return np.array([thread_seconds(pid) for pid in ranks])

    # Read the CPU time before py-spy starts, because it stops all threads for each sample.
    before = spent()
    await asyncio.sleep(seconds)
    main, others = (spent() - before).T
    command = ["py-spy", "record", "--format", "raw", "--full-filenames", "--rate", str(SAMPLES_A_SECOND)]
    command += ["--duration", f"{seconds / 2:.0f}"]
    spies = [
        await asyncio.create_subprocess_exec(
            *(*command, "--output", str(directory / str(pid)), "--pid", str(pid)),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for pid in ranks
    ]
    if any([await spy.wait() for spy in spies]):
        raise RuntimeError(f"py-spy failed: {' '.join(command)} --pid {ranks[0]}")
    shares = np.array([share_of((directory / str(pid)).read_text()) for pid in ranks])
    ours = (shares * main).sum() + (others.sum() if replicates else 0)
    return {"ours": float(ours), "all": float(main.sum() + others.sum())}


def fullness(server: Server) -> float:
    """The utilization of the emptiest store."""
    stores = [group["shadow"]["store"] for group in server.status()["groups"]]
    return min(store["tokens"] / store["capacity_tokens"] for store in stores)


async def measure(server: Server, ranks: list[int], args: argparse.Namespace, runs: dict[str, Any]) -> None:
    chance, tokens, url = random.Random(args.seed), vocabulary(args.model), server.url
    async with client_session() as session:
        if args.copies:
            # The first write to a page costs more than the copy itself.
            body = lambda: request_body(random_prompt(chance, args.prompt_tokens, tokens), 1)  # noqa: E731
            async with asyncio.timeout(600), busy(session, url, max(args.streams), body):
                while await asyncio.to_thread(fullness, server) < 0.9:
                    await asyncio.sleep(1)
        for load, streams in [(load, streams) for load in LOADS for streams in args.streams]:
            # With equal output lengths, all prompts would be prefilled and replicated at the same time.
            prompt, least, most = (100, 100, 300) if load == "decode" else (args.prompt_tokens, 1, 1)
            body = lambda prompt=prompt, least=least, most=most: request_body(  # noqa: E731
                random_prompt(chance, prompt, tokens), chance.randint(least, most)
            )
            async with busy(session, url, streams, body):
                await asyncio.sleep(args.seconds)
                for _ in range(args.rounds):
                    with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
                        found = await sample(ranks, args.copies, args.seconds, Path(directory))
                    runs.setdefault(f"{load}, {streams} concurrent", []).append(found)
                    print(f"{load}, {streams} concurrent: {found}", file=sys.stderr, flush=True)


def table(runs: dict[str, list[dict[str, float]]]) -> str:
    rows = []
    for load, rounds in runs.items():
        ours, everything = (np.array([[each[name]] for each in rounds]) for name in ("ours", "all"))
        middle, low, high = report.ratio_of_sums(ours, everything)
        rows.append([load, f"{middle:.2%} ({low:.2%} - {high:.2%})"])
    return report.markdown(["load", "CPU time for KV persistence and replication"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--copies", action="store_true", help="the groups replicate KV to each other, as across hosts")
    parser.add_argument("--streams", type=int, nargs="+", default=[16, 256], help="concurrent streams")
    parser.add_argument("--prompt-tokens", type=int, default=1500, help="input tokens in the prefill load")
    parser.add_argument("--rounds", type=int, default=8, help="rounds per load")
    parser.add_argument("--seconds", type=float, default=10, help="duration of a round; py-spy adds half as much")
    parser.add_argument("--port", type=int, default=30550, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, streams=[4], rounds=1, seconds=2, prompt_tokens=300)
    exit_on_sigterm()
    args.model = args.model or make_model()
    runs: dict[str, Any] = {}
    with report.keeping("shadow_share", args, runs) as machine:
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kevlar-bench-")))
            if args.copies:
                pair = Pair(args.model, args.port, directory / "pair", ("--shadow-memory", STORE), stack)
                pair.server.wait_ready()
                pair.wait_linked()
                server = pair.server
            else:
                server = stack.enter_context(Server(args.model, args.port, directory / "log"))
                server.wait_ready()
            ranks = [pid for group in server.status()["groups"] for pid in group["pids"]["ranks"]]
            asyncio.run(measure(server, ranks, args, runs))
    print(f"{report.describe(machine)}\n\n{table(runs)}")


if __name__ == "__main__":
    main()
