"""One run of a trace under one rule, in virtual time."""

from __future__ import annotations

import asyncio
import selectors
import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest.mock import patch

from placement.baselines import CacheAware, Dynamo, RoundRobin
from placement.engine import Job
from placement.frontend import Frontend
from placement.traces import Row
from sglang_kevlar.core import clock

OURS = "SGLang-Kevlar"
RULES = {"round robin": RoundRobin, "cache_aware": CacheAware, "Dynamo's cost": Dynamo, OURS: Frontend}
#: A kill comes after this share of the trace, and the replica returns with an empty cache.
KILL_AT_SHARE, OUTAGE_S = 1 / 3, 60.0
#: A request that has not ended this long after the last arrival is lost.
MAX_DRAIN_S = 1e6


class Setting(NamedTuple):
    replicas: int
    #: how many times faster than recorded the requests arrive
    speed: float
    pool_tokens: int
    has_kill: bool = False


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


def replay(rows: Sequence[Row], rule: str, setting: Setting) -> list[Job]:
    loop = _VirtualLoop()
    with patch.object(clock, "monotonic", loop.time), asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(_replay(rows, rule, setting))


async def _replay(rows: Sequence[Row], rule: str, setting: Setting) -> list[Job]:
    loop, system = asyncio.get_running_loop(), RULES[rule](setting.replicas, setting.pool_tokens)
    errors: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    await asyncio.sleep(1)  # the replicas join
    jobs = [Job(row, loop.time() + row.at / setting.speed) for row in rows]
    if setting.has_kill:
        kill_in_s = KILL_AT_SHARE * rows[-1].at / setting.speed
        loop.call_later(kill_in_s, system.kill, 0)
        loop.call_later(kill_in_s + OUTAGE_S, system.restart, 0)
    for job in jobs:
        if job.arrived_at > loop.time():
            await asyncio.sleep(job.arrived_at - loop.time())
        system.submit(job)
    async with asyncio.timeout(MAX_DRAIN_S):
        for job in jobs:
            while job.generated < job.row.output_tokens and not errors:
                await asyncio.sleep(1)
    system.close()
    if errors:
        raise RuntimeError(f"{rule}: {errors[0]['message']}") from errors[0].get("exception")
    return jobs


def saturating_speed(rows: Sequence[Row], replicas: int, pool_tokens: int) -> float:
    """The speed at which requests arrive as fast as round robin completes them when all are queued from the start."""
    jobs = replay(rows, "round robin", Setting(replicas, float("inf"), pool_tokens))
    return rows[-1].at / (max(job.ended_at for job in jobs) - jobs[0].arrived_at)
