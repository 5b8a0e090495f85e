#!/usr/bin/env python3
"""Measure how long one client's heavy request stalls all other clients: see benchmark/README.md.

    python benchmark/extra/others_wait.py [--quick] [--stock] [--only NAME...] [--model DIR]

Starts a server, keeps some streams running, and sends heavy requests from a separate process.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from load import Load, client_session, random_prompt, request_body
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary

STREAMS = 4
#: More tokens than a stream reaches during the benchmark.
ENDLESS = 8000
PROMPT_TOKENS = 16
#: Seconds: the minimum time that each request is observed, and the time after it that is ignored.
SHORTEST = 1.0
AFTERWARDS = 0.5
POLL = 0.01
WORDS = [
    "the",
    "quick",
    "brown",
    "fox",
    "jumps",
    "over",
    "a",
    "lazy",
    "dog",
    "while",
    "it",
    "rains",
    "and",
    "nobody",
    "knows",
    "why",
    "this",
    "is",
    "so",
]


def text(megabytes: float) -> str:
    size = int(megabytes * (1 << 20))
    return " ".join(random.Random(size).choices(WORDS, k=size // 3))[:size]


def chat(megabytes: float) -> list[dict[str, str]]:
    return [{"role": "user", "content": text(megabytes)}]


ONE_TOKEN = {"max_new_tokens": 1}
#: The endpoint and the body of each heavy request, by name.
HEAVY: dict[str, tuple[str, Callable[[], dict[str, Any]]]] = {
    "prompt of 1 MB": ("/generate", lambda: {"text": text(1), "sampling_params": ONE_TOKEN}),
    "prompt of 4 MB": ("/generate", lambda: {"text": text(4), "sampling_params": ONE_TOKEN}),
    "completion of 4 MB": ("/v1/completions", lambda: {"model": "m", "prompt": text(4)}),
    "chat of 1 MB": ("/v1/chat/completions", lambda: {"model": "m", "messages": chat(1)}),
    "chat of 4 MB": ("/v1/chat/completions", lambda: {"model": "m", "messages": chat(4)}),
    "20,000 messages": ("/v1/chat/completions", lambda: {"model": "m", "messages": chat(0.0001) * 20_000}),
    "/tokenize 1 MB": ("/tokenize", lambda: {"model": "m", "prompt": text(1)}),
    "/tokenize 4 MB": ("/tokenize", lambda: {"model": "m", "prompt": text(4)}),
    "/detokenize 1M tokens": ("/detokenize", lambda: {"model": "m", "tokens": [300] * 1_000_000}),
    "Anthropic, 4 MB": ("/v1/messages", lambda: {"model": "m", "max_tokens": 1, "messages": chat(4)}),
    "Anthropic, count 4 MB": ("/v1/messages/count_tokens", lambda: {"model": "m", "messages": chat(4)}),
    "Responses, 4 MB": ("/v1/responses", lambda: {"model": "m", "max_output_tokens": 1, "input": text(4)}),
    "Ollama, 4 MB": ("/api/chat", lambda: {"model": "m", "stream": False, "messages": chat(4)}),
    "1M token ids": ("/generate", lambda: {"input_ids": [300] * 1_000_000, "sampling_params": ONE_TOKEN}),
    "500 prompts": ("/generate", lambda: {"text": ["a word"] * 500, "sampling_params": ONE_TOKEN}),
    "n of 500": ("/generate", lambda: {"text": "a word", "sampling_params": {"n": 500, **ONE_TOKEN}}),
}


class Sent(NamedTuple):
    """CLOCK_MONOTONIC seconds, which all processes share."""

    began: float
    ended: float
    status: int


def send(url: str, name: str) -> Sent:
    """Runs in a separate process, because building and sending such a body takes longer than the measured gaps."""
    path, body = HEAVY[name]
    request = Request(url + path, json.dumps(body()).encode(), {"Content-Type": "application/json"})
    began = time.monotonic()
    try:
        with urlopen(request, timeout=120) as response:
            response.read()
            status = response.status
    except HTTPError as error:
        error.read()
        status = error.code
    return Sent(began, time.monotonic(), status)


class Health:
    """Polls /health, which the frontend's event loop serves without a worker."""

    def __init__(self) -> None:
        #: The start and the end of each call.
        self.answers: list[tuple[float, float]] = []

    async def ask(self, session: aiohttp.ClientSession, url: str) -> None:
        while True:
            asked = time.monotonic()
            async with session.get(f"{url}/health") as response:
                await response.read()
            self.answers.append((asked, time.monotonic()))
            await asyncio.sleep(POLL)


