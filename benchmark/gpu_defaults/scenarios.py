"""The scenarios. Each starts its servers, yields a row for each measurement, and stops the servers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil

import servers
from gpu_defaults.loads import Fault, Timing, Workload, run_through, time_load
from gpu_defaults.verdict import Row
from sglang_kevlar.chaos.processes import Processes, send_command
from sglang_kevlar.chaos.protocol import RaiseCommand
from sglang_kevlar.runtime.processes.port_probe import open_url
from sglang_kevlar.verify.launch import START_TIMEOUT
from sglang_kevlar.verify.systems import wait_until

#: what is timed beside SGLang: the load, the field of `Timing`, and the rounds
OVERHEADS = {
    "ITL, 1 stream": (Workload(1, 512, 128), "itl_s", 4),
    "ITL, 32 streams": (Workload(32, 512, 192), "itl_s", 4),
    "TTFT, 8,000 tokens": (Workload(1, 8000, 2), "ttft_s", 6),
    "TTFT, 32,000 tokens": (Workload(1, 32000, 2), "ttft_s", 4),
    "time for 256 requests on 128 streams": (Workload(128, 1024, 256, requests=2), "total_s", 2),
}
SHORT_CONTEXTS = Workload(16, 1000, 600)
LONG_CONTEXTS = Workload(16, 8000, 1200)
#: the flags of each way to recover a lone replica, beside the default of new processes
RECOVERIES = {
    "warm standby": ("--keep-kv", "on", "--next-epoch", "on"),
    "spare rank": ("--reform", "on", "--spare-ranks", "1"),
    "weight cache daemon": ("--weight-cache-mode", "daemon"),
}
SMALL_POOL_TOKENS = 40_000


@dataclass
class Bench:
    """Starts servers on consecutive ports. A context manager, which stops them."""

    model: Path
    logs: Path
    next_port: int
    on_gpu: bool
    #: whether the loads shrink to a smoke test
    quick: bool

    def __enter__(self) -> Bench:
        self._launches: list[servers.Launch] = []
        return self

    def __exit__(self, *_: object) -> None:
        for launch in self._launches:
            launch.process.terminate()  # all at once, because each takes seconds
        for launch in self._launches:
            launch.__exit__()

    def take_port(self) -> int:
        self.next_port += 1
        return self.next_port - 1

    def start(
        self,
        name: str,
        pool_tokens: int,
        *flags: str,
        groups: int = 1,
        stock: bool = False,
        port: int | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> servers.Server:
        default_flags = ["--max-total-tokens", str(pool_tokens)]
        variables = dict(variables or {})
        if not self.on_gpu:
            default_flags += [*servers.TINY_MODEL_FLAGS, "--next-epoch", "off", "--sleep-on-idle"]
        else:
            # SGLang sizes a pool by the free memory, of which servers that start at the same time take a part.
            default_flags += ["--mem-fraction-static", "0.95"]
        if self.on_gpu and groups > 1:
            default_flags += ["--gpu-id-step", "0"]
            variables["PYTHONOPTIMIZE"] = "1"  # an assertion in SGLang forbids that flag
        where = self.model, port or self.take_port(), self.logs / f"{name.replace(' ', '-')}.log"
        server = servers.Server(
            *where, *flags, groups=groups, stock=stock, variables=variables, default_flags=default_flags
        )
        self._launches.append(server)
        return server

    def start_router(self, *worker_urls: str) -> str:
        port = self.take_port()
        command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", "relay"]
        command += ["--port", str(port), "--worker-urls", *worker_urls]
        self._launches.append(servers.Launch(command, self.logs / "router.log"))
        wait_until(partial(_responds, f"http://127.0.0.1:{port}/readiness"), START_TIMEOUT)
        return f"http://127.0.0.1:{port}"

    def bodies(self, workload: Workload) -> list[dict[str, Any]]:
        if self.quick:
            new_tokens = 8 if workload.new_tokens < SHORT_CONTEXTS.new_tokens else SHORT_CONTEXTS.new_tokens
            workload = workload._replace(streams=min(workload.streams, 4), context_tokens=300, new_tokens=new_tokens)
        return workload.bodies(servers.vocabulary(self.model))

    def through(self, name: str, url: str, workload: Workload, fault: Fault, compares: bool = False) -> Row:
        failover = asyncio.run(run_through(url, self.bodies(workload), fault, compares))
        return {"fault": name, **failover._asdict()}


def _responds(url: str) -> bool:
    with contextlib.suppress(OSError), open_url(url, 5, by_proxy=False):
        return True
    return False


def _busiest(server: servers.Server) -> dict[str, Any]:
    return max(server.status()["groups"], key=lambda group: group["running"])


def _coverage(server: servers.Server) -> float | None:
    """Of the replica that lags most."""
    groups = [] if server.stock else server.status()["groups"]
    return min((group["shadow"]["coverage"] for group in groups if group["running"] and group["shadow"]), default=None)


def _rank_kill(server: servers.Server) -> Fault:
    return Fault(lambda: os.kill(_busiest(server)["pids"]["ranks"][0], signal.SIGKILL), partial(_coverage, server))


def _exception(server: servers.Server) -> Fault:
    def inject() -> None:
        group = _busiest(server)
        endpoint = Processes(group["pids"]["supervisor"]).paths.channel(group["id"], group["epoch"], "chaos0")
        send_command(endpoint, RaiseCommand(on_all_ranks=True))

    return Fault(inject, partial(_coverage, server))


def _pod_kill(pods: list[servers.Server]) -> Fault:
    def inject() -> None:
        launcher = psutil.Process(max(pods, key=lambda pod: _busiest(pod)["running"]).process.pid)
        processes = [launcher, *launcher.children(recursive=True)]
        for number in (signal.SIGSTOP, signal.SIGKILL):  # so that none outlives another, and reacts
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    return Fault(inject, lambda: min(filter(None, map(_coverage, pods)), default=None))


def _alarms(name: str, server: servers.Server, faults: int) -> Row:
    """What the server has reported or switched off, beyond the ``faults`` that were injected."""
    status = server.status()
    alarms = [f"{each['feature']} is off: {each['reason']}" for each in status["features"] if each["cause"]]
    alarms += [f"audit: {each['kind']}" for each in (status["integrity"] or {}).get("findings", [])]
    alarms += [f"smaller batches: {each['flags']}" for each in status["batch_limits"]]
    alarms += [f"replica {each['id']} is slow" for each in status["groups"] if each["slowdown"]]
    if len(status["failovers"]) > faults:
        alarms.append(f"failovers: {[each['cause'] for each in status['failovers']]}")
    return {"server": name, "alarms": alarms, "status": status}


def _side_by_side(bench: Bench, name: str, sides: Mapping[str, servers.Server]) -> Row:
    workload, field, rounds = OVERHEADS[name]
    timings: dict[str, list[Timing]] = {side: [] for side in sides}
    for number in range(1 if bench.quick else rounds):
        for side in sorted(sides, reverse=number % 2 == 1):
            server, bodies = sides[side], bench.bodies(workload)
            load = time_load(server.url, bodies, min(workload.streams, len(bodies)), partial(_coverage, server))
            timings[side].append(asyncio.run(load))
            # Otherwise the next side would share the GPU with this one's last copies.
            wait_until(partial(_has_replicated, server), START_TIMEOUT)
    seconds = {side: [getattr(timing, field) for timing in own] for side, own in timings.items()}
    coverages = [timing.coverage for timing in timings["kevlar"] if timing.coverage is not None]
    return {"overhead": name, **seconds, "coverage": statistics.mean(coverages) if coverages else None}


def _has_replicated(server: servers.Server) -> bool:
    shadow = None if server.stock else server.status()["groups"][0]["shadow"]
    return not shadow or not shadow["lag_tokens"]


def one_replica(bench: Bench) -> Iterator[Row]:
    """Beside unmodified SGLang, and then through an exception and a kill."""
    stock = bench.start("sglang", 200_000, stock=True)
    server = bench.start("one replica", 200_000, "--allow-chaos")
    for each in (stock, server):
        each.wait_ready()
        asyncio.run(time_load(each.url, bench.bodies(Workload(32, 512, 16)), 32, lambda: None))  # warm-up
    for name in OVERHEADS:
        yield _side_by_side(bench, name, {"sglang": stock, "kevlar": server})
    stock.process.terminate()
    yield bench.through("one replica, exception", server.url, SHORT_CONTEXTS, _exception(server))
    yield bench.through("one replica, kill", server.url, SHORT_CONTEXTS, _rank_kill(server))
    yield _alarms("one replica", server, faults=2)


def two_replicas(bench: Bench) -> Iterator[Row]:
    """A replica with 16 long contexts is killed. The survivor is idle, or has as many of its own."""
    server = bench.start("two replicas", 310_000, "--shadow-memory", "24" if bench.on_gpu else "1", groups=2)
    kills = [(is_busy, replicates) for is_busy in (True, False) for replicates in (True, False)]
    for is_busy, replicates in kills:
        server.wait_ready()
        server.post("/flush_cache")
        workload, fault = LONG_CONTEXTS._replace(replicates=replicates), _rank_kill(server)
        if is_busy:
            workload = workload._replace(streams=2 * workload.streams)
        else:
            server.post("/kevlar/groups/1/drain")
            fault = fault._replace(on_streaming=partial(server.post, "/kevlar/groups/1/undrain"))
        name = f"two replicas, kill, {'busy' if is_busy else 'idle'} survivor"
        yield bench.through(name if replicates else f"{name}, no replication", server.url, workload, fault)
    yield _alarms("two replicas", server, faults=len(kills))


def siblings(bench: Bench) -> Iterator[Row]:
    """One of two pods behind the router is killed whole. KV travels between them over TCP, encrypted."""
    ports, key = [bench.take_port(), bench.take_port()], {"SGLANG_KEVLAR_CLUSTER_KEY": secrets.token_hex(20)}
    flags = ["--shadow-transport", "tcp", "--siblings", ",".join(f"127.0.0.1:{port}" for port in ports)]
    pods = [
        bench.start(f"pod {port}", SMALL_POOL_TOKENS, *flags, "--host-label", f"node{port}", port=port, variables=key)
        for port in ports
    ]
    for pod in pods:
        pod.wait_ready()
    wait_until(lambda: all(pod.status()["siblings"]["protection"] == "protected" for pod in pods), START_TIMEOUT)
    url = bench.start_router(*(pod.url for pod in pods))
    yield bench.through("two siblings, kill of a pod", url, SHORT_CONTEXTS, _pod_kill(pods))
    yield from (_alarms("sibling", pod, faults=0) for pod in pods if pod.ready())


def deterministic(bench: Bench) -> Iterator[Row]:
    """With deterministic inference, responses must equal failure-free ones."""
    flags = ["--enable-deterministic-inference"] if bench.on_gpu else []
    server = bench.start("deterministic", SMALL_POOL_TOKENS, *flags, groups=2)
    server.wait_ready()
    yield bench.through("two replicas, kill, deterministic", server.url, SHORT_CONTEXTS, _rank_kill(server), True)
    yield _alarms("deterministic", server, faults=1)


def recovery(method: str, bench: Bench) -> Iterator[Row]:
    """The only rank is killed."""
    server = bench.start(method, SMALL_POOL_TOKENS, *RECOVERIES[method])
    server.wait_ready()
    time.sleep(1)  # until the standby or the spare has been started
    wait_until(lambda: _busiest(server)["next_epoch"] != "starting", START_TIMEOUT)
    yield bench.through(f"one replica, kill, {method}", server.url, SHORT_CONTEXTS, _rank_kill(server))
    yield _alarms(method, server, faults=1)


Scenario = Callable[[Bench], Iterator[Row]]
DEFAULTS: dict[str, Scenario] = {
    "one-replica": one_replica,
    "two-replicas": two_replicas,
    "siblings": siblings,
    "deterministic": deterministic,
}
SCENARIOS = DEFAULTS | {method.replace(" ", "-"): partial(recovery, method) for method in RECOVERIES}
