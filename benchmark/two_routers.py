#!/usr/bin/env python3
"""Compare our router with sglang-router, in front of the same four SGLang servers, which are killed and restarted.

    python benchmark/two_routers.py [--quick] [--router PYTHON] [--minutes 10]

PYTHON is an interpreter that has sglang-router; the default is that of $KEVLAR_ROUTERS, or of .venv/routers.

Both routers get the same load at the same time: multi-turn conversations, each about one long document. Each router has
its own documents, so that neither profits from prefixes that the other has cached.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

import report
from options import ROUTER_PYTHON, parse_with_quick
from servers import Server, exit_on_sigterm, make_model
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.verify.launch import Launch, Restarted
from sglang_kevlar.verify.load.streams import Stream
from stream_timing import first_token_seconds

SERVERS = 4
#: Concurrent conversations per router, and documents per router.
CONVERSATIONS, DOCUMENTS = 3, 12
TURNS = (1, 4)
NEW_TOKENS = (16, 96)
#: Seconds between two kills.
KILL_INTERVAL_S = 40.0


@dataclass
class RouterResults:
    streams: list[Stream] = field(default_factory=list)
    #: Each error, and the seconds since the last kill.
    errors: list[tuple[str, float]] = field(default_factory=list)

    def cached(self) -> float:
        """The prefix cache hit rate: the share of prompt tokens that were cached."""
        metas = [stream.meta_info for stream in self.streams if stream.done and not stream.error]
        return sum(meta["cached_tokens"] for meta in metas) / max(sum(meta["prompt_tokens"] for meta in metas), 1)


class Bench:
    def __init__(self, args: argparse.Namespace, directory: Path) -> None:
        self._args = args
        self._killed_at = -1e9
        self.kills = 0
        self.results: dict[str, RouterResults] = {}
        self._servers = [self._restarted(args.port + 10 * (number + 1), directory) for number in range(args.servers)]

    def _restarted(self, port: int, directory: Path) -> Restarted:
        def start(number: int) -> Server:
            return Server(self._args.model, port, directory / f"{port}.{number}", stock=True)

        return Restarted(start)

    async def run(self, session: aiohttp.ClientSession, routers: dict[str, str]) -> None:
        self.results = {name: RouterResults() for name in routers}
        until = time.monotonic() + 60 * self._args.minutes
        clients = [
            self._client(session, name, url, number, until)
            for name, url in routers.items()
            for number in range(CONVERSATIONS)
        ]
        await asyncio.gather(self._kill_servers(until), *clients)

    async def _kill_servers(self, until: float) -> None:
        """Kill one server at a time, and only while all servers are ready."""
        chance = random.Random(self._args.seed)
        while time.monotonic() + self._args.kill_interval < until:
            await asyncio.sleep(self._args.kill_interval)
            while not await asyncio.to_thread(self.ready):
                await asyncio.sleep(1)
            self._killed_at, self.kills = time.monotonic(), self.kills + 1
            await asyncio.to_thread(chance.choice(self._servers).kill)

    def ready(self) -> bool:
        return all(each.server.ready() for each in self._servers)

    async def _client(self, session: aiohttp.ClientSession, name: str, url: str, number: int, until: float) -> None:
        chance, results = random.Random(f"{self._args.seed} {number}"), self.results[name]
        while time.monotonic() < until:
            text = document(name, chance.randrange(DOCUMENTS), self._args.tokens)
            for _ in range(chance.randint(*TURNS)):
                text += f"\n\nQuestion {chance.randrange(1000)}: {words(chance, 12)}\nAnswer:"
                count = chance.randint(*NEW_TOKENS)
                sampling = {"temperature": 0, "max_new_tokens": count, "ignore_eos": True}
                stream = Stream({"text": text, "sampling_params": sampling, "stream": True})
                await stream.run(session, url)
                results.streams.append(stream)
                if not stream.error and stream.meta_info["completion_tokens"] != count:
                    stream.error = f"{stream.meta_info['completion_tokens']} tokens, not {count}"
                if stream.error:
                    results.errors.append((stream.error, time.monotonic() - self._killed_at))
                    await asyncio.sleep(1)  # a client's backoff before a retry
                    break
                text += stream.event(-1)["text"]

    def close(self) -> None:
        for server in self._servers:
            server.close()


def words(chance: random.Random, count: int) -> str:
    return " ".join(
        chance.choice(("import", "def", "return", "self", "value", "for", "in", "list")) for _ in range(count)
    )


def document(router: str, number: int, tokens: int) -> str:
    """The tiny model's tokenizer has a token for each of these words."""
    return f"{router} {number}\n" + words(random.Random(f"{router} {number}"), tokens)


