"""One run of a trace under one rule, in virtual time."""

from __future__ import annotations

import asyncio
import selectors
import statistics
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from placement.baselines import Baseline, CacheAware, Dynamo, RoundRobin, Smg
from placement.engine import STORE_POOLS, Engine, Gpu, Job, RadixCache
from placement.frontend import Frontend
from placement.traces import TRACE_BLOCK, Row, by_client
from sglang_kevlar.core import clock
from sglang_kevlar.router.workers.sibling_holders import SiblingHolders

OURS = "SGLang-Kevlar"
BASELINES = {"round robin": RoundRobin, "sglang-router": CacheAware, "smg": Smg, "Dynamo's cost": Dynamo}
RULES = (*BASELINES, OURS)
#: one of `RULES`, or the constructor of another baseline
Rule = str | Callable[[Random], Baseline]
#: A replica that is killed returns after this long, with an empty KV pool.
OUTAGE_S = 60.0
#: A run that takes longer has lost a request.
MAX_RUN_S = 1e5


class Deployment(NamedTuple):
    #: one for each replica
    gpus: Sequence[Gpu]
    #: Each request goes to a random one, under every rule.
    routers: int = 1
    is_relay: bool = False
    #: whether each replica sends its KV to the store of the next one, under every rule
    has_stores: bool = False
    #: After a third of the requests, the last ``added`` replicas start, and the first ``killed`` crash in turn.
    added: int = 0
    killed: int = 0
    #: With ``is_relay``: the replicas are sibling pods. Each has its KV in its own store and in that of the next one,
    #: and loses its store when it is killed.
    has_siblings: bool = False
    #: whether the routers treat those pods like any other workers
    ignores_holders: bool = False
    #: the size of a store, in KV pools
    store_pools: int = STORE_POOLS

    @property
    def is_steady(self) -> bool:
        """Whether one router has the same replicas throughout."""
        return self.routers == 1 and not self.added and not self.killed


class Result(NamedTuple):
    latency_s: float
    ttft_s: float
    ttft_p99_s: float
    cached_share: float

    @classmethod
    def of(cls, jobs: Sequence[Job]) -> Result:
        ttfts = sorted(job.first_token_at - job.arrived_at for job in jobs)
        return cls(
            statistics.fmean(job.ended_at - job.arrived_at for job in jobs),
            statistics.fmean(ttfts),
            ttfts[int(0.99 * len(ttfts))],
            sum(job.cached_tokens for job in jobs) / sum(job.row.prompt_tokens for job in jobs),
        )


