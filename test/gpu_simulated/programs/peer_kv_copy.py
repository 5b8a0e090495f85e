"""Two groups, each with its own GPU: one copies the KV that the other has computed.

In some rounds the source has begun to overwrite that KV, and is killed while it is read.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

import msgspec
import torch
from persistent_pool import PLAN, Rank, Tokens, child, persistent_gpu_memory

from kevlar_testing.gpu_simulated import planted_faults, simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import CONTENT, NEW, requests, run, server_args
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.kv.persistent.device_reader import DeviceReader
from sglang_kevlar.kv.persistent.memory import disown, read_counts
from sglang_kevlar.kv.persistent.startup import PoolStart

TWO = msgspec.structs.replace(PLAN, kevlar=KevlarArgs(worker_groups=2, keep_kv="on"))
#: tokens of each migrated request that the source group has delivered
DELIVERED = 5
#: seconds that one group waits for the other
TIMEOUT_S = 60


class Turn:
    ahead = False

    def __init__(self, afresh: bool) -> None:
        self.afresh = afresh


class Meeting(Rank):
    """Waits for the other group, and lets it continue."""

    line: Any
    paths: Paths

    def wait(self) -> None:
        assert self.line.poll(TIMEOUT_S), "the other group does not answer"
        self.line.recv()

    def go_on(self) -> None:
        self.line.send(None)


class Source(Meeting):
    """Computes the KV. It then overwrites that KV with other prompts, and is killed after `steps` steps."""

    def play(self) -> Iterator[list[Any]]:
        self.pool.follow(CONTENT)
        yield from self.serve([[request] for request in requests()])
        self.go_on()
        if not self.steps:
            self.wait()
            self.go_on()
            self.wait()
            return
        self.wait()
        for step, arrived in enumerate(self.serve([[request] for request in others()])):
            if step == self.steps:
                torch.cuda.synchronize()  # complete the passes whose results were not processed
                self.answers.say("unordered", simulated_gpu.unordered())
                self.go_on()
                os.kill(os.getpid(), signal.SIGKILL)
            yield arrived


class Reader(Meeting):
    """Gets the same requests as the source group, some of them as migrated requests."""

    def play(self) -> Iterator[list[Any]]:
        self.pool.follow(CONTENT)
        self.wait()
        self.meet_when_it_copies()
        asked = sorted(requests(), key=lambda request: bool(self.delivered[request.rid]))
        for arrived in self.serve([[self.as_asked(request)] for request in asked]):
            yield self.rewrite_messages(arrived)
        held = maps_of_others()
        disown(self.paths.pool(1, 0))
        until = time.monotonic() + 5
        while maps_of_others() and time.monotonic() < until:
            time.sleep(0.05)
        self.answers.say("maps", held, maps_of_others())
        self.go_on()

    def meet_when_it_copies(self) -> None:
        """The reader has found the page hashes, and reads the KV after the other group has continued."""
        copy = DeviceReader._copy_pages

        def after_meeting(*arguments: Any) -> Any:
            DeviceReader._copy_pages = copy  # type: ignore[method-assign]
            self.go_on()
            self.wait()
            return copy(*arguments)

        DeviceReader._copy_pages = after_meeting  # type: ignore[method-assign, assignment]


def others() -> list[Any]:
    made = requests()
    for request in made:
        request.rid = f"other {request.rid}"
        request.input_ids = type(request.input_ids)("q", [token + 1 for token in request.input_ids])
    return made[::-1]


def maps_of_others() -> int:
    """How many mappings of another rank's pool this process can read."""
    return len(re.findall(r" r--s .*simulated device memory", Path("/proc/self/maps").read_text()))


def serve(
    kind: type[Meeting], group: int, how: dict[str, Any], given: Tokens, ends_after: int, to_other: Any, to: int
) -> None:
    tokens = how["tokens"] * 2 // 3 if kind is Reader else how["tokens"]
    args = server_args(how["model"], max_total_tokens=tokens)

    class ThisRank(kind):  # type: ignore[valid-type, misc]
        paths = Paths(how["run_dir"])
        start = PoolStart(TWO, paths, group, 0, Turn(afresh=kind is Reader))
        delivered, steps, line, pipe = given, ends_after, to_other, to

    scheduler = run(args, ThisRank, gpu=group)
    scheduler.answers.say("unordered", simulated_gpu.unordered())


def answers(lines: list[list[Any]]) -> Tokens:
    result: Tokens = {}
    for what, *rest in lines:
        if what == "tokens":
            result.setdefault(rest[0], []).extend(rest[1])
    return result


def main() -> None:
    model, tokens, rounds, *faults = sys.argv[1:]
    for fault in faults:
        planted_faults.FAULTS[fault]()
    result: dict[str, Any] = {"copied": [], "recomputed": [], "wrong": 0, "unordered": "", "maps": []}
    with persistent_gpu_memory(TWO) as run_dir, ThreadPoolExecutor() as threads:
        how = {"model": model, "tokens": int(tokens), "run_dir": run_dir}
        whole: Tokens = {}
        for steps in json.loads(rounds):
            given: Tokens = {}
            for number, request in enumerate(requests()):
                given[request.rid] = whole.get(request.rid, [])[:DELIVERED] if number % 2 == 0 else []
            one, other = Pipe()
            source = threads.submit(child, serve, Source, 1, how, {}, steps, one)
            reader = threads.submit(child, serve, Reader, 0, how, given, 0, other)
            there, here = source.result(), reader.result()
            whole = whole or {rid: tokens[:NEW] for rid, tokens in answers(there).items()}
            got = answers(here)
            result["wrong"] += sum(given[rid] + got.get(rid, []) != whole[rid] for rid in given)
            result["copied"].append(read_counts(Paths(run_dir).pool(0, 0)).copied)
            result["recomputed"].append([rest[1] for what, *rest in here if what == "started" and given[rest[0]]])
            result["maps"] += [rest for what, *rest in here if what == "maps"]
            result["unordered"] += "".join(rest[0] for what, *rest in (*there, *here) if what == "unordered")
    print(json.dumps(result))
