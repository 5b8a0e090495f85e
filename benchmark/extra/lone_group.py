#!/usr/bin/env python3
"""Measure how long streams stand still when the only group dies: see benchmark/README.md.

    python benchmark/extra/lone_group.py [--quick] [--kills N] [--every SECONDS] [--streams N] [--model DIR] [-- FLAGS]

The rank that serves gets SIGKILL whenever the next epoch waits. Each answer has to be the undisturbed one.
With ``--every`` the kills do not wait for the warm standby, and the server has its default restart backoff.
"""

from __future__ import annotations

import argparse
import bisect
import http.client
import json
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

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import START_TIMEOUT, Server, exit_on_sigterm, make_model

CONTEXT, TOKENS = 64, 160
#: each stream asks for so many answers in turn
PROMPTS = 4
#: seconds; two tokens of a stream that are closer say nothing about a kill
SHORT = 0.03
#: what a request may live through
FLAGS = ("--poison-deaths", "1000", "--max-redirects", "1000")
NO_BACKOFF = ("--restart-backoff", "0.1", "--restart-backoff-max", "0.1")


class StreamThread(threading.Thread):
    """Asks for one greedy answer after the other."""

    def __init__(self, port: int, number: int, expected: Sequence[list[int]] = ()) -> None:
        """``expected``: the answers. Without them it asks for each one once, and keeps it."""
        super().__init__(daemon=True)
        chance = random.Random(number)
        self._port = port
        self._prompts = [[chance.randrange(100, 2000) for _ in range(CONTEXT)] for _ in range(PROMPTS)]
        self._expected = expected
        self.answers: list[list[int]] = []
        #: when each token came that another one followed, and how long that took, if it was not short
        self.gaps: list[tuple[float, float]] = []
        self.ends = False
        self.error = ""
        self.start()

    def run(self) -> None:
        while not self.ends and (self._expected or len(self.answers) < PROMPTS):
            number = len(self.answers) % PROMPTS
            answer = self._ask(self._prompts[number])
            if self._expected and answer != self._expected[number]:
                self.error = f"prompt {number} got {answer} in place of {self._expected[number]}"
                return
            self.answers.append(answer)

    def _ask(self, prompt: list[int]) -> list[int]:
        sampling = {"temperature": 0, "max_new_tokens": TOKENS, "ignore_eos": True}
        body = {"input_ids": prompt, "stream": True, "sampling_params": sampling}
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=START_TIMEOUT)
        connection.request("POST", "/generate", json.dumps(body), {"Content-Type": "application/json"})
        last, event = 0.0, b"{}"
        for line in connection.getresponse():
            if line.startswith(b"data: {"):
                now = time.monotonic()
                if last and now - last > SHORT:
                    self.gaps.append((last, now - last))
                last, event = now, line[6:]
        answer: list[int] = json.loads(event).get("output_ids", [event.decode()])
        return answer


def kill_when_ready(server: Server, streams: Sequence[StreamThread], needs_standby: bool) -> float:
    """Returns when."""
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        group = server.status()["groups"][0]
        if group["state"] == "ready" and (group["next_epoch"] == "ready" or not needs_standby):
            break
        for stream in streams:
            if stream.error:
                raise RuntimeError(stream.error)
        if time.monotonic() > deadline:
            raise RuntimeError("the next epoch is not made")
        time.sleep(0.1)
    killed = time.monotonic()
    os.kill(group["pids"]["ranks"][0], signal.SIGKILL)
    return killed


def pause_ms(stream: StreamThread, killed: float) -> float:
    """How long the stream stood still. 0 if no answer ran."""
    number = bisect.bisect(stream.gaps, (killed,)) - 1
    begin, gap = stream.gaps[number] if number >= 0 else (0.0, 0.0)
    return 1e3 * gap if killed < begin + gap else 0.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--model", type=Path, help="default: the random-weight Llama of tools/tiny_models/make_models.py"
    )
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--every", type=float, metavar="SECONDS", help="between two kills")
    parser.add_argument("--streams", type=int, default=8)
    parser.add_argument("--port", type=int, default=31950)
    parser.add_argument("flags", nargs="*", help="for the server; behind --")
    args = parse_with_quick(parser, kills=2, streams=2)
    exit_on_sigterm()
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as directory, report.keeping("lone_group", args, results) as machine:
        log = Path(directory, "log")
        flags = [*FLAGS, *(() if args.every else NO_BACKOFF), *args.flags]
        with Server(args.model or make_model(), args.port, log, *flags, groups=1) as server:
            server.wait_ready()
            undisturbed = [StreamThread(args.port, number) for number in range(args.streams)]
            for stream in undisturbed:
                stream.join()
            longest = max(gap for stream in undisturbed for _, gap in [(0.0, 0.0), *stream.gaps])
            print(f"the longest pause without a kill: {1e3 * longest:.0f} ms")
            streams = [StreamThread(args.port, number, each.answers) for number, each in enumerate(undisturbed)]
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
    print(f"{len(results)} kills, {sum(len(stream.answers) for stream in streams)} answers, all exact")
    if pauses:
        p50, p99 = np.percentile(pauses, (50, 99))
        print(f"{len(pauses)} streams stalled for {p50:.0f} ms (p50), {p99:.0f} ms (p99), {max(pauses):.0f} ms at most")
    else:
        print(f"no stream stalled for more than {1e3 * SHORT:.0f} ms")
    print(f"tokens recomputed per stream, in the last {len(again)} kills: {max(again, default=0):.1f} at most")


if __name__ == "__main__":
    main()
