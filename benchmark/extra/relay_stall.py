#!/usr/bin/env python3
"""Measure the stall of a relayed chat whose worker is killed, against a prefill of its context.

    python benchmark/extra/relay_stall.py [--quick] [--model DIR] [--tokens 2000]
    python benchmark/extra/relay_stall.py --pods [--context 16000] [--rounds 1]

Two unmodified SGLang servers stand behind a router in relay mode. The stall is the chat's longest gap between two
events from the kill on. The prefill is a request for one token to the surviving server, with as many uncached prompt
tokens as the chat had at the kill. The target for the stall is 1.5 times the prefill plus one second.

With --pods, a whole pod of three is killed under a chat with a long prompt: once among unmodified SGLang servers, and
once among ours with --siblings and a cluster key. The engines are paced. The target is a fifth of the stall.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import Launch, Server, exit_on_sigterm, make_model, vocabulary
from sglang_cpu import pacing
from sglang_kevlar.chaos.client import request_body
from sglang_kevlar.verify.launch import START_TIMEOUT
from sglang_kevlar.verify.load.streams import random_prompt

# isort: split
from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e import server as test_server
from kevlar_testing.e2e.pod_fleet import RELAY_MODE, running_fleet
from kevlar_testing.e2e.pods import MODEL_NAME, SglangPod, running_pods

#: how many tokens the chat has left at the kill
REMAINING_TOKENS = 200
TARGET_PREFILLS, TARGET_EXTRA_S = 1.5, 1.0
#: with --pods: the chat's tokens before and after the kill
POD_TOKENS = 20
#: A chunk of a long prompt then takes a CPU less time than the simulated GPU.
PACE = "slowdown=4,load_s=0.1"


def groups(router: str) -> list[dict[str, Any]]:
    return httpx.get(f"{router}/kevlar/status", timeout=START_TIMEOUT).raise_for_status().json()["groups"]


def wait_ready(router: str, workers: list[Server]) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(httpx.HTTPError):
            if all(one.ready() for one in workers) and all(one["state"] == "ready" for one in groups(router)):
                return
        time.sleep(0.5)
    raise RuntimeError("the router and its workers are not ready")


def chat_usages(url: str, tokens: int, prompt: str = "Tell a long story.") -> Iterator[dict[str, int]]:
    """Stream a chat, and yield the usage of each event. Raises RuntimeError unless the response is complete."""
    body = {"model": MODEL_NAME, "messages": [{"role": "user", "content": prompt}], "stream": True}
    body |= {"max_tokens": tokens, "ignore_eos": True, "temperature": 0.7}
    body["stream_options"] = {"include_usage": True, "continuous_usage_stats": True}
    event: dict[str, Any] = {}
    with httpx.stream("POST", f"{url}/v1/chat/completions", json=body, timeout=START_TIMEOUT) as response:
        for event in EventReader(response):
            if event.get("usage"):
                yield event["usage"]
    if event.get("usage", {}).get("completion_tokens") != tokens:
        raise RuntimeError(f"the chat is incomplete: {event}")


def prefill_seconds(url: str, prompt: list[int]) -> float:
    started = time.monotonic()
    httpx.post(f"{url}/generate", json=request_body(prompt, 1, stream=False), timeout=START_TIMEOUT).raise_for_status()
    return time.monotonic() - started


def measure(router: str, workers: list[Server], args: argparse.Namespace, chance: random.Random) -> dict[str, float]:
    victim, context, times = None, 0, []
    for usage in chat_usages(router, args.tokens + REMAINING_TOKENS):
        if victim is None:
            victim = next(group["id"] for group in groups(router) if group["running"])
        if not context and usage["completion_tokens"] >= args.tokens:
            context = usage["total_tokens"]
            os.killpg(workers[victim].process.pid, signal.SIGKILL)
        if context:
            times.append(time.monotonic())
    prefill = prefill_seconds(workers[1 - victim].url, random_prompt(chance, context, vocabulary(args.model)))
    return {"context": context, "stall": max(b - a for a, b in itertools.pairwise(times)), "prefill": prefill}


def run(args: argparse.Namespace, logs: Path, values: list[dict[str, float]]) -> None:
    router, chance = f"http://127.0.0.1:{args.port}", random.Random(0)
    ports = (args.port + 10, args.port + 20)
    command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", "relay", "--port", str(args.port)]
    command += ["--worker-urls", *(f"http://127.0.0.1:{port}" for port in ports)]
    flags = ("--served-model-name", MODEL_NAME, "--reasoning-parser", "qwen3", "--sleep-on-idle")
    with contextlib.ExitStack() as stack:
        stack.enter_context(Launch(command, logs / "router"))
        workers: dict[int, Server] = {}
        for _ in range(args.rounds):
            # A killed worker restarts only now, because its startup would compete with the measurement.
            for port in ports:
                if port not in workers or workers[port].process.poll() is not None:
                    workers[port] = stack.enter_context(Server(args.model, port, logs / str(port), *flags, stock=True))
            wait_ready(router, list(workers.values()))
            values.append(measure(router, list(workers.values()), args, chance))
            print(values[-1], file=sys.stderr, flush=True)


def stall_at_pod_kill(router: str, kill: Callable[[int], object], args: argparse.Namespace) -> dict[str, float]:
    """``kill`` gets the pod's group id."""
    chance = random.Random(0)
    words = {"model": MODEL_NAME, "tokens": [chance.randrange(1000, 2000) for _ in range(args.context)]}
    prompt = httpx.post(f"{router}/v1/detokenize", json=words, timeout=START_TIMEOUT).json()["text"]
    context, times = 0, []
    for usage in chat_usages(router, 2 * POD_TOKENS, prompt):
        if context or usage["completion_tokens"] >= POD_TOKENS:
            times.append(time.monotonic())
        if times and not context:
            context = usage["total_tokens"]
            kill(next(group["id"] for group in groups(router) if group["running"]))
    return {"context": context, "stall": max(b - a for a, b in itertools.pairwise(times))}


