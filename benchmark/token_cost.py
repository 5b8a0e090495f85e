"""What a token of a chat costs the processes in front of an engine that computes nothing.

`frontend_cost.py --stand-ins` runs this. Behind SGLang's own server and ours stands `stand_in`, behind sglang-router
and our router `plain_stand_in`. All get the same streams in turn.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import psutil

import report
from plain_stand_in import text_of
from servers import ROOT, Launch, StandIn, cpu_seconds
from sglang_kevlar.config import keys
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD
from sglang_kevlar.verify.launch import START_TIMEOUT

#: tokens of an answer, and of one that costs little more than its request
LENGTH, SHORT = 200, 2
#: Seconds over which the requests of a burst begin, so that some answers begin and end beside the others.
SPREAD = 1.0


def request(tokens: int) -> bytes:
    body = {"model": "model", "messages": [{"role": "user", "content": "Hello there"}], "max_tokens": tokens}
    data = json.dumps({**body, "temperature": 0, "ignore_eos": True, "stream": True}).encode()
    head = "POST /v1/chat/completions HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nContent-Length: "
    return head.encode() + b"%d\r\n\r\n%b" % (len(data), data)


class ChatStream(asyncio.Protocol):
    """A client that leaves the processor to the servers: it reads what has come when its stream has ended."""

    def __init__(self, tokens: int) -> None:
        self._request = request(tokens)
        self._came: list[bytes] = []
        self.text: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        self._came.append(data)
        if not self._came[0].startswith(b"HTTP/1.1 200"):
            self._transport.close()  # an error is not chunked, and the server keeps the connection open
        elif data.endswith(b"0\r\n\r\n"):
            self._transport.close()
            # A router that falls behind may end a chunk within an event. Events contain no carriage return.
            body = re.sub(rb"\r\n[0-9a-fA-F]+\r\n", b"", b"".join(self._came))
            events = re.findall(rb"data: ({.*})", body)
            deltas = [choice["delta"] for event in events for choice in json.loads(event)["choices"]]
            self.text.set_result("".join(delta.get("content") or "" for delta in deltas))

    def connection_lost(self, _: Exception | None) -> None:
        if not self.text.done():
            self.text.set_exception(ConnectionError(f"a stream was cut: {b''.join(self._came)[-300:]!r}"))


class Router(Launch):
    """A router in front of ``plain_stand_in``."""

    def __init__(self, port: int, server: int, log: Path, mode: str, interpreter: str) -> None:
        """``mode``: our router's --router-mode; empty for sglang-router, which ``interpreter`` has."""
        self.port = port
        # Token mode has a launcher and a standby frontend beside the process that serves.
        self._serving_process = "sglang_kevlar.entrypoints.frontend" if mode == "token" else ""
        ours = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", mode]
        theirs = [interpreter, "-m", "sglang_router.launch_router", "--prometheus-port", str(port + 10)]
        command = ours if mode else theirs
        flags = ["--port", str(port), "--log-level", "error", "--worker-urls", f"http://127.0.0.1:{server}"]
        super().__init__([*command, *flags], log)

    def frontends(self) -> list[int]:
        return self.pids_of(self._serving_process)


class Pod(StandIn):
    """Our server with --siblings, of which it is the only one. With a cluster key, its streams carry records."""

    def __init__(self, model: Path, port: int, log: Path, has_key: bool) -> None:
        self._variables = {"SGLANG_KEVLAR_SIBLINGS": f"127.0.0.1:{port}"}
        self._variables |= {keys.ENVIRONMENT: keys.generate()} if has_key else {}
        super().__init__(model, port, log, frontends=1, stock=False)

    def _start(self, command: list[str], **options: Any) -> Any:
        options["env"] |= self._variables
        return super()._start(command, **options)


async def ask(port: int, tokens: int = SHORT, delay: float = 0.0) -> None:
    """Raises RuntimeError if the answer is wrong."""
    await asyncio.sleep(delay)
    _, stream = await asyncio.get_running_loop().create_connection(lambda: ChatStream(tokens), "127.0.0.1", port)
    if (text := await stream.text) != "".join(map(text_of, range(tokens))):
        raise RuntimeError(f"an answer is wrong: {text[:200]!r}")


def serving(frontends: Callable[[], list[int]]) -> list[int]:
    """A standby frontend imports SGLang some time after the start, and serves nothing."""
    return [pid for pid in frontends() if "--turn-fd" not in psutil.Process(pid).cmdline()]


async def burst(port: int, frontends: Callable[[], list[int]], streams: int, tokens: int) -> float:
    """CPU time of the frontends for an answer, in us."""
    pids = serving(frontends)
    before = sum(map(cpu_seconds, pids))
    await asyncio.gather(*(ask(port, tokens, SPREAD * number / streams) for number in range(streams)))
    return 1e6 * (sum(map(cpu_seconds, pids)) - before) / streams


