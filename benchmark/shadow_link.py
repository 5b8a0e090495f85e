#!/usr/bin/env python3
"""Measure the bandwidth, lag and CPU cost of a KV cache replication link: see benchmark/README.md.

    python benchmark/shadow_link.py [--quick] [--transports tcp] [--rates 0 1000 100] [--delays 0 10 50]
    python benchmark/shadow_link.py --threads

A rank's sender and store run in separate processes, as on two hosts, without an engine. With --rates or --delays they
run in separate network namespaces (`test/net`) with a shaped link between them, which needs root, ip and tc.
So they do with --threads, which measures the CPU time of each thread of the link, with the blocks of real models.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import secrets
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "test"))

from kevlar_testing.net.hosts import Host, Hosts, unavailable
from kevlar_testing.net.link_faults import Faults
from options import parse_with_quick
from sglang_cpu import torchvision_shim
from sglang_kevlar.config import keys
from sglang_kevlar.kv.replication.link_state import SentSequence

torchvision_shim.install()

from sglang_kevlar.config.plan import KevlarArgs  # noqa: E402
from sglang_kevlar.kv.replication.links import Links  # noqa: E402
from sglang_kevlar.kv.replication.pool_rows import Staged  # noqa: E402
from sglang_kevlar.kv.replication.protocol import SHADOW_VERSION, Layout, ShadowCounters, StoreAddress  # noqa: E402
from sglang_kevlar.kv.replication.sender import ShadowSender  # noqa: E402
from sglang_kevlar.kv.replication.server import Port, ShadowServer  # noqa: E402
from sglang_kevlar.kv.replication.sockets import CONNECTIONS, Network, listen  # noqa: E402
from sglang_kevlar.kv.replication.store import ShadowStore  # noqa: E402
from sglang_kevlar.kv.transport import choose  # noqa: E402


def layout_of(rows: list[int], page_size: int = 1) -> Layout:
    names = dict.fromkeys(("upstream", "model", "shard", "kv_dtype"), "")
    return Layout(version=SHADOW_VERSION, page_size=page_size, block_tokens=max(16, page_size), rows=rows, **names)


#: Of one rank. The first has 8 layers with 2 KV heads of 128 bf16 values, like an eighth of a mid-sized model.
LAYOUTS = {
    "small": layout_of([2 * 128 * 2] * 16),
    "Qwen3.8-27B": layout_of([4 * 256] * 32),
    "GLM-5.3": layout_of([1152 * 64] * 78 + [132 * 64] * 78, 64),
}
#: that a link may use on each side
CORES = 4
STORE_BYTES = 1 << 30
STORE, SOURCE = "store", "source"
#: The share of the link's bandwidth at which the lag is measured.
LOAD = 0.5


def cpu() -> Counter[str]:
    """The CPU seconds of this process's threads, by name."""
    names, used = {str(each.native_id): each.name for each in threading.enumerate()}, Counter[str]()
    for task in Path("/proc/self/task").iterdir():
        name = names.get(task.name) or (task / "comm").read_text().strip()
        used[name] += int((task / "schedstat").read_text().split()[0]) / 1e9
    return used


