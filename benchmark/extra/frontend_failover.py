#!/usr/bin/env python3
"""Measure what clients see when one of two frontends crashes, hangs or is partitioned: see benchmark/README.md.

    python benchmark/extra/frontend_failover.py [--quick] [--model DIR]

Each frontend, their shared worker group, and the clients run in their own network namespace (needs root, iproute2).
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import datetime
import itertools
import json
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from load import random_prompt, request_body
from network_failover import new_key
from options import parse_with_quick
from servers import ROOT, START_TIMEOUT, Server, WorkerGroup, exit_on_sigterm, make_model, vocabulary

sys.path.insert(0, str(ROOT / "test"))

from kevlar_testing.net.hosts import Hosts, unavailable
from sglang_kevlar.client import AsyncResumingTransport

FRONTENDS, WORKER, CLIENTS = ("a", "b"), "w", "clients"
FAULTS = ("frontend SIGKILL", "frontend SIGSTOP", "frontend's host cut off")
#: Seconds between two polls of the other frontend's status, and so the resolution of the times taken from it.
POLL_INTERVAL_S = 0.01
#: Seconds that streams run before the fault, and after the lease and the clients' timeout have expired.
BEFORE, AFTER = 1.0, 4.0
#: Seconds after the detection in which a client may still read the failed frontend's last token.
LATE = 0.05
#: More tokens than a stream reaches. Not many more, because a resumable stream runs to its end without its client.
ENDLESS = 3000


class Cluster:
    def __init__(self, hosts: Hosts, model: Path, port: int, lease: float, directory: Path) -> None:
        self.hosts = hosts
        key = ["--cluster-key-file", str(new_key(directory))]
        listen = {name: f"{hosts[name].address}:{port + 1}" for name in FRONTENDS}
        peers = ",".join(f"{name}={at}" for name, at in listen.items())
        flags = [*key, "--lease", str(lease), "--peers", peers, "--host", "0.0.0.0", "--restart-backoff", "0.5"]
        flags += ["--stream-retention", "8"]
        self._stack = contextlib.ExitStack()
        self.frontends: dict[str, Server] = {}
        with contextlib.ExitStack() as stack:
            for name, at in listen.items():
                own = [*flags, "--listen", at, "--frontend-name", name]
                log = directory / f"{name}.log"
                server = Server(model, port, log, *own, groups=0, joined=1, host=hosts[name])
                server.url = f"http://{hosts[name].address}:{port}"
                self.frontends[name] = stack.enter_context(server)
            join = ["--join", ",".join(listen.values()), "--name", WORKER, "--advertise", hosts[WORKER].address]
            stack.enter_context(WorkerGroup(directory / "w.log", *join, *key, host=hosts[WORKER]))
            self._stack = stack.pop_all()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *error: Any) -> None:
        self.hosts.heal()
        self._stack.close()

    def wait_in_sync(self) -> None:
        """Wait until both frontends are ready and in sync, and no request is running."""
        deadline = time.monotonic() + START_TIMEOUT
        while not all(map(self._is_in_sync, self.frontends.values())):
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"the frontends are not in sync: {[server.status() for server in self.frontends.values()]}"
                )
            time.sleep(0.2)

    @staticmethod
    def _is_in_sync(server: Server) -> bool:
        try:
            status = server.status()
            return server.ready() and states_of(status) == ["current"] and not status["kept"]["running"]
        except OSError:
            return False

    def pid(self, name: str) -> int:
        """The pid of the frontend process."""
        return self.frontends[name].pids()["frontend"]


def states_of(status: dict[str, Any]) -> list[str]:
    return [peer["state"] for peer in status["frontends"]]


class Stream:
    """One resumable stream, whose client reconnects to the other frontend after a failure."""

    def __init__(self, urls: list[str], body: dict[str, Any], timeout: float) -> None:
        self._urls, self._body, self._timeout = urls, body, timeout
        #: The arrival of each new token.
        self.times: list[float] = []
        self.error = ""

    async def run(self) -> None:
        transport = AsyncResumingTransport(base_urls=self._urls)
        limits = httpx.Timeout(self._timeout, connect=1.0)
        try:
            async with httpx.AsyncClient(transport=transport, timeout=limits) as client:
                async with client.stream("POST", f"{self._urls[0]}/generate", json=self._body) as response:
                    async for line in response.aiter_lines():
                        self._on_line(line)
        except (httpx.HTTPError, ValueError) as error:
            self.error = repr(error)

    def _on_line(self, line: str) -> None:
        if line.startswith("data: {"):
            event = json.loads(line.removeprefix("data: "))
            tokens = len(event.get("output_ids", ()))
            if "error" in event or tokens <= len(self.times):
                raise ValueError(f"after {len(self.times)} tokens: {line[:300]}")
            self.times += [time.monotonic()] * (tokens - len(self.times))


class Bench:
    def __init__(self, cluster: Cluster, args: argparse.Namespace) -> None:
        self._cluster = cluster
        self._args = args
        self._chance = random.Random(args.seed)
        self._vocabulary = vocabulary(args.model)
        self._victims = itertools.cycle(FRONTENDS)

    async def round(self, fault: str) -> dict[str, Any]:
        args, cluster = self._args, self._cluster
        await asyncio.to_thread(cluster.wait_in_sync)
        await asyncio.sleep(1)
        victim = next(self._victims)
        other = next(name for name in FRONTENDS if name != victim)
        pid = cluster.pid(victim)
        urls = {name: server.url for name, server in cluster.frontends.items()}
        streams = []
        for number in range(args.streams):
            home, away = (victim, other) if number % 2 == 0 else (other, victim)
            body = request_body(random_prompt(self._chance, 64, self._vocabulary), ENDLESS)
            streams.append((home, Stream([urls[home], urls[away]], body, args.client_timeout)))
        tasks = [asyncio.create_task(stream.run()) for _, stream in streams]
        try:
            async with asyncio.timeout(60):
                while any(len(stream.times) < 10 and not stream.error for _, stream in streams):
                    await asyncio.sleep(0.01)
            await asyncio.sleep(BEFORE + self._chance.uniform(0.2, 0.7))
            struck = time.monotonic()
            self._strike(fault, victim, pid)
            seen = await self._watch(urls[other], struck, len(streams))
            if args.quick:
                await wait_for_progress([stream for _, stream in streams], tasks)
            else:
                await asyncio.sleep(max(0.0, struck + args.lease + args.client_timeout + AFTER - time.monotonic()))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._heal(fault, pid)
        known = struck + seen["detected"] + LATE
        return {
            "at": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            "fault": fault,
            "victim": victim,
            **seen,
            "streams": [{"moved": home == victim, **stall(stream, struck, known)} for home, stream in streams],
        }

    def _strike(self, fault: str, victim: str, pid: int) -> None:
        if fault == "frontend SIGKILL":
            os.kill(pid, signal.SIGKILL)
        elif fault == "frontend SIGSTOP":
            os.kill(pid, signal.SIGSTOP)
        else:
            self._cluster.hosts[victim].down()

    def _heal(self, fault: str, pid: int) -> None:
        self._cluster.hosts.heal()
        if fault == "frontend SIGSTOP":
            os.kill(pid, signal.SIGCONT)

    async def _watch(self, url: str, struck: float, running: int) -> dict[str, float]:
        """Seconds from the fault until the other frontend has detected it, and until it has taken over all requests."""
        seen: dict[str, float] = {}
        async with httpx.AsyncClient(timeout=5) as client, asyncio.timeout(self._args.lease + 20):
            while "taken_up" not in seen:
                status = (await client.get(f"{url}/kevlar/status")).json()
                now = time.monotonic() - struck
                if not states_of(status):
                    seen.setdefault("detected", now)
                    if status["kept"]["running"] == running:
                        seen["taken_up"] = now
                await asyncio.sleep(POLL_INTERVAL_S)
        return seen


async def wait_for_progress(streams: list[Stream], tasks: list[asyncio.Task[None]]) -> None:
    """Wait until every stream has received further tokens, or has ended, however busy the machine is."""
    wanted = [len(stream.times) + 2 for stream in streams]
    async with asyncio.timeout(START_TIMEOUT):
        for stream, task, tokens in zip(streams, tasks, wanted, strict=True):
            while len(stream.times) < tokens and not task.done():
                await asyncio.sleep(POLL_INTERVAL_S)


def stall(stream: Stream, struck: float, known: float) -> dict[str, Any]:
    """The longest gap that is open at the fault, or begins before the fault is ``known``.

    Later gaps do not count, because the restarting frontend then competes for the CPU.
    """
    gaps = list(itertools.pairwise(stream.times))
    before = [end - begin for begin, end in gaps if end <= struck]
    behind = [(begin - struck, end - struck) for begin, end in gaps if end > struck and begin < known]
    longest = max(behind, key=lambda gap: gap[1] - gap[0], default=None)
    return {
        "usual": statistics.median(before),
        "goes_on": None if longest is None else longest[1],
        "longest": None if longest is None else longest[1] - longest[0],
        "error": stream.error,
    }


def table(rounds: list[dict[str, Any]]) -> str:
    head = ["fault", "streams / faults", "fault to detection", "fault to takeover", "fault to next token"]
    head += ["stall", "stall at the other frontend"]
    rows = []
    for fault in FAULTS:
        of_fault = [r for r in rounds if r["fault"] == fault]
        streams = [s for r in of_fault for s in r["streams"] if s["longest"] is not None]
        moved = [s for s in streams if s["moved"]]
        if not moved:
            continue
        columns = [
            [r["detected"] for r in of_fault],
            [r["taken_up"] for r in of_fault],
            [s["goes_on"] for s in moved],
            [s["longest"] - s["usual"] for s in moved],
            [s["longest"] - s["usual"] for s in streams if not s["moved"]],
        ]
        rows.append([fault, f"{len(moved)} / {len(of_fault)}", *map(report.milliseconds, columns)])
    return report.markdown(head, rows)


async def measure(cluster: Cluster, args: argparse.Namespace, rounds: list[dict[str, Any]]) -> None:
    """Appends to ``rounds``, so that an interrupted run keeps its results."""
    bench = Bench(cluster, args)
    for fault in args.faults:
        for i in range(args.repeats):
            rounds.append(await bench.round(fault))
            seen = rounds[-1]
            failed = [s["error"] for s in seen["streams"] if s["error"]]
            print(f"{fault} {i + 1}: {seen['detected']:.3f} {seen['taken_up']:.3f} {failed}", file=sys.stderr)


@contextlib.contextmanager
def cluster_of(args: argparse.Namespace) -> Iterator[Cluster]:
    with Hosts(*FRONTENDS, WORKER, CLIENTS, wire=True, seed=args.seed) as hosts:
        # Clients and threads that start from here on run on the clients' host.
        with hosts[CLIENTS].network(), tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
            with Cluster(hosts, args.model, args.port, args.lease, Path(directory)) as cluster:
                yield cluster


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--repeats", type=int, default=6, help="repetitions of each fault")
    parser.add_argument("--streams", type=int, default=8, help="concurrent streams, over both frontends")
    parser.add_argument("--lease", type=float, default=3.0, help="the servers' --lease, in seconds")
    parser.add_argument("--client-timeout", type=float, default=4.0, help="seconds of silence; longer than the lease")
    parser.add_argument("--port", type=int, default=30500, help="the first of two ports")
    parser.add_argument("--seed", type=int, default=0)
    return parse_with_quick(parser, faults=["frontend SIGKILL"], repeats=1, streams=2)


def main() -> None:
    args = parse_args()
    if reason := unavailable(wire=True):
        sys.exit(reason)
    exit_on_sigterm()
    args.model = args.model or make_model()
    rounds: list[dict[str, Any]] = []
    with report.keeping("frontend_failover", args, rounds) as machine, cluster_of(args) as cluster:
        asyncio.run(measure(cluster, args, rounds))
    print(f"{report.describe(machine)}\n\nms, p50 / p99 / max\n\n{table(rounds)}")
    if lost := sum(bool(s["error"]) or s["longest"] is None for r in rounds for s in r["streams"]):
        sys.exit(f"{lost} requests failed or never resumed")


if __name__ == "__main__":
    main()