async def wait_for_first_response(name: str, port: int) -> None:
    """A router listens before it has found its workers."""
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        try:
            return await asyncio.wait_for(ask(port), deadline - time.monotonic())
        except OSError as error:
            if time.monotonic() + 2 > deadline:
                raise RuntimeError(f"{name} has served no request within {START_TIMEOUT:g} s: {error!r}") from None
        await asyncio.sleep(1)


async def measure(ways: dict[str, tuple[int, Callable[[], list[int]]]], args: argparse.Namespace) -> None:
    for name, (port, _) in ways.items():
        await wait_for_first_response(name, port)
    rows = []
    for streams in args.streams:
        for what, tokens, unit in (("a token", LENGTH, LENGTH), (f"a request for {SHORT} tokens", SHORT, 1)):
            costs: dict[str, list[float]] = {name: [] for name in ways}
            for _ in range(args.rounds):
                for name, (port, frontends) in ways.items():
                    costs[name].append(await burst(port, frontends, streams, tokens) / unit)
            cells = (f"{np.median(each):.0f} ({min(each):.0f}-{max(each):.0f})" for each in costs.values())
            rows.append([streams, what, *cells])
            print(rows[-1], file=sys.stderr, flush=True)
    print(report.markdown(["streams", "CPU time, us", *ways], rows))


@contextlib.contextmanager
def started(args: argparse.Namespace, directory: Path) -> Iterator[dict[str, tuple[int, Callable[[], list[int]]]]]:
    """The port of each way, and what finds the processes whose time counts."""
    with contextlib.ExitStack() as stack:
        ways = {}
        for place, (name, stock) in enumerate({"SGLang": True, "ours": False}.items()):
            server = StandIn(args.model, args.port + place, directory / name, args.frontends, stock)
            stack.enter_context(server).wait_ready()
            ways[name] = args.port + place, server.frontends
        if args.router is not None:
            server_port, port = args.port + 2, args.port + 3
            command = [sys.executable, str(ROOT / "benchmark/plain_stand_in.py"), str(server_port), str(args.model)]
            stack.enter_context(Launch(command, directory / "stand-in"))
            for name, mode in (("sglang-router", ""), ("relay mode", "relay"), ("token mode", "token")):
                router = stack.enter_context(Router(port, server_port, directory / name, mode, args.router))
                ways[name] = port, router.frontends
                port += 1
        yield ways


def run(args: argparse.Namespace, directory: Path) -> None:
    with started(args, directory) as ways:
        asyncio.run(measure(ways, args))


# ---- what a carried record costs


async def measure_records(setups: dict[str, tuple[Router, Pod]], args: argparse.Namespace) -> None:
    for name, (router, _) in setups.items():
        await wait_for_first_response(name, router.port)
    rows = []
    for streams in args.streams:
        costs: dict[str, dict[str, list[float]]] = {"router": {}, "pod's frontend": {}}
        for _ in range(args.rounds):
            for name, (router, pod) in setups.items():
                pod_pids = serving(pod.frontends)
                before = sum(map(cpu_seconds, pod_pids))
                of_router = await burst(router.port, router.frontends, streams, LENGTH)
                of_pod = 1e6 * (sum(map(cpu_seconds, pod_pids)) - before) / streams
                for process, cost in zip(costs.values(), (of_router, of_pod), strict=True):
                    process.setdefault(name, []).append(cost / LENGTH)
        for process, by_setup in costs.items():
            baseline, recorded = by_setup.values()
            medians = (f"{np.median(each):.1f}" for each in (baseline, recorded))
            rows.append([streams, process, *medians, report.ratio_over_starts(recorded, baseline)])
            print(rows[-1], file=sys.stderr, flush=True)
    print(report.markdown(["streams", "CPU time for a token, us", *setups, "ratio"], rows))


def run_with_records(args: argparse.Namespace, directory: Path) -> None:
    """Two pods, each behind its own router in relay mode."""
    with contextlib.ExitStack() as stack:
        setups = {}
        for place, (name, has_key) in enumerate({"without a record": False, "with a record": True}.items()):
            port = args.port + 2 * place
            pod = stack.enter_context(Pod(args.model, port, directory / f"pod{place}", has_key))
            pod.wait_ready()
            if bool(httpx.get(f"{pod.url}/server_info", timeout=START_TIMEOUT).json()[OFFER_FIELD]) != has_key:
                raise RuntimeError(f"the pod {name} is not what its name says")
            router = stack.enter_context(Router(port + 1, port, directory / f"router{place}", "relay", ""))
            setups[name] = router, pod
        asyncio.run(measure_records(setups, args))
