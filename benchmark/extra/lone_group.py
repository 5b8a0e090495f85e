#!/usr/bin/env python3
"""Measure how long streams stall when the only worker group crashes: see benchmark/README.md.

    python benchmark/extra/lone_group.py [--quick] [--kills N] [--every SECONDS] [--streams N] [--model DIR] [-- FLAGS]

The serving rank gets SIGKILL whenever the warm standby is ready. Every response has to equal the failure-free one.
With ``--every`` the kills do not wait for the warm standby, and the server has its default restart backoff.
"""

from __future__ import annotations

import argparse
import bisect
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import httpx
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model
from sglang_kevlar.chaos.client import request_body
from sglang_kevlar.verify.launch import START_TIMEOUT

# isort: split
from kevlar_testing.conformance.client import EventReader

CONTEXT, TOKENS = 64, 160
#: Each stream cycles through this many prompts.
PROMPTS = 4
#: Seconds. A shorter gap between two tokens is not a stall.
SHORT = 0.03
#: One request may see many kills.
FLAGS = ("--poison-deaths", "1000", "--max-redirects", "1000")
NO_BACKOFF = ("--restart-backoff", "0.1", "--restart-backoff-max", "0.1")


class StreamThread(threading.Thread):
    """Sends greedy requests, one after the other."""

    def __init__(self, port: int, number: int, expected: Sequence[list[int]] = ()) -> None:
        """``expected``: the failure-free outputs. Without them, the thread runs each prompt once to record them."""
        super().__init__(daemon=True)
        chance = random.Random(number)
        self._client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=START_TIMEOUT, trust_env=False)
        self._prompts = [[chance.randrange(100, 2000) for _ in range(CONTEXT)] for _ in range(PROMPTS)]
        self._expected = expected
        self.answers: list[list[int]] = []
        #: The start and the length of each gap between two tokens that was not short.
        self.gaps: list[tuple[float, float]] = []
        self.ends = False
        self.error = ""
        self.start()

    def run(self) -> None:
        while not self.ends and (self._expected or len(self.answers) < PROMPTS):
            number = len(self.answers) % PROMPTS
            try:
                answer = self._ask(self._prompts[number])
            except (AssertionError, httpx.HTTPError) as error:
                self.error = f"prompt {number} failed: {error!r}"
                return
            if self._expected and answer != self._expected[number]:
                self.error = f"prompt {number} got {answer} instead of {self._expected[number]}"
                return
            self.answers.append(answer)

    def _ask(self, prompt: list[int]) -> list[int]:
        last, event = 0.0, {}
        with self._client.stream("POST", "/generate", json=request_body(prompt, TOKENS)) as response:
            for event in EventReader(response):  # noqa: B007
                now = time.monotonic()
                if last and now - last > SHORT:
                    self.gaps.append((last, now - last))
                last = now
        answer: list[int] = event.get("output_ids", [event])
        return answer


def kill_when_ready(server: Server, streams: Sequence[StreamThread], needs_standby: bool) -> float:
    """Returns the time of the kill."""
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        group = server.status()["groups"][0]
        if group["state"] == "ready" and (group["next_epoch"] == "ready" or not needs_standby):
            break
        for stream in streams:
            if stream.error:
                raise RuntimeError(stream.error)
        if time.monotonic() > deadline:
            raise RuntimeError("the warm standby did not become ready")
        time.sleep(0.1)
    killed = time.monotonic()
    os.kill(group["pids"]["ranks"][0], signal.SIGKILL)
    return killed


def pause_ms(stream: StreamThread, killed: float) -> float:
    """How long the stream stalled. 0 if no request was running."""
    number = bisect.bisect(stream.gaps, (killed,)) - 1
    begin, gap = stream.gaps[number] if number >= 0 else (0.0, 0.0)
    return 1e3 * gap if killed < begin + gap else 0.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--every", type=float, metavar="SECONDS", help="interval between two kills")
    parser.add_argument("--streams", type=int, default=8)
    parser.add_argument("--port", type=int, default=31950)
    parser.add_argument("flags", nargs="*", help="after --: flags of the server")
    args = parse_with_quick(parser, kills=2, streams=2)
    exit_on_sigterm()
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as directory, report.keeping("lone_group", args, results) as machine:
        log = Path(directory, "log")
        flags = [*FLAGS, *(() if args.every else NO_BACKOFF), *args.flags]
        with Server(args.model or make_model(), args.port, log, *flags, groups=1) as server:
            server.wait_ready()
            baseline = [StreamThread(args.port, number) for number in range(args.streams)]
            for stream in baseline:
                stream.join()
            longest = max(gap for stream in baseline for _, gap in [(0.0, 0.0), *stream.gaps])
            print(f"the longest ITL without a kill: {1e3 * longest:.0f} ms")
            streams = [StreamThread(args.port, number, each.answers) for number, each in enumerate(baseline)]
            for _ in range(args.kills):
                results.append({"killed": kill_when_ready(server, streams, needs_standby=not args.every)})
                time.sleep(args.every or 0.5)
            for stream in streams:
                stream.ends = True
            for stream in streams:
                stream.join()
                if stream.error:
                    raise RuntimeError(stream.error)
            again = [each["recomputed_tokens"] / max(each["redirected"], 1) for each in server.status()["failovers"]]
    for result in results:
        result["pauses_ms"] = [pause for stream in streams if (pause := pause_ms(stream, result["killed"]))]
    pauses = [pause for result in results for pause in result["pauses_ms"]]
    print(report.describe(machine))
    print(f"{len(results)} kills, {sum(len(stream.answers) for stream in streams)} responses, all exact")
    if pauses:
        p50, p99 = np.percentile(pauses, (50, 99))
        print(f"{len(pauses)} streams stalled for {p50:.0f} ms (p50), {p99:.0f} ms (p99), {max(pauses):.0f} ms at most")
    else:
        print(f"no stream stalled for more than {1e3 * SHORT:.0f} ms")
    print(f"tokens recomputed per stream, in the last {len(again)} kills: {max(again, default=0):.1f} at most")


if __name__ == "__main__":
    main()