def table(results: dict[str, RouterResults]) -> str:
    rows = []
    for name, of_router in results.items():
        first = [first_token_seconds(stream) for stream in of_router.streams if stream.done and not stream.error]
        times = f"{1e3 * statistics.median(first):.0f}" if first else "-"
        rows.append([name, len(of_router.streams), len(of_router.errors), f"{of_router.cached():.1%}", times])
    return report.markdown(["router", "requests", "failed", "prefix cache hit rate", "TTFT, ms, p50"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--router", default=str(ROUTER_PYTHON), metavar="PYTHON")
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--servers", type=int, default=SERVERS)
    parser.add_argument("--kill-interval", type=float, default=KILL_INTERVAL_S, help="seconds between two kills")
    parser.add_argument("--tokens", type=int, default=4000, help="tokens per document (default: %(default)s)")
    parser.add_argument("--port", type=int, default=27000, help="the first of the ports")
    parser.add_argument("--seed", type=int, default=0)
    args = parse_with_quick(parser, servers=2, minutes=0.1, kill_interval=3, tokens=200)
    if shutil.which(args.router) is None:
        parser.error(f"{args.router} does not exist; name an interpreter that has sglang-router with --router")
    exit_on_sigterm()
    args.model = args.model or make_model()
    before = report.machine()
    with tempfile.TemporaryDirectory() as directory:
        bench, routers = Bench(args, Path(directory)), {}
        try:
            while not bench.ready():
                time.sleep(1)
            routers = start(args, Path(directory))
            asyncio.run(measure(bench, [*routers]))
        finally:
            for router in routers.values():
                router.__exit__()
            bench.close()
    print(report.describe(before))
    print(f"{bench.kills} kills\n\n{table(bench.results)}")
    for name, results in bench.results.items():
        for error, after in results.errors[:5]:
            print(f"{name}, {after:.1f} s after a kill: {error[:200]}", file=sys.stderr)


def start(args: argparse.Namespace, logs: Path) -> dict[str, Launch]:
    """Start both routers, and return them by URL, ours first."""
    servers = [
        "--worker-urls",
        *(f"http://127.0.0.1:{args.port + 10 * (number + 1)}" for number in range(args.servers)),
    ]
    ours = [sys.executable, "-m", "sglang_kevlar.launch_router"]
    theirs = [args.router, "-m", "sglang_router.launch_router", "--prometheus-port", str(args.port + 3)]
    started = {}
    for port, command in ((args.port, ours), (args.port + 1, theirs)):
        command += ["--host", "127.0.0.1", "--port", str(port), *servers]
        started[f"http://127.0.0.1:{port}"] = Launch(command, logs / str(port))
    return started


async def measure(bench: Bench, urls: list[str]) -> None:
    async with client_session() as session:
        for url in urls:
            await until_ready(session, url)
        await bench.run(session, dict(zip(("SGLang-Kevlar", "sglang-router"), urls, strict=True)))


async def until_ready(session: aiohttp.ClientSession, url: str) -> None:
    async with asyncio.timeout(300):
        while True:
            try:
                async with session.get(f"{url}/readiness") as response:
                    if response.status == 200:
                        return
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    main()
