#!/usr/bin/env python3
"""Two paced replicas whose limit is the KV pool: how long does a request wait beside a replica that could run it?

    python benchmark/extra/kv_limit.py [--mode server|relay|token] [--no-faults] [--quick]

First the replicas are saturated, which gives their throughput. Then requests arrive at 90 % of that, one replica is
killed, and later the other one is drained. The waits come from the schedulers' own traces, and not from the frontend.
All results are simulated.
"""

from __future__ import annotations

import argparse
import asyncio
import bisect
import contextlib
import json
import math
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.chaos.client import DONE, event_batches, request_body
from sglang_kevlar.chaos.load import BrokenResponseError, process_event
from sglang_kevlar.chaos.responses import RequestResult

POOL_TOKENS, PREFIXES, PREFIX_TOKENS, OWN_TOKENS, MAX_NEW_TOKENS = 1400, 6, 128, 32, 200
FLAGS = ("--max-total-tokens", str(POOL_TOKENS), "--max-running-requests", "64", "--context-length", "1024")
FLAGS += ("--sleep-on-idle",)
#: about twice as many as both replicas run at once
SATURATING_CLIENTS = 28
#: the shares of --duration after which the faults come, and how long a replica is out at least
KILL_AT, DRAIN_AT, OUT_S = 0.3, 0.7, 8.0
SAMPLE_INTERVAL_S = 0.05


@dataclass
class Request:
    """Its client stops reading after ``wanted`` tokens, as if the model had ended the response."""

    prompt: list[int]
    wanted: int
    arrived: float = math.inf
    ended: float = math.inf
    token_times: list[float] = field(default_factory=list)
    cached_tokens: int = 0
    error: str = ""

    @property
    def name(self) -> list[int]:
        return self.prompt[PREFIX_TOKENS : PREFIX_TOKENS + 2]

    def waits(self, now: float, states: list[dict[str, Any]]) -> bool:
        """``states``: what each scheduler has last traced."""
        is_open = self.arrived < now < max(self.token_times, default=0)
        return is_open and all(self.name not in state["running"] for state in states)

    def fits(self, state: dict[str, Any]) -> bool:
        shared_tokens = PREFIX_TOKENS * (self.prompt[0] in state["prefixes"])
        return len(self.prompt) - shared_tokens + MAX_NEW_TOKENS + 1 < state["free"]


