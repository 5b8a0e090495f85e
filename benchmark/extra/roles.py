#!/usr/bin/env python3
"""Measure PD disaggregation with long prompts and short chats, against colocated groups and SGLang's own PD mode.

    python benchmark/extra/roles.py [--quick] [--model DIR]

It takes about 15 minutes on two idle cores. Some configurations need Mooncake (docs/design/kv-cache.md).
benchmark/README.md defines the configurations and the columns.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import aiohttp
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import Launch, Server, WorkerGroup, exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.kv import transport
from sglang_kevlar.verify.launch import START_TIMEOUT
from sglang_kevlar.verify.load.retrying_client import RequestRecord, RequestSpec, send_with_retries
from sglang_kevlar.verify.load.streams import Stream, random_prompt
from stock_pair import StockPair
from stream_timing import longest_wait

#: Input tokens of a chat, output tokens of a chat, and output tokens of a long prompt (which has --long input tokens).
CHAT, CHAT_OUTPUT, LONG_OUTPUT = 64, 150, 100
ROLES = ("prefill", "decode")
_TRANSFER = ("--disaggregation-transfer-backend", "mooncake_tcp", "--keep-kv", "off", "--shadow-memory", "0")
_JOINED = "joined-"
#: The flags of each configuration; None for SGLang's own servers. If the name begins with `_JOINED`, the decode group
#: is a remote group with its own launcher.
WAYS: dict[str, tuple[str, ...] | None] = {
    "roles-replication": ("--prefill-groups", "1"),
    "roles-transfer": ("--prefill-groups", "1", *_TRANSFER),
    f"{_JOINED}copies": ("--prefill-groups", "1"),
    f"{_JOINED}transfer": ("--prefill-groups", "1", *_TRANSFER),
    "no-roles": (),
    "sglang-pair": None,
}
NO_KILL = "none"


def new_key(directory: Path) -> Path:
    command = [sys.executable, "-m", "sglang_kevlar.cluster.keys"]
    made = subprocess.run(command, check=True, capture_output=True, text=True)
    file = directory / "cluster.key"
    file.touch(0o600)
    file.write_text(made.stdout)
    return file


class Groups:
    """SGLang-Kevlar with two groups, behind the interface of `StockPair`."""

    def __init__(self, model: Path, port: int, directory: Path, *flags: str, joined: bool = False) -> None:
        flags += ("--restart-backoff-max", "0.5")
        self._launches: list[Launch] = []
        if joined:
            address = f"127.0.0.1:{port + 1}"
            key = ("--cluster-key-file", str(new_key(directory)))
            flags += ("--listen", address, *key)
            self._launches.append(WorkerGroup(directory / "joined", "--join", address, "--name", "joined", *key))
        self._server = Server(model, port, directory / "log", *flags, groups=2 - joined, joined=int(joined))
        self._launches.append(self._server)
        self.url = self._server.url
        self.stream = Stream
        self.ready = self._server.ready

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for launch in self._launches:
            launch.__exit__()

    def cpu_seconds(self) -> float:
        return sum(launch.cpu_seconds() for launch in self._launches)

    def flush(self) -> None:
        self._server.post("/flush_cache?timeout=20")

    def rank(self, role: str) -> int | None:
        ranks = self._server.status()["groups"][ROLES.index(role)]["pids"]["ranks"]
        return ranks[0] if ranks else None

    def decode_prefills(self) -> list[int]:
        """The number of new tokens in each prefill batch of the second group."""
        log, group = self._launches[0].log, b"" if len(self._launches) > 1 else b"group 1"
        found = re.findall(group + rb"\] Prefill batch.*?#new-token: (\d+)", log.read_bytes())
        return [int(tokens) for tokens in found]


async def wait_ready(way: Groups | StockPair, role: str = "decode", dead: int | None = None) -> None:
    """Wait until both groups are ready, and a new process has replaced the killed one of this role."""
    async with asyncio.timeout(2 * START_TIMEOUT):
        while not await asyncio.to_thread(way.ready) or way.rank(role) in (None, dead):
            await asyncio.sleep(0.1)


class Bench:
    """Sends the same requests to each configuration, in every run."""

    def __init__(self, way: Groups | StockPair, session: aiohttp.ClientSession, args: argparse.Namespace) -> None:
        self._way = way
        self._session = session
        self._args = args
        self._chance = random.Random(args.seed)
        self._tokens = vocabulary(args.model)
        self._chats = self._asks(args.seconds / args.chat_interval, CHAT, CHAT_OUTPUT)
        self._longs = self._asks(args.seconds / args.interval, args.long, LONG_OUTPUT)

    def _asks(self, count: float, prompt: int, new_tokens: int) -> list[RequestSpec]:
        return [RequestSpec(random_prompt(self._chance, prompt, self._tokens), new_tokens) for _ in range(round(count))]

    async def _answer(self, ask: RequestSpec) -> RequestRecord:
        answered = RequestRecord(0, ask, time.monotonic())
        deadline = answered.arrived + self._args.patience
        await send_with_retries(self._session, self._way.url, answered, deadline, self._way.stream)
        return answered

    async def alone(self) -> list[RequestRecord]:
        """Long prompts, one after the other."""
        return [await self._answer(ask) for ask in self._asks(self._args.alone, self._args.long, LONG_OUTPUT)]

    async def load(self, victim: str = NO_KILL) -> dict[str, Any]:
        """Chats and long prompts arrive at fixed intervals. Halfway through, a process of ``victim`` is killed."""
        await asyncio.to_thread(self._way.flush)
        began, cpu, killed = time.monotonic(), self._way.cpu_seconds(), 0.0
        async with asyncio.TaskGroup() as group:
            chats = group.create_task(self._arrive(self._chats, self._args.chat_interval))
            longs = group.create_task(self._arrive(self._longs, self._args.interval))
            if victim != NO_KILL:
                await asyncio.sleep(self._args.seconds * self._chance.uniform(0.4, 0.6))
                process = await asyncio.to_thread(self._way.rank, victim)
                killed = time.monotonic()
                os.kill(process, signal.SIGKILL)
                await wait_ready(self._way, victim, process)
        cores = (self._way.cpu_seconds() - cpu) / (time.monotonic() - began)
        return {"chats": chats.result(), "longs": longs.result(), "cores": cores, "killed": killed}

    async def _arrive(self, asks: Sequence[RequestSpec], interval: float) -> list[RequestRecord]:
        async with asyncio.TaskGroup() as group:
            tasks = []
            for ask in asks:
                tasks.append(group.create_task(self._answer(ask)))
                await asyncio.sleep(interval)
        return [task.result() for task in tasks]


def speed(answers: Sequence[RequestRecord]) -> dict[str, list[float]]:
    """The TTFTs, all ITLs, and the longest ITL of each response, in seconds."""
    whole = [one for one in answers if not one.failures and one.finished]
    gaps = [np.diff(one.token_times()) for one in whole]
    return {
        "first": [one.first_token - one.arrived for one in whole],
        "gaps": np.concatenate(gaps).tolist() if gaps else [],
        "longest": [float(each.max()) for each in gaps],
    }


def cost(expected: dict[str, Any], run: dict[str, Any], patience: float) -> dict[str, Any]:
    """The failures and stalls of the requests that were in flight at the kill, or arrived later."""
    failures, waits, differ = Counter[str](), [], 0
    for kind in ("chats", "longs"):
        for before, one in zip(expected[kind], run[kind], strict=True):
            failures.update(one.failures)
            if one.finished is None:
                failures["never completed"] += 1
                waits.append(patience)
            else:
                differ += one.tokens != before.tokens
                if one.finished > run["killed"]:
                    waits.append(longest_wait(one, max(one.arrived, run["killed"])))
    return {"failures": failures, "waits": waits, "differ": differ}


async def measure(name: str, way: Groups | StockPair, args: argparse.Namespace, end: float) -> dict[str, Any]:
    async with client_session() as session:
        await wait_ready(way)
        bench = Bench(way, session, args)
        # This run also warms the server up.
        expected = await bench.load()
        alone = await bench.alone()
        run = await bench.load()
        found = {"alone": speed(alone), "chats": speed(run["chats"]), "longs": speed(run["longs"])}
        found |= {"cores": run["cores"], "costs": {NO_KILL: [cost(expected, run, args.patience)]}}
        print(f"{name}: {run['cores']:.2f} cores were busy", file=sys.stderr, flush=True)
        if isinstance(way, Groups) and name != "no-roles":
            found["decode_prefills"] = way.decode_prefills()
        # failover.py covers crashes of colocated groups.
        # A quick run does not wait for SGLang's servers to restart.
        skips_kills = name == "no-roles" or (args.quick and isinstance(way, StockPair))
        for victim in () if skips_kills else ROLES * args.kills:
            if time.monotonic() < end:
                one = cost(expected, await bench.load(victim), args.patience)
                found["costs"].setdefault(victim, []).append(one)
                shown = f"{report.milliseconds(one['waits'])} ms, {dict(one['failures'])}"
                print(f"{name}: {victim} killed: {shown}", file=sys.stderr, flush=True)
        return found


def tables(values: dict[str, Any]) -> str:
    head = ["ms, p50 / p99 / max", "ITL of a chat", "TTFT of a chat", "TTFT of a long prompt"]
    head += ["TTFT of a long prompt alone", "max ITL of a long prompt alone", "cores"]
    rows: list[list[object]] = []
    for way, found in values.items():
        shown = [found["chats"]["gaps"], found["chats"]["first"], found["longs"]["first"]]
        shown += [found["alone"]["first"], found["alone"]["longest"]]
        rows.append([way, *map(report.milliseconds, shown), f"{found['cores']:.1f}"])
    lines = [report.markdown(head, rows), ""]
    rows = []
    for way, found in values.items():
        for victim, costs in found["costs"].items():
            waits = [wait for one in costs for wait in one["waits"]]
            failures = sum((one["failures"] for one in costs), Counter[str]())
            said = ", ".join(f"{count} {what}" for what, count in failures.items()) or "none"
            rows.append(
                [way, victim, len(waits), said, report.milliseconds(waits), sum(one["differ"] for one in costs)]
            )
    head = ["configuration", "killed", "requests", "failed attempts", "longest stall, ms", "changed outputs"]
    lines += [report.markdown(head, rows), ""]
    for way, found in values.items():
        if "decode_prefills" in found:
            passes = found["decode_prefills"]
            most = max(passes, default=0)
            lines.append(f"{way}: of {len(passes)} prefills in the decode group the largest had {most} tokens.")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--seconds", type=float, default=20, help="duration of each run's arrivals")
    parser.add_argument("--chat-interval", type=float, default=0.7, help="seconds between two chats")
    parser.add_argument("--long", type=int, default=3000, help="tokens of a long prompt")
    parser.add_argument("--interval", type=float, default=2.5, help="seconds between two long prompts")
    parser.add_argument("--alone", type=int, default=8, help="long prompts that run on an otherwise idle server")
    parser.add_argument("--kills", type=int, default=1, help="kills per role")
    parser.add_argument("--patience", type=float, default=120, help="seconds after which a client gives up")
    parser.add_argument("--minutes", type=float, default=10, help="time after which no further kill begins")
    parser.add_argument("--port", type=int, default=30530, help="the first of three ports; below ip_local_port_range")
    parser.add_argument("--seed", type=int, default=1)
    args = parse_with_quick(parser, ways=["roles-replication", "sglang-pair"], seconds=1, interval=1, long=300, alone=1)
    if any("transfer" in way or WAYS[way] is None for way in args.ways):
        try:
            transport.require("mooncake")
        except transport.TransportError as error:
            parser.error(f"{error}; or leave out these --ways")
    end = time.monotonic() + 60 * args.minutes
    exit_on_sigterm()
    args.model = args.model or make_model()
    values: dict[str, Any] = {}
    with report.keeping("roles", args, values) as machine, tempfile.TemporaryDirectory(prefix="kevlar-bench-") as at:
        for number, name in enumerate(args.ways):
            directory = Path(at) / str(number)
            directory.mkdir()
            flags = WAYS[name]
            common = (args.model, args.port, directory, "--max-total-tokens", "50000")
            joined = name.startswith(_JOINED)
            with StockPair(*common) if flags is None else Groups(*common, *flags, joined=joined) as way:
                values[name] = asyncio.run(measure(name, way, args, end))
    print(f"{report.describe(machine)}\n\n{tables(values)}")


if __name__ == "__main__":
    main()