def store(directory: str, transport_name: str, host: str, layout: Layout) -> None:
    """Run until stdin closes, then print the CPU usage."""
    network = Network(keys.load(f"{directory}/key"))
    transport = choose(transport_name, host)
    ports = [Port(listen(f"ipc://{directory}/store"), [transport])]
    tcp_port = network.bind(host)
    listening = network.listen(tcp_port, layout.block_bytes)
    ports.append(Port(listening, [transport], network.listen_on_extra_ports(listening, tcp_port)))
    held = ShadowStore(STORE_BYTES // layout.block_bytes, layout.block_bytes)
    held.memory.fill(0)  # the first write to a page costs more than the copy itself
    server = ShadowServer(ports, layout, held, ShadowCounters())
    server.start()
    used = cpu()
    print(json.dumps(tcp_port.endpoint), flush=True)
    sys.stdin.readline()
    print(json.dumps(cpu() - used), flush=True)
    os._exit(0)


def source(
    directory: str, transport_name: str, host: str, layout: Layout, endpoint: str, megabytes: int, rate: float
) -> None:
    """Send ``rate`` bytes per second, or as fast as possible if it is 0. Prints the results as one line.

    A parcel's lag is the time from the copy of its KV to the store's acknowledgement.
    """
    network = Network(keys.load(f"{directory}/key"))
    counters = ShadowCounters()
    launch = secrets.token_hex(4)
    lines = Links(KevlarArgs(shadow_transport=transport_name, advertise=host), network)
    sender = ShadowSender(launch, (0, 1, 0), layout, 0.0, lines, counters)
    sender.start()
    sender.retarget(StoreAddress("1", 1, endpoint))
    link = wait_for(lambda: sender.link)
    blocks = megabytes * 10**6 // layout.block_bytes
    rows = torch.from_numpy(np.random.default_rng(0).integers(0, 255, 32 * layout.block_bytes, np.uint8))
    lags: list[float] = []
    acknowledge = link.acknowledge

    def acknowledged(sequence: int, gone: Iterable[bytes]) -> int:
        now = time.monotonic()
        lags.extend(now - sent.at for sent in link.in_flight if sent.sequence <= sequence)
        return acknowledge(sequence, gone)

    link.acknowledge = acknowledged
    started, used, sent = time.monotonic(), cpu(), 0
    while sent < blocks:
        due = blocks if not rate else int((time.monotonic() - started) * rate / layout.block_bytes)
        count = min(32, blocks - sent, sender.free_blocks(), due - sent)
        if count > 0:
            # Each block belongs to another sequence, so that it evicts no block that is still awaited.
            sequence = SentSequence(b"", str(sent), (None, None), layout.block_tokens)
            sequence.runs = False
            sequence.tokens = array("q", [sent] * count * layout.block_tokens)
            sequence.chain.grow_to(sequence.tokens)
            sequence.follow(link)
            sender.queue([(sequence, 0, count)], Staged(rows, layout.rows, row_slots=layout.page_size))
            sent += count
        else:
            time.sleep(0.001)
    wait_for(lambda: sender.waiting_tokens == 0)
    elapsed = time.monotonic() - started
    assert sender.link is link and counters.resyncs == 0, "the link was resynchronized"
    median, p99 = np.percentile(lags, (50, 99)) * 1e3
    print(json.dumps([elapsed, cpu() - used, median, p99]), flush=True)
    os._exit(0)


def wait_for(condition: Any, seconds: float = 300.0) -> Any:
    end = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > end:
            raise TimeoutError
        time.sleep(0.001)
    return value


@dataclass(frozen=True)
class Line:
    #: Mbit/s; 0 is unlimited.
    rate: int
    #: One-way delay in milliseconds. None leaves out the delaying process, which itself limits the bandwidth.
    delay: int | None
    #: whether the ends have network namespaces even if the link is not shaped
    is_between_hosts: bool = False

    @property
    def loopback(self) -> bool:
        return not self.rate and self.delay is None and not self.is_between_hosts

    @property
    def words(self) -> str:
        if self.loopback:
            return "loopback | none"
        return f"{self.rate or 'unlimited'} | {'none' if self.delay is None else self.delay}"

    @contextlib.contextmanager
    def hosts(self) -> Iterator[dict[str, Host | None]]:
        """The hosts at both ends of the link, by role."""
        if self.loopback:
            yield {STORE: None, SOURCE: None}
            return
        with Hosts(STORE, SOURCE, wire=self.delay is not None) as hosts:
            if self.delay:
                hosts.fault(Faults(delay=self.delay / 1e3))
            for host in hosts:
                if self.rate:
                    host.limit(self.rate * 125_000)
            yield {host.name: host for host in hosts}


def address_of(host: Host | None) -> str:
    return "127.0.0.1" if host is None else host.address


def network_of(host: Host | None) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if host is None else host.network()


class Ends:
    """The processes at both ends of a link: this file, run with ``--role``. They are always stopped at the end."""

    def __init__(self, line: Line, stack: contextlib.ExitStack) -> None:
        self._hosts = stack.enter_context(line.hosts())
        self._stack = stack

    def start(self, end: str, role: str, *arguments: object) -> subprocess.Popen[str]:
        host = self._hosts[end]
        process: subprocess.Popen[str] = (subprocess.Popen if host is None else host.popen)(
            [sys.executable, __file__, "--role", role, address_of(host), *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._stack.callback(process.communicate)
        self._stack.callback(process.kill)
        return process


def said(process: subprocess.Popen[str]) -> Any:
    assert process.stdout is not None
    return json.loads(process.stdout.readline())


def measure(transport: str, line: Line, megabytes: int, rate: float = 0.0, model: str = "small") -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        key = Path(directory, "key")
        key.touch(0o600)
        key.write_text(keys.generate())
        ends = Ends(line, stack)
        keeper = ends.start(STORE, "store", directory, transport, model)
        endpoint = said(keeper)
        if transport == "shm":
            endpoint = f"ipc://{directory}/store"
        sending = ends.start(SOURCE, "source", directory, transport, model, endpoint, megabytes, rate)
        elapsed, used, median, p99 = said(sending)
        print("", file=keeper.stdin, flush=True)
        stored = said(keeper)
    return {
        "MB/s": megabytes / elapsed,
        "source": sum(used.values()) / megabytes * 1e3,
        "store": sum(stored.values()) / megabytes * 1e3,
        "threads": {SOURCE: used, STORE: stored},
        "median": median,
        "p99": p99,
    }


def print_threads(megabytes: int, repeats: int) -> None:
    """A thread runs on one core at a time. So the busiest thread limits a link, unless the number of cores does."""
    head = ["blocks of", "side", "sender's or store's thread, MB per CPU second", "each I/O thread, for its part"]
    head += ["their shares of the I/O threads' CPU time, %", f"the link on {CORES} cores, MB/s"]
    print(f"| {' | '.join(head)} |\n|{' --- |' * len(head)}")
    for model in LAYOUTS:
        runs = [measure("tcp", Line(0, None, True), megabytes, model=model)["threads"] for _ in range(repeats)]
        for side, own in (SOURCE, "kevlar-shadow-sender"), (STORE, "kevlar-shadow-server"):
            used = {name: statistics.median(run[side].get(name, 0) for run in runs) for name in runs[0][side]}
            used.pop("MainThread", None)  # it stands for the scheduler
            io = [used.get(f"ZMQbg/IO/{number}", 0) for number in range(CONNECTIONS)]
            assert min(io) > 0.5 * max(io), f"the I/O threads do not share the work: {io}"
            cells = [
                f"{model}, {LAYOUTS[model].block_bytes / 1e6:.2g} MB",
                side,
                f"{megabytes / used[own]:,.0f}",
                "; ".join(f"{megabytes / CONNECTIONS / each:,.0f}" for each in io),
                "; ".join(f"{100 * each / sum(io):.0f}" for each in io),
                f"{megabytes / max(*used.values(), sum(used.values()) / CORES):,.0f}",
            ]
            print(f"| {' | '.join(cells)} |", flush=True)


def plain(line: Line, megabytes: int) -> float:
    """The MB/s of one plain TCP connection over the link."""

    def sink() -> None:
        connection, _ = listening.accept()
        while connection.recv(1 << 20):
            pass
        connection.sendall(b"!")

    with line.hosts() as hosts, contextlib.ExitStack() as stack:
        with network_of(hosts[STORE]):
            listening = stack.enter_context(socket.create_server((address_of(hosts[STORE]), 0)))
        with network_of(hosts[SOURCE]):
            connection = stack.enter_context(socket.create_connection(listening.getsockname()))
        threading.Thread(target=sink, daemon=True).start()
        started = time.monotonic()
        for _ in range(megabytes):
            connection.sendall(bytes(10**6))
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
        return megabytes / (time.monotonic() - started)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--role", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    parser.add_argument("--transports", nargs="+", default=["shm", "tcp"], choices=["shm", "tcp", "mooncake"])
    parser.add_argument("--rates", nargs="+", type=int, default=[0], help="link bandwidths, Mbit/s; 0: unlimited")
    parser.add_argument("--delays", nargs="+", type=int, default=[None], help="one-way link delays, ms")
    parser.add_argument("--threads", action="store_true", help="measure the CPU time of each thread instead")
    parser.add_argument("--repeats", type=int, default=3)
    args = parse_with_quick(parser, repeats=1, transports=["tcp"])
    if args.role:
        play(*args.role)
        return
    repeats = args.repeats
    lines = [Line(rate, delay, args.threads) for rate in args.rates for delay in args.delays]
    if not all(line.loopback for line in lines) and (reason := unavailable(wire=args.delays != [None])):
        sys.exit(reason)
    points = [(name, line) for line in lines for name in args.transports if name != "shm" or line.loopback]
    # SIGTERM must leave no process and no namespace behind.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print(f"load {os.getloadavg()[0]:.1f}, {repeats} runs each; median (min - max)\n")
    if args.threads:
        print_threads(400 if args.quick else 2000, repeats)
        return
    head = ["transport", "link, Mbit/s", "one-way delay, ms", "plain TCP, MB/s", "replication, MB/s"]
    head += ["sender CPU, ms/MB", "store CPU, ms/MB", "lag at half load, ms, p50", "p99"]
    print(f"| {' | '.join(head)} |\n|{' --- |' * len(head)}")
    for transport, line in points:
        megabytes = min(300, line.rate or 300)
        megabytes = megabytes // 10 if args.quick else megabytes
        cells = [[plain(line, megabytes) for _ in range(repeats)]]
        full = [measure(transport, line, megabytes) for _ in range(repeats)]
        speed = sorted(one["MB/s"] for one in full)[repeats // 2]
        # Each measurement imports SGLang at both ends, which is most of a quick run's time.
        half = full if args.quick else [measure(transport, line, megabytes, LOAD * speed * 1e6) for _ in range(repeats)]
        cells += [[one[name] for one in full] for name in ("MB/s", "source", "store")]
        cells += [[one[name] for one in half] for name in ("median", "p99")]
        print(f"| {transport} | {line.words} | {' | '.join(map(spread, cells))} |", flush=True)


def play(role: str, host: str, *rest: str) -> None:
    """Run as one end of a link."""
    match role, rest:
        case "store", (directory, transport, model):
            store(directory, transport, host, LAYOUTS[model])
        case "source", (directory, transport, model, endpoint, megabytes, rate):
            source(directory, transport, host, LAYOUTS[model], endpoint, int(megabytes), float(rate))


def spread(values: list[float]) -> str:
    ordered = sorted(values)
    return f"{ordered[len(ordered) // 2]:.3g} ({ordered[0]:.3g} - {ordered[-1]:.3g})"


if __name__ == "__main__":
    main()
