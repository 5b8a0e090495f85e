#!/usr/bin/env python3
"""Measure the overhead of KV cache replication to another host: see benchmark/README.md.

    python benchmark/extra/copy_cost.py [--quick] [--model DIR]

Two groups with separate launchers replicate their KV to each other. The same load alternates between on and off; for
off, every request opts out.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from load import Load, client_session, random_prompt, request_body
from network_failover import new_key
from options import parse_with_quick
from servers import Server, WorkerGroup, cpu_seconds, exit_on_sigterm, make_model, vocabulary

LOADS = ("prefill", "decode")


class Pair:
    """A local group and a remote group."""

    def __init__(self, model: Path, port: int, directory: Path, flags: tuple[str, ...], stack: Any) -> None:
        directory.mkdir()
        key = ("--cluster-key-file", str(new_key(directory)))
        address = f"127.0.0.1:{port + 1}"
        own = (*flags, *key, "--listen", address)
        self.server = stack.enter_context(Server(model, port, directory / "log", *own, groups=1, joined=1))
        joining = (*flags, "--join", address, "--name", "other", "--host-label", "other", *key)
        self._launches = [self.server, stack.enter_context(WorkerGroup(directory / "other", *joining))]

    def wait_linked(self) -> None:
        """Wait until each group replicates its KV to the other."""
        while any(not group["shadow"] or group["shadow"]["to"] is None for group in self.server.status()["groups"]):
            time.sleep(0.5)

    def cpu(self) -> float:
        """CPU seconds of the ranks."""
        return sum(cpu_seconds(pid) for launch in self._launches for pid in launch.pids_of("sglang::scheduler"))


async def run(pair: Pair, prompts: list[list[int]], new_tokens: int, copied: bool) -> dict[str, float]:
    async with client_session() as session:
        cpu, started = await asyncio.to_thread(pair.cpu), time.monotonic()
        async with Load(session, pair.server.url) as load:
            for prompt in prompts:
                body = request_body(prompt, new_tokens)
                body["sampling_params"]["custom_params"] = {"kevlar_shadow": copied}
                load.start(body)
            await load.finished(300)
        elapsed = time.monotonic() - started
        if failed := [stream.error for stream in load.streams if stream.error]:
            raise RuntimeError(f"{len(failed)} streams failed: {failed[0]}")
        await asyncio.sleep(0.5)  # include the cost of the remaining copies
        cpu = await asyncio.to_thread(pair.cpu) - cpu
        return {"tokens_s": len(prompts) * (len(prompts[0]) + new_tokens) / elapsed, "cpu_s": cpu}


def measure(pair: Pair, args: argparse.Namespace, runs: dict[str, list[dict[str, float]]]) -> None:
    chance, tokens = random.Random(args.seed), vocabulary(args.model)
    for number in range(-1, args.pairs):  # the first one is a warm-up
        for load in LOADS:
            prompt, new_tokens = (args.prompt_tokens, 1) if load == "prefill" else (100, args.new_tokens)
            for copied in (True, False) if number % 2 else (False, True):
                prompts = [random_prompt(chance, prompt, tokens) for _ in range(args.streams)]
                found = asyncio.run(run(pair, prompts, new_tokens, copied))
                print(f"{number + 1} {load} {copied}: {found}", file=sys.stderr, flush=True)
                if number >= 0:
                    runs.setdefault(f"{load} {'on' if copied else 'off'}", []).append(found)


def table(runs: dict[str, list[dict[str, float]]]) -> str:
    def of(name: str, value: str) -> np.ndarray:
        return np.array([[each[value]] for each in runs[name]])

    rows = []
    for load in LOADS:
        on, off = f"{load} on", f"{load} off"
        ratios = [
            report.ratio_of_medians(of(on, "tokens_s"), of(off, "tokens_s")),
            report.ratio_of_sums(of(on, "cpu_s"), of(off, "cpu_s")),
        ]
        rows.append([load, *(f"{middle:.3f} ({low:.3f} - {high:.3f})" for middle, low, high in ratios)])
    return report.markdown(["load", "throughput, on / off", "CPU of ranks, on / off"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--prompt-tokens", type=int, default=2000, help="input tokens per request in the prefill load")
    parser.add_argument("--new-tokens", type=int, default=200, help="output tokens per request in the decode load")
    parser.add_argument("--streams", type=int, default=16, help="concurrent streams")
    parser.add_argument("--pairs", type=int, default=12, help="on/off pairs per load")
    parser.add_argument("--port", type=int, default=30540, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("flags", nargs="*", help="after --: further flags of both groups")
    args = parse_with_quick(parser, pairs=1, streams=2, prompt_tokens=200, new_tokens=20)
    exit_on_sigterm()
    args.model = args.model or make_model()
    runs: dict[str, list[dict[str, float]]] = {}
    with report.keeping("copy_cost", args, runs) as machine:
        with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory, contextlib.ExitStack() as stack:
            pair = Pair(args.model, args.port, Path(directory) / "pair", tuple(args.flags), stack)
            pair.server.wait_ready()
            pair.wait_linked()
            measure(pair, args, runs)
    print(f"{report.describe(machine)}\n\n{table(runs)}")


if __name__ == "__main__":
    main()