def longest(spans: Iterator[tuple[float, float]], begin: float, end: float) -> float:
    """The longest of the intervals that overlap the given period."""
    return max((to - since for since, to in spans if since < end and to > begin), default=0.0)


async def once(server: Server, sender: ProcessPoolExecutor, name: str, size: int, chance: random.Random) -> Any:
    health = Health()
    async with client_session() as session, Load(session, server.url) as load:
        polling = asyncio.create_task(health.ask(session, server.url))
        for _ in range(STREAMS):
            load.start(request_body(random_prompt(chance, PROMPT_TOKENS, size), ENDLESS))
        await load.wait_for_tokens(20)
        sent = await asyncio.get_running_loop().run_in_executor(sender, send, server.url, name)
        span = max(SHORTEST, sent.ended - sent.began)
        quiet = sent.began + span + AFTERWARDS
        await asyncio.sleep(quiet + span - time.monotonic() + 0.1)
        polling.cancel()
        await asyncio.wait([polling])
        if failed := [stream.error for stream in load.streams if stream.error]:
            raise RuntimeError(f"a stream failed during {name}: {failed[0]}")
    values: dict[str, Any] = {"status": sent.status, "took": sent.ended - sent.began}
    for when, begin in (("with", sent.began), ("without", quiet)):
        gaps = [longest(pairwise(stream.times), begin, begin + span) for stream in load.streams]
        values[f"gap {when}"] = max(gaps)
        values[f"health {when}"] = longest(iter(health.answers), begin, begin + span)
    return values


async def measure(server: Server, size: int, args: argparse.Namespace, values: dict[str, list[Any]]) -> None:
    chance = random.Random(args.seed)
    sender = ProcessPoolExecutor(1, mp_context=get_context("spawn"))
    try:
        for repeat in range(args.repeats):
            for name in args.only or HEAVY:
                values.setdefault(name, []).append(await once(server, sender, name, size, chance))
                print(f"{repeat + 1} of {args.repeats}, {name}: {values[name][-1]}", file=sys.stderr, flush=True)
    finally:
        # On SIGTERM, do not wait for the response: the server stops next, which ends the request.
        sender.shutdown(wait=False, cancel_futures=True)


def milliseconds(seconds: list[float]) -> str:
    return f"{1e3 * statistics.median(seconds):.0f} ({1e3 * max(seconds):.0f})"


def table(values: dict[str, list[Any]]) -> str:
    columns = ["gap without", "gap with", "health without", "health with", "took"]
    rows = []
    for name, found in values.items():
        statuses = ", ".join(sorted({str(each["status"]) for each in found}))
        rows.append([name, *(milliseconds([each[column] for each in found]) for column in columns), statuses])
    head = ["request", "max ITL without", "max ITL with", "/health without", "/health with", "latency", "status"]
    return report.markdown(head, rows)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--stock", action="store_true", help="measure unmodified SGLang")
    parser.add_argument("--only", nargs="+", choices=HEAVY, metavar="NAME", help="of: " + "; ".join(HEAVY))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--port", type=int, default=30520)
    parser.add_argument("--seed", type=int, default=0)
    return parse_with_quick(parser, repeats=1, only=["prompt of 1 MB", "/tokenize 1 MB"])


def main() -> None:
    args = parse_args()
    exit_on_sigterm()
    args.model = args.model or make_model()
    values: dict[str, list[Any]] = {}
    with (
        tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory,
        report.keeping("others-wait", args, values) as machine,
    ):
        log = Path(directory) / "log"
        with Server(args.model, args.port, log, "--served-model-name", "m", groups=1, stock=args.stock) as server:
            server.wait_ready()
            asyncio.run(measure(server, vocabulary(args.model), args, values))
    print(f"{report.describe(machine)}\n\n{table(values)}")


if __name__ == "__main__":
    main()