def run_pods(args: argparse.Namespace, logs: Path, values: list[dict[str, float]]) -> None:
    pace = {pacing.VARIABLE: PACE, pacing.REPORT_VARIABLE: str(logs / "passes")}
    flags = ("--chunked-prefill-size", "2048", "--max-total-tokens", str(2 * args.context + 4096))
    for number in range(args.rounds):
        folder = logs / str(number)
        with (
            running_pods(SglangPod, 3, args.model, folder, *flags, env=pace) as pods,
            test_server.Server(None, folder / "router", *RELAY_MODE, behind=[pod.url for pod in pods]) as router,
        ):
            unmodified = stall_at_pod_kill(router.url, lambda group: pods[group].kill(), args)
        with running_fleet(args.model, folder, *flags, count=3, env=pace) as fleet:
            ours = stall_at_pod_kill(fleet.router.url, lambda group: fleet.signal(group, signal.SIGKILL), args)
        values.append({"context": ours["context"], "unmodified": unmodified["stall"], "ours": ours["stall"]})
        print(values[-1], file=sys.stderr, flush=True)
    print("{1} of {0} passes took longer than the simulated GPU".format(*pacing.count_passes(logs / "passes")))


def pods_table(values: list[dict[str, float]]) -> str:
    rows = []
    for one in values:
        figures = (one["unmodified"], one["ours"], one["ours"] / one["unmodified"])
        rows.append([one["context"], *(f"{each:.2f}" for each in figures)])
    return report.markdown(["context, tokens", "stall with SGLang's pods, s", "with ours, s", "ratio"], rows)


def table(values: list[dict[str, float]]) -> str:
    rows = []
    for one in values:
        seconds = (one["stall"], one["prefill"], TARGET_PREFILLS * one["prefill"] + TARGET_EXTRA_S)
        rows.append([one["context"], *(f"{each:.2f}" for each in seconds)])
    return report.markdown(["context, tokens", "stall, s", "prefill, s", "target, s"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--tokens", type=int, default=2000, help="generated tokens at the kill")
    parser.add_argument("--pods", action="store_true", help="compare SGLang's pods with our siblings")
    parser.add_argument("--context", type=int, default=16_000, help="tokens of the prompt, with --pods")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--port", type=int, default=30640, help="below net.ipv4.ip_local_port_range")
    args = parse_with_quick(parser, tokens=50, context=500, rounds=1)
    exit_on_sigterm()
    args.model = args.model or make_model()
    values: list[dict[str, float]] = []
    with report.keeping("relay_stall", args, values) as machine:
        with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
            (run_pods if args.pods else run)(args, Path(directory), values)
    print(f"{report.describe(machine)}\n\n{(pods_table if args.pods else table)(values)}")


if __name__ == "__main__":
    main()