def make_requests(chance: random.Random) -> Iterator[Request]:
    for number in range(200 * 200):
        own = [10 + number // 200, 10 + number % 200, *(chance.randrange(10, 210) for _ in range(OWN_TOKENS - 2))]
        wanted = chance.randint(10, 50) if chance.random() < 0.75 else chance.randint(150, MAX_NEW_TOKENS)
        yield Request([10 + chance.randrange(PREFIXES)] * PREFIX_TOKENS + own, wanted)


async def run_request(http: aiohttp.ClientSession, request: Request) -> None:
    body = request_body(request.prompt, MAX_NEW_TOKENS)
    del body["sampling_params"]["ignore_eos"]  # SGLang would reserve all of its tokens
    request.arrived, result = time.monotonic(), RequestResult(prompt=0, asked=request.wanted, started=0.0)
    try:
        async with http.post("/generate", json=body) as response:
            async for events in event_batches(response, http.timeout.sock_read):
                for event in events:
                    if event == DONE:
                        return
                    process_event(event := event.removeprefix(b"data: "), result)
                    if not request.token_times:
                        request.cached_tokens = json.loads(event)["meta_info"]["cached_tokens"]
                    new_tokens = min(len(result.output), request.wanted) - len(request.token_times)
                    request.token_times += [time.monotonic()] * new_tokens
                if len(result.output) >= request.wanted:
                    return
            request.error = f"the response has ended early, with status {response.status}"
    except (aiohttp.ClientError, BrokenResponseError) as error:
        request.error = repr(error)
    finally:
        request.ended = time.monotonic()


class Replicas:
    def __init__(self, stack: contextlib.ExitStack, mode: str, model: Path, logs: Path) -> None:
        from kevlar_testing.e2e.server import Server
        from kevlar_testing.e2e.worker_pool import WorkerPool

        #: the times between which only one replica served
        self.outages: list[tuple[float, float]] = []
        self._pool = None
        if mode == "server":
            self.server = stack.enter_context(Server(model, logs / "log", *FLAGS, "--keep-kv", "off"))
        else:
            env = {name: os.environ[name] for name in (pacing.VARIABLE, pacing.REPORT_VARIABLE)}
            self._pool = stack.enter_context(WorkerPool(model, logs, *FLAGS, usual=("--random-seed", "7"), env=env))
            for worker in self._pool.workers:
                worker.wait_ready()
            self.server = stack.enter_context(self._pool.router("--router-mode", mode, cold=mode == "relay"))

    def kill(self) -> None:
        began, epoch = time.monotonic(), self.server.group(0)["epoch"]
        pacing.delay_starts(Path(os.environ[pacing.REPORT_VARIABLE]), OUT_S)
        if self._pool is None:
            self.server.kill(0)
        else:
            self._pool.kill(0)
            self._pool.restart()
        self.server.wait(
            lambda status: (group := status["groups"][0])["epoch"] > epoch and group["state"] == "ready", "restart"
        )
        self.outages.append((began, time.monotonic()))

    def drain(self) -> None:
        began = time.monotonic()
        httpx.post(f"{self.server.url}/kevlar/groups/1/drain?grace=0", timeout=60).raise_for_status()
        time.sleep(OUT_S)
        httpx.post(f"{self.server.url}/kevlar/groups/1/undrain", timeout=60).raise_for_status()
        self.outages.append((began, time.monotonic()))


async def saturate(
    http: aiohttp.ClientSession, requests: Iterator[Request], seconds: float
) -> tuple[float, list[Request]]:
    """Returns the output tokens per second after the first fifth of the time, and the requests."""
    sent: list[Request] = []

    async def client() -> None:
        for request in requests:
            sent.append(request)
            await run_request(http, request)

    clients = [asyncio.create_task(client()) for _ in range(SATURATING_CLIENTS)]
    await asyncio.sleep(seconds)
    begin = time.monotonic() - 0.8 * seconds
    for each in clients:
        each.cancel()
    await asyncio.wait(clients)
    return sum(when > begin for each in sent for when in each.token_times) / (0.8 * seconds), sent


async def run_load(replicas: Replicas, args: argparse.Namespace) -> tuple[float, list[Request], list[Request]]:
    """Returns the saturated throughput, and the requests of both phases."""

    async def faults() -> None:
        for share, fault in () if args.no_faults else ((KILL_AT, replicas.kill), (DRAIN_AT, replicas.drain)):
            await asyncio.sleep(began + share * args.duration - time.monotonic())
            await asyncio.to_thread(fault)

    connector, timeout = aiohttp.TCPConnector(limit=0, force_close=True), aiohttp.ClientTimeout(sock_read=120)
    async with aiohttp.ClientSession(replicas.server.url, connector=connector, timeout=timeout) as http:
        requests = make_requests(random.Random(args.seed))
        later = [next(requests) for _ in range(round(20 * args.duration))]
        tokens_per_s, saturating = await saturate(http, requests, args.saturate)
        await asyncio.sleep(5)  # SGLang notices within 4 s that the client of a queued request has left
        mean_tokens = sum(each.wanted for each in later) / len(later)
        count = max(1, round((args.rate or args.load * tokens_per_s / mean_tokens) * args.duration))
        chance, began = random.Random(args.seed), time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(faults())
            for request, at in zip(later, sorted(chance.uniform(0, args.duration) for _ in range(count)), strict=False):
                await asyncio.sleep(began + at - time.monotonic())
                tasks.create_task(run_request(http, request))
    return tokens_per_s, saturating, later[:count]


def waits_beside_capacity(
    requests: list[Request], traces: list[list[dict[str, Any]]], outages: list[tuple[float, float]], is_stock: bool
) -> list[float]:
    """For each request, the longest time without a break in which it did not run although a replica could start it."""
    times = [[state["at"] for state in trace] for trace in traces]
    longest, since = [0.0] * len(requests), [math.inf] * len(requests)
    now, end = min(each.arrived for each in requests), max(each.ended for each in requests)
    while (now := now + SAMPLE_INTERVAL_S) < end:
        alive = [(trace, at) for trace, at in zip(traces, times, strict=True) if at[0] <= now < at[-1]]
        states = [trace[bisect.bisect(at, now) - 1] for trace, at in alive]
        # Once a request has not fit, an unmodified scheduler tries no other until a running one ends.
        free = [each for each in states if not each["queued"] and not (is_stock and each["is_closed"])]
        free = [] if any(begin <= now <= end for begin, end in outages) else free
        for at, request in enumerate(requests):
            if request.waits(now, states) and any(map(request.fits, free)):
                since[at] = min(since[at], now)
                longest[at] = max(longest[at], now - since[at] + SAMPLE_INTERVAL_S)
            else:
                since[at] = math.inf
    return longest


def hit_rate(requests: list[Request]) -> float:
    started = [each for each in requests if each.token_times]
    return sum(each.cached_tokens for each in started) / max(1, sum(len(each.prompt) for each in started))


def measure(args: argparse.Namespace, logs: Path) -> dict[str, object]:
    model = args.model or make_model()
    os.environ |= {pacing.VARIABLE: args.paced, pacing.REPORT_VARIABLE: str(logs), "KEVLAR_TRACE_DIR": str(logs)}
    os.environ["KEVLAR_TRACE_NAME_AT"] = str(PREFIX_TOKENS)
    paths = [str(Path(__file__).with_name("queue_trace")), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    with contextlib.ExitStack() as stack:
        replicas = Replicas(stack, args.mode, model, logs)
        tokens_per_s, saturating, requests = asyncio.run(run_load(replicas, args))
        log = replicas.server.log.read_text(errors="replace")
    traces = [[*map(json.loads, file.read_text().splitlines())] for file in logs.glob("*.trace")]
    waits = sorted(waits_beside_capacity(requests, traces, replicas.outages, args.mode != "server"))
    passes, overruns = pacing.count_passes(logs)
    logged = "".join(file.read_text(errors="replace") for file in logs.glob("worker*")) or log
    return {
        "saturated, tokens/s": round(tokens_per_s, 1),
        "saturated, cache hit rate": round(hit_rate(saturating), 3),
        "requests": len(requests),
        "failed requests": sum(bool(each.error) for each in (*saturating, *requests)),
        "first error": next((each.error for each in (*saturating, *requests) if each.error), "-"),
        "cache hit rate": round(hit_rate(requests), 3),
        "mean latency, s": round(sum(each.ended - each.arrived for each in requests) / len(requests), 2),
        "longest wait while a replica had capacity, s": round(waits[-1], 2),
        "waits above 1 s while a replica had capacity": sum(wait > 1 for wait in waits),
        "retractions": logged.count("Retract requests"),
        "moves": log.count('"event":"queue_move"'),
        "outages, s": " and ".join(f"{end - begin:.0f}" for begin, end in replicas.outages) or "-",
        "forward passes that took longer than simulated": f"{overruns} of {passes}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=("server", "relay", "token"), default="server")
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--paced", default="slowdown=2,load_s=0.1", help="the simulated GPU (default: %(default)s)")
    parser.add_argument("--saturate", type=float, default=50, help="seconds of the first phase")
    parser.add_argument("--duration", type=float, default=150, help="seconds in which requests arrive at --load")
    parser.add_argument("--load", type=float, default=0.9, help="a share of the saturated throughput")
    parser.add_argument("--rate", type=float, help="requests per second, in place of --load")
    parser.add_argument("--no-faults", action="store_true", help="no kill and no drain")
    parser.add_argument("--logs", type=Path, help="an empty folder that keeps the logs and traces")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, saturate=4, duration=6)
    exit_on_sigterm()
    values: dict[str, object] = {}
    with (
        report.keeping("kv-limit", args, values) as machine,
        tempfile.TemporaryDirectory(prefix="kevlar-bench-") as logs,
    ):
        values |= measure(args, args.logs or Path(logs))
    print(f"{report.describe(machine)}\n\n{report.markdown(['simulated GPUs', args.mode], [*values.items()])}")


if __name__ == "__main__":
    main()
