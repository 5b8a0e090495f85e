#!/usr/bin/env python3
"""Measure how long a hang in each phase, or an innocent pause, stalls the other clients: see benchmark/README.md.

    python benchmark/extra/hangs.py [--quick] [--systems server siblings relay token] [--cases decode idle]

Two paced replicas serve six streams and two new requests a second. A hang lasts until those streams have ended.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.config import keys
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.verify.load.streams import CompactStream, Stream, random_prompt
from stream_timing import Load

# isort: split
from kevlar_testing import warm
from kevlar_testing.e2e import planted_hangs
from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.pods import running_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port

SYSTEMS = {
    "server": "two replicas",
    "siblings": "two siblings",
    "relay": "router, relay mode",
    "token": "router, token mode",
}
PLACES, VOCABULARY = 10, 2000
FLAGS = ("--sleep-on-idle", "--max-running-requests", str(PLACES), "--served-model-name", "model")
#: A hang ends before its verdict, so that no replica has to restart.
MAX_HANG_S = 25.0
#: A new request that has waited so long for its first token when the hang ends has stayed on the hung replica.
STAYED_S = 6.0


class Case(NamedTuple):
    title: str
    place: planted_hangs.Place
    #: the prompt of a request that causes the hang; 0 for none, and None for a picture
    trigger_tokens: int | None = 0
    streams: int = 6
    prompt_tokens: int = 100
    #: how long an innocent pause lasts; 0 for a hang
    pause_s: float = 0.0
    everywhere: bool = False
    is_chat: bool = False


#: The first one needs replicas that have not measured a prefill.
CASES = {
    "new-shape": Case("a prefill far larger than any before", "prefill", 6000),
    "decode": Case("a decode step", "decode"),
    "scheduling": Case("while a new request is scheduled", "scheduling", 100),
    "idle": Case("the idle loop", "idle", streams=0),
    "detokenizer": Case("the detokenizer", "detokenizer"),
    "prefill": Case("a prefill of 2,000 tokens", "prefill", 2000),
    "picture": Case("a prefill with a picture", "prefill", None),
    "chat": Case("a decode step of chats", "decode", is_chat=True),
    "full": Case("a decode step, at full load", "decode", streams=2 * PLACES),
    "pause": Case("a pause of 4 s", "decode", pause_s=4),
    "pause-full": Case("a pause of 4 s, at full load", "decode", streams=2 * PLACES, pause_s=4),
    "pause-long": Case("a pause of 4 s, contexts of 4,000 tokens", "decode", prompt_tokens=4000, pause_s=4),
    "pause-all": Case("a pause of 6 s in both replicas", "decode", pause_s=6, everywhere=True),
}


class ChatStream(Stream):
    def _response(self, session: aiohttp.ClientSession, url: str) -> Any:
        return session.post(f"{url}/v1/chat/completions", json=self.body)


def longest_wait_s(stream: Stream, after: float) -> float:
    times = [max(after, stream.sent), *(at for at in stream.times if at > after)]
    return max((end - begin for begin, end in itertools.pairwise(times)), default=0.0)


class Bench:
    def __init__(self, servers: list[Server], session: aiohttp.ClientSession, hangs: Path) -> None:
        self._servers = servers
        self._turns = itertools.cycle(servers)
        self._session = session
        self._hangs = hangs
        self._chance = random.Random(0)
        self._tasks: list[asyncio.Task[Stream]] = []
        #: the tokens of failure-free responses, by their prompt's length and their number
        self._baselines: dict[tuple[int, int], list[int]] = {}

    def _start(self, stream: Stream) -> Stream:
        self._tasks.append(asyncio.create_task(stream.run(self._session, next(self._turns).url)))
        return stream

    def _short(self, prompt_tokens: int = 100, new_tokens: int = 20) -> Stream:
        return self._start(Stream(request_body(random_prompt(self._chance, prompt_tokens, VOCABULARY), new_tokens)))

    def _stream(self, case: Case, number: int) -> Stream:
        """The same response each time, and never from a cache."""
        if case.is_chat:
            messages = [{"role": "user", "content": f"{uuid.uuid4()}: Tell a long story."}]
            body = {"model": "model", "messages": messages, "stream": True, "max_tokens": 250, "ignore_eos": True}
            return self._start(ChatStream(body | {"temperature": 0}))
        prompt = random_prompt(random.Random(number), case.prompt_tokens, VOCABULARY)
        body = request_body(prompt, 200 + 5 * number) | {"cache_salt": uuid.uuid4().hex}
        return self._start(CompactStream(body))

    async def _finish(self) -> None:
        streams, self._tasks = await asyncio.gather(*self._tasks), []
        if errors := [stream.error for stream in streams if stream.error]:
            raise RuntimeError(f"a request has failed: {errors[0]}")

    async def warm_up(self) -> None:
        """Let each replica measure its prefills."""
        for _ in range(3):
            self._short(2000, 2), self._short(2000, 2)
            await self._finish()

    async def _record_baselines(self, case: Case) -> None:
        missing = [n for n in range(case.streams) if (case.prompt_tokens, n) not in self._baselines]
        streams = {n: self._stream(case, n) for n in missing if not case.is_chat}
        await self._finish()
        self._baselines |= {(case.prompt_tokens, n): each.event(-1)["output_ids"] for n, each in streams.items()}

    async def _begin(self, case: Case) -> list[Stream]:
        load = Load(self._session, self._servers[0].url)
        load.streams = [self._stream(case, number) for number in range(case.streams)]
        await load.wait_for_tokens(15)
        for _ in range(8 if case.streams == 2 * PLACES else 0):  # both replicas have a queue
            self._short(new_tokens=100)
        await asyncio.sleep(0.5 + self._chance.random())
        return load.streams

    async def measure(self, case: Case) -> dict[str, Any]:
        for server in self._servers:
            await asyncio.to_thread(server.wait_ready)
        await self._record_baselines(case)
        streams, arrivals, moved = await self._begin(case), [], self._moved()
        with planted_hangs.hang(self._hangs, case.place, case.everywhere) as has_begun:
            if case.trigger_tokens is None:
                picture = png(224, 224, self._chance.randrange(10**9))
                self._start(Stream(about(picture, tokens=planted_hangs.TRIGGER_TOKENS).body))
            elif case.trigger_tokens:
                self._short(case.trigger_tokens, planted_hangs.TRIGGER_TOKENS)
            async with asyncio.timeout(30):
                while not (case.everywhere or has_begun()):
                    await asyncio.sleep(0.01)
            began_at = time.monotonic()
            while (hung_s := time.monotonic() - began_at) < (case.pause_s or MAX_HANG_S):
                if not case.pause_s and hung_s > 2 * STAYED_S and all(each.done for each in streams):
                    break
                await asyncio.sleep(0.25)
                arrivals.append(self._short())
                await asyncio.sleep(0.25)
            is_full = case.streams == 2 * PLACES
            waiting = [each for each in arrivals if not each.times and not is_full]
            stayed = [each for each in waiting if time.monotonic() - each.sent > STAYED_S]
        await self._finish()
        measured = streams or [each for each in arrivals if each not in stayed]
        outputs = {} if case.is_chat else {n: each.event(-1)["output_ids"] for n, each in enumerate(streams)}
        return {
            "stall_s": max(longest_wait_s(each, began_at) for each in measured),
            "moved": self._moved() - moved,
            "stayed": len(stayed),
            "changed": sum(tokens != self._baselines[case.prompt_tokens, n] for n, tokens in outputs.items()),
        }

    def _moved(self) -> int:
        return sum(each["redirected"] for server in self._servers for each in server.status()["failovers"])


@contextlib.contextmanager
def serving(system: str, args: argparse.Namespace, folder: Path, hangs: Path) -> Iterator[list[Server]]:
    """Yields what clients talk to, in turn."""
    env = {pacing.VARIABLE: args.pace, NO_SLOW_DETECTION_ENVIRONMENT: "0", planted_hangs.VARIABLE: str(hangs)}
    env[pacing.REPORT_VARIABLE] = str(folder / "passes")
    with contextlib.ExitStack() as stack:
        ours = env | {warm.BROKEN: "with_planted_hangs"}
        if system == "server":
            yield [stack.enter_context(Server(args.model, folder / "server.log", *FLAGS, env=ours))]
            return
        if system == "siblings":
            ours[keys.ENVIRONMENT] = keys.generate()
            yield [pod.server for pod in stack.enter_context(running_siblings(2, args.model, folder, *FLAGS, env=ours))]
            return
        logs = [folder / f"{system}-worker{n}.log" for n in range(2)]
        workers = [SglangWorker(args.model, free_port(), log, *FLAGS, env=env, usual=()) for log in logs]
        for worker in workers:
            stack.callback(worker.stop)
        for worker in workers:
            worker.wait_ready()
        urls = [worker.url for worker in workers]
        router = Server(None, folder / f"{system}.log", "--router-mode", system, behind=urls, env=env)
        yield [stack.enter_context(router)]


async def run(system: str, args: argparse.Namespace, folder: Path, values: list[dict[str, Any]]) -> None:
    (hangs := folder / f"{system}-hangs").mkdir(exist_ok=True)
    with serving(system, args, folder, hangs) as servers:
        async with client_session() as session:
            bench, is_warm = Bench(servers, session, hangs), False
            for name in (each for each in CASES if each in args.cases):
                if not is_warm and name != "new-shape":
                    await bench.warm_up()
                    is_warm = True
                passes, overruns = pacing.count_passes(folder / "passes")
                measured = await bench.measure(CASES[name])
                all_passes, all_overruns = pacing.count_passes(folder / "passes")
                overran = (all_overruns - overruns) / (all_passes - passes)
                values.append({"system": system, "case": name, **measured, "overran": overran})
                print(values[-1], file=sys.stderr, flush=True)


def table(values: list[dict[str, Any]], systems: list[str]) -> str:
    def cell(one: dict[str, Any]) -> str:
        notes = [f"{one['stayed']} stayed"] if one["stayed"] else []
        notes += [f"{one['moved']} moved"] if CASES[one["case"]].pause_s else []
        return f"{one['stall_s']:.1f}" + (f" ({', '.join(notes)})" if notes else "")

    cells = {(one["case"], one["system"]): cell(one) for one in values}
    names = dict.fromkeys(one["case"] for one in values)
    rows = [[CASES[name].title, *(cells[name, system] for system in systems)] for name in names]
    stalls = report.markdown(["longest stall, s", *(SYSTEMS[system] for system in systems)], rows)
    changed, overran = sum(one["changed"] for one in values), max(one["overran"] for one in values)
    notes = (
        f"Responses that differ from their baseline: {changed}. Passes that overran their pace: up to {overran:.0%}."
    )
    return f"{stalls}\n\n{notes}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="a model that takes pictures (default: a tiny random-weight one)")
    parser.add_argument("--pace", default="slowdown=1,load_s=0.1", help=f"the value of {pacing.VARIABLE}")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=[*SYSTEMS])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    parser.add_argument("--logs", type=Path, help="an empty folder in which to keep the servers' logs")
    args = parse_with_quick(parser, systems=["server"], cases=["scheduling"])
    exit_on_sigterm()
    args.model = args.model or make_model("vision")
    values: list[dict[str, Any]] = []
    with report.keeping("hangs", args, values) as machine, tempfile.TemporaryDirectory(prefix="kevlar-") as folder:
        for system in args.systems:
            asyncio.run(run(system, args, args.logs or Path(folder), values))
    print(f"{report.describe(machine)}\n\nSimulated GPUs.\n\n{table(values, args.systems)}")


if __name__ == "__main__":
    main()
