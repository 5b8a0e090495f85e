#!/usr/bin/env python3
"""Measure a failure-free training step with one replica, beside unmodified SGLang: see benchmark/README.md.

    python benchmark/extra/training_step.py [--quick] [--model DIR] [-- SERVER FLAGS]

A step samples a batch, pauses, flushes the cache, updates the weights from disk and continues. Both servers run all the
time, and take turns in random order, so that the machine's other load falls on both alike.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.verify.load.streams import random_prompt

SIDES = ("SGLang", "Kevlar")
ADMIN_KEY = "training-step"
PROMPT_TOKENS = 64
WARM_UP_STEPS = 3
RESAMPLES = 1000

#: seconds by phase
Step = dict[str, float]


async def run_step(session: aiohttp.ClientSession, url: str, version: int, args: argparse.Namespace) -> Step:
    async def post(path: str, body: dict[str, Any]) -> None:
        async with session.post(url + path, json=body, headers={"Authorization": f"Bearer {ADMIN_KEY}"}) as response:
            text = await response.text()
            if response.status != 200:
                raise RuntimeError(f"{url}{path} responded with {response.status}: {text}")

    chance, tokens = random.Random(version), vocabulary(args.model)
    sampling = {"max_new_tokens": args.new_tokens, "ignore_eos": True}
    samples = [
        {"input_ids": random_prompt(chance, PROMPT_TOKENS, tokens), "sampling_params": sampling, "return_logprob": True}
        for _ in range(args.samples)
    ]
    phases = {
        "sample": ("/generate", samples),
        "pause": ("/pause_generation", [{"mode": "retract"}]),
        "flush": ("/flush_cache", [{}]),
        "update": ("/update_weights_from_disk", [{"model_path": str(args.model), "weight_version": str(version)}]),
        "continue": ("/continue_generation", [{}]),
    }
    step = {}
    for phase, (path, bodies) in phases.items():
        began = time.perf_counter()
        await asyncio.gather(*(post(path, body) for body in bodies))
        step[phase] = time.perf_counter() - began
    return {**step, "step": sum(step.values())}


async def measure(servers: dict[str, Server], args: argparse.Namespace) -> dict[str, list[Step]]:
    results: dict[str, list[Step]] = {side: [] for side in SIDES}
    chance = random.Random(0)
    async with client_session() as session:
        for version in range(WARM_UP_STEPS + args.rounds):
            for side in chance.sample(SIDES, len(SIDES)):
                results[side].append(await run_step(session, servers[side].url, version, args))
    return {side: steps[WARM_UP_STEPS:] for side, steps in results.items()}


def table(results: dict[str, list[Step]]) -> str:
    rows, chance = [], random.Random(0)
    for phase in results["SGLang"][0]:
        theirs, ours = ([step[phase] for step in results[side]] for side in SIDES)
        ratios = [mine / other for mine, other in zip(ours, theirs, strict=True)]
        medians = sorted(statistics.median(chance.choices(ratios, k=len(ratios))) for _ in range(RESAMPLES))
        interval = f"{medians[RESAMPLES // 40]:.2f} to {medians[-RESAMPLES // 40]:.2f}"
        times = [f"{1e3 * statistics.median(each):.1f}" for each in (theirs, ours)]
        rows.append([phase, *times, f"{statistics.median(ratios):.2f}", interval])
    return report.markdown(["median", "SGLang, ms", "Kevlar, ms", "ratio in a round", "its 95 % interval"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--rounds", type=int, default=100, help="steps of each server")
    parser.add_argument("--samples", type=int, default=8, help="concurrent requests in a step")
    parser.add_argument("--new-tokens", type=int, default=64, help="of each sample")
    parser.add_argument("--port", type=int, default=30560, help="and the next one; below net.ipv4.ip_local_port_range")
    parser.add_argument("flags", nargs="*", help="further flags of both servers, after --")
    args = parse_with_quick(parser, rounds=2, new_tokens=8)
    exit_on_sigterm()
    args.model = args.model or make_model()
    results: dict[str, list[Step]] = {}
    with report.keeping("training_step", args, results) as machine, ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kevlar-bench-")))
        flags = ("--admin-api-key", ADMIN_KEY, *args.flags)
        servers = {
            side: stack.enter_context(
                Server(args.model, args.port + n, directory / side, *flags, groups=1, stock=side == "SGLang")
            )
            for n, side in enumerate(SIDES)
        }
        for server in servers.values():
            server.wait_ready()
        if not args.quick:
            servers["Kevlar"].wait_for_standby_frontend()
        results |= asyncio.run(measure(servers, args))
    print(f"{report.describe(machine)}\n\n{table(results)}")


if __name__ == "__main__":
    main()