class _VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer instead of waiting for it."""

    def __init__(self) -> None:
        self._now = 0.0
        selector = selectors.DefaultSelector()
        selector.select = self._skip
        super().__init__(selector)
        self._clock_resolution = 1e-6

    def time(self) -> float:
        return self._now

    def _skip(self, timeout: float) -> list[Any]:
        self._now += timeout
        return []


class _Run:
    """The engines, routers and clients."""

    def __init__(self, rows: Sequence[Row], rule: Rule, deployment: Deployment, seed: int) -> None:
        self.jobs: list[Job] = []
        self._rows = rows
        self._deployment = deployment
        self._chance = Random(f"run {seed}")  # with the numbers of the traffic, each document would have one router
        self._loop = asyncio.get_running_loop()
        self._engines: dict[int, Engine] = {}
        self._partners: dict[int, int] = {}
        self._stores = [RadixCache(deployment.store_pools * gpu.pool_tokens) for gpu in deployment.gpus]
        self._routers = [self._new_router(rule) for _ in range(deployment.routers)]

    def _new_router(self, rule: Rule) -> Baseline | Frontend:
        deployment = self._deployment
        if rule == OURS:
            frontend = Frontend(len(deployment.gpus), self._partners, deployment.is_relay, deployment.routers > 1)
            if deployment.is_relay and not deployment.ignores_holders:
                frontend.hooks.append(SiblingHolders(frontend.groups))
            return frontend
        return (BASELINES[rule] if isinstance(rule, str) else rule)(self._chance)

    async def run(self) -> None:
        for replica in range(len(self._deployment.gpus) - self._deployment.added):
            self._start(replica)
        await asyncio.sleep(1)  # the replicas join
        await asyncio.gather(*map(self._client, by_client(self._rows)))
        for router in self._routers:
            router.close()

    async def _client(self, rows: list[Row]) -> None:
        began_at = self._loop.time()
        for row, router in zip(rows, self._chance.choices(self._routers, k=len(rows)), strict=True):
            await asyncio.sleep(max(row.pause_s, began_at + row.at - self._loop.time()))
            job = Job(row, self._loop.time())
            self.jobs.append(job)
            if len(self.jobs) == len(self._rows) // 3:
                self._change_replicas()
            router.submit(job)
            await job.response

    def _change_replicas(self) -> None:
        for replica in range(len(self._engines), len(self._deployment.gpus)):
            self._start(replica)
        for replica in range(self._deployment.killed):
            self._loop.call_later(2 * replica * OUTAGE_S, self._kill, replica)

    def _start(self, replica: int) -> None:
        deployment, gpu = self._deployment, self._deployment.gpus[replica]
        if deployment.has_siblings:
            self._stores[replica] = RadixCache(deployment.store_pools * gpu.pool_tokens)
        store = self._stores[replica] if deployment.has_stores or deployment.has_siblings else None
        engine = self._engines[replica] = Engine(gpu, self._chance, store)
        self._assign_partners()
        for router in self._routers:
            router.add(replica, engine)

    def _kill(self, replica: int) -> None:
        self._engines.pop(replica).kill()
        for router in self._routers:
            router.remove(replica)
        self._assign_partners()
        self._loop.call_later(OUTAGE_S, self._start, replica)

    def _assign_partners(self) -> None:
        ring = sorted(self._engines)
        for replica, partner in zip(ring, ring[1:] + ring[:1], strict=True):
            engine, holder = self._engines[replica], self._engines[partner]
            if self._deployment.has_stores:
                self._partners[replica] = partner
                engine.target_stores = [self._stores[partner]]
            elif self._deployment.has_siblings and engine.holder != holder.server:
                engine.holder = holder.server
                engine.target_stores = [self._stores[replica], self._stores[partner]]
                engine.send_backlog(self._stores[partner])


def replay(rows: Sequence[Row], rule: Rule, deployment: Deployment, seed: int = 0) -> list[Job]:
    """The jobs in the order of their arrival, after all have ended."""
    longest = max(TRACE_BLOCK * len(row.hash_ids) + row.output_tokens for row in rows)
    pool_tokens = min(gpu.pool_tokens for gpu in deployment.gpus)
    if longest > pool_tokens:
        raise ValueError(f"a request has {longest} tokens, and an engine holds {pool_tokens}")
    loop = _VirtualLoop()
    errors: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: errors.append(context))

    async def until_done() -> list[Job]:
        run = _Run(rows, rule, deployment, seed)
        running = asyncio.ensure_future(asyncio.wait_for(run.run(), MAX_RUN_S))
        while not running.done():
            await asyncio.wait([running], timeout=1)
            if errors:
                raise RuntimeError(f"{rule}: {errors[0]['message']}") from errors[0].get("exception")
        running.result()
        return run.jobs

    with patch.object(clock, "monotonic", loop.time), asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(until_done())


def at_load(rows: Sequence[Row], gpus: Sequence[Gpu], load: float) -> list[Row]:
    """Scale the arrival times. At a load of 1, requests arrive as fast as round robin completes a backlog."""
    jobs = replay([row._replace(at=0.0, client=None) for row in rows], "round robin", Deployment(gpus))
    duration_s = (max(job.ended_at for job in jobs) - jobs[0].arrived_at) / load
    return [row._replace(at=duration_s * row.at / rows[-1].at) for row in rows]
