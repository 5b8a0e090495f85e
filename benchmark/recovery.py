#!/usr/bin/env python3
"""Measure how long a group of two ranks is down after one rank crashes: see benchmark/README.md.

    python benchmark/recovery.py [--quick] [--rounds N] [--kills N] [--model DIR] [-- FLAGS of the servers]

Three recovery methods take turns: an immediate restart of unmodified SGLang; and SGLang-Kevlar with one group, which
either promotes its warm standby or restarts the whole group.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import numpy as np
import psutil

import report
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model
from sglang_kevlar.verify.launch import START_TIMEOUT

#: The flags of each recovery method. The first method is unmodified SGLang, which has none of our flags.
WAYS: dict[str, tuple[str, ...]] = {
    "SGLang, restarted": (),
    "warm standby": (),
    "warm restart of the group": ("--next-epoch", "off"),
}
STOCK = next(iter(WAYS))
#: Seconds between a server's readiness and the kill. The warm standby is ready by then.
SETTLE = 5.0


def token(url: str, timeout: float) -> list[int]:
    """The two output tokens of a greedy request. Raises OSError if the request is refused or truncated."""
    body = {"input_ids": list(range(100, 132)), "sampling_params": {"temperature": 0, "max_new_tokens": 2}}
    asked = Request(f"{url}/generate", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urlopen(asked, timeout=timeout) as answer:
        return json.loads(answer.read())["output_ids"]


def serves_again(url: str, deadline: float) -> list[int]:
    """Retry until there is a response. We hold the request until the group is back; SGLang refuses it until then."""
    while time.monotonic() < deadline:
        try:
            return token(url, timeout=max(deadline - time.monotonic(), 1))
        except OSError:
            time.sleep(0.01)
    raise RuntimeError("no response before the deadline")


def ranks_of(server: Server) -> list[int]:
    if not server.stock:
        return server.status()["groups"][0]["pids"]["ranks"]
    family = psutil.Process(server.process.pid).children(recursive=True)
    found = {name: process.pid for process in family if (name := " ".join(process.cmdline())).startswith("sglang::sch")}
    return [found[name] for name in sorted(found)]


class Bench:
    def __init__(self, args: argparse.Namespace, directory: Path) -> None:
        self._args = args
        self._directory = directory
        self._chance = random.Random(args.seed)
        self._expected: list[int] | None = None
        self.results: list[dict[str, Any]] = []

    def round(self, number: int) -> None:
        for way in WAYS:
            (self._upstream if way == STOCK else self._ours)(way, number)

    def _start(self, way: str, number: int) -> Server:
        log = self._directory / f"{number}-{way}.log".replace(" ", "-")
        # Measure a first crash, not the restart backoff of a group that crashes every 10 s.
        pause = () if way == STOCK else ("--restart-backoff-max", "0.5")
        flags = ("--tp-size", "2", *pause, *self._args.flags, *WAYS[way])
        return Server(self._args.model, self._args.port, log, *flags, groups=1, stock=way == STOCK)

    def _upstream(self, way: str, number: int) -> None:
        """Restart SGLang as soon as it exits. The whole server exits when one rank crashes."""
        server = self._start(way, number).__enter__()
        try:
            server.wait_ready()
            self._check(serves_again(server.url, time.monotonic() + START_TIMEOUT))
            for _ in range(self._args.cold_kills):
                rank = self._chance.randrange(2)
                at = time.monotonic()
                os.kill(ranks_of(server)[rank], signal.SIGKILL)
                server.process.wait(START_TIMEOUT)
                server.__exit__(None, None, None)
                server = self._start(way, number).__enter__()
                self._check(serves_again(server.url, time.monotonic() + START_TIMEOUT))
                self._note(way, number, rank, time.monotonic() - at)
        finally:
            server.__exit__(None, None, None)

    def _ours(self, way: str, number: int) -> None:
        with self._start(way, number) as server:
            for _ in range(self._args.kills):
                server.wait_ready()
                time.sleep(0 if self._args.quick else SETTLE)
                rank = self._chance.randrange(2)
                at = time.monotonic()
                os.kill(ranks_of(server)[rank], signal.SIGKILL)
                self._check(serves_again(server.url, at + START_TIMEOUT))
                self._note(way, number, rank, time.monotonic() - at)

    def _check(self, answer: list[int]) -> None:
        self._expected = self._expected or answer
        if answer != self._expected:
            raise RuntimeError(f"the output changed: {answer}, expected {self._expected}")

    def _note(self, way: str, number: int, rank: int, seconds: float) -> None:
        self.results.append({"way": way, "round": number, "rank": rank, "seconds": seconds})
        print(f"round {number + 1}: {way}: rank {rank} killed, served again after {seconds:.2f} s", flush=True)


def table(results: list[dict[str, Any]]) -> str:
    seconds = {way: [one["seconds"] for one in results if one["way"] == way] for way in WAYS}
    cold = {
        number: statistics.median(one["seconds"] for one in results if one["way"] == STOCK and one["round"] == number)
        for number in {one["round"] for one in results}
    }
    rows = []
    for way, values in seconds.items():
        # Compare with the cold starts of the same round, so that drift during the run cancels out.
        ratios = [cold[one["round"]] / one["seconds"] for one in results if one["way"] == way]
        p50, p99 = np.percentile(values, (50, 99))
        low, middle, high = np.percentile(ratios, (5, 50, 95))
        ratio = "1" if way == STOCK else f"{middle:.0f}x ({low:.0f} - {high:.0f})"
        rows.append((way, len(values), f"{p50:.2f}", f"{p99:.2f}", f"{max(values):.2f}", ratio))
    return report.markdown(
        ("method", "kills", "p50, s", "p99, s", "max, s", "speed-up over SGLang, p50 (p5 - p95)"), rows
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds, each with all methods")
    parser.add_argument("--kills", type=int, default=7, help="kills per round, for each method of SGLang-Kevlar")
    parser.add_argument("--cold-kills", type=int, default=2, help="kills per round, for unmodified SGLang")
    parser.add_argument("--port", type=int, default=31900)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("flags", nargs="*", help="after --: flags of all servers, unmodified SGLang included")
    args = parse_with_quick(parser, rounds=1, kills=1, cold_kills=1)
    exit_on_sigterm()
    args.model = args.model or make_model()
    with tempfile.TemporaryDirectory() as directory:
        bench = Bench(args, Path(directory))
        with report.keeping("recovery", args, bench.results) as machine:
            for number in range(args.rounds):
                bench.round(number)
        print(report.describe(machine))
        print(table(bench.results))


if __name__ == "__main__":
    main()
