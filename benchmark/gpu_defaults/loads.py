"""Clients of the scenarios: a load without a fault, and streams that run through one."""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import aiohttp

from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.verify.load.streams import CompactStream, Stream, random_prompt
from sglang_kevlar.verify.server.scoring import CheckedStream, deviation
from stream_timing import first_token_seconds

READ_TIMEOUT_S = 200.0
#: A fault comes when every stream has so many tokens,
TOKENS_BEFORE_FAULT = 20
#: and when its KV is replicated, or this much later.
MAX_REPLICATION_WAIT_S = 10.0
FULL_COVERAGE = 0.99
#: so many responses are scored after a fault
SCORED_RESPONSES = 3


class Workload(NamedTuple):
    streams: int
    context_tokens: int
    new_tokens: int
    #: how many requests each stream sends in turn; with several, their lengths vary by half around ``new_tokens``
    requests: int = 1
    replicates: bool = True

    def bodies(self, vocabulary: int) -> list[dict[str, Any]]:
        """The prompts are new in each call, and the lengths are the same."""
        prompts, lengths = random.Random(), random.Random(0)
        spread = self.new_tokens // 2 if self.requests > 1 else 0
        bodies = []
        for _ in range(self.streams * self.requests):
            prompt = random_prompt(prompts, self.context_tokens, vocabulary)
            bodies.append(request_body(prompt, self.new_tokens + lengths.randint(-spread, spread)))
            if not self.replicates:
                bodies[-1]["sampling_params"]["custom_params"] = {"kevlar_shadow": False}
        return bodies


class Timing(NamedTuple):
    """Of a load without a fault. TTFT and ITL are medians over the requests."""

    total_s: float
    ttft_s: float
    itl_s: float
    #: the mean share of the running requests' KV that was replicated, once every stream has had its first token
    coverage: float | None


async def time_load(url: str, bodies: Sequence[dict[str, Any]], streams: int, coverage: Callable[[], Any]) -> Timing:
    """``coverage`` blocks, and returns None if there is nothing to report."""
    requests = [CompactStream(body) for body in bodies]
    unsent, samples = iter(requests), []

    async def send_in_turn(session: aiohttp.ClientSession) -> None:
        for request in unsent:
            await request.run(session, url)

    async def sample_coverage() -> None:
        while not all(request.times for request in requests[:streams]):
            await asyncio.sleep(0.1)
        while True:
            await asyncio.sleep(0.5)
            if (sample := await asyncio.to_thread(coverage)) is not None:
                samples.append(sample)

    async with client_session(read_timeout=READ_TIMEOUT_S) as session:
        sampler, began = asyncio.create_task(sample_coverage()), time.monotonic()
        await asyncio.gather(*(send_in_turn(session) for _ in range(streams)))
        total_s = time.monotonic() - began
        sampler.cancel()
    if failed := [request.error for request in requests if request.error]:
        raise RuntimeError(f"{len(failed)} requests failed without a fault: {failed[0]}")
    ttft_s = statistics.median(map(first_token_seconds, requests))
    itl_s = statistics.median(map(_mean_itl_s, requests))
    return Timing(total_s, ttft_s, itl_s, statistics.mean(samples) if samples else None)


def _mean_itl_s(stream: Stream) -> float:
    """Over the second half of the stream, when the prefills of the other streams are over."""
    times = stream.token_times()
    half = times[len(times) // 2 :]
    return (half[-1] - half[0]) / max(1, len(half) - 1)


class Failover(NamedTuple):
    """What clients saw of a fault."""

    lost: list[str]
    resumed: int
    #: of the resumed streams: the median and the maximum of each one's longest ITL
    median_stall_s: float
    max_stall_s: float
    #: just before the fault
    coverage: float | None
    #: of the worst token from the best one, in nats (`verify.server.scoring`)
    deviation: float
    #: how many responses differ from a failure-free run; None if that was not compared
    changed: int | None


class Fault(NamedTuple):
    """All three block."""

    inject: Callable[[], None]
    coverage: Callable[[], float | None]
    #: called when all streams have their first tokens
    on_streaming: Callable[[], object] = lambda: None


async def run_through(url: str, bodies: Sequence[dict[str, Any]], fault: Fault, compares: bool = False) -> Failover:
    """``compares``: run the requests again without the fault, for a server with deterministic inference."""
    streams = [CheckedStream(body) for body in bodies]
    async with client_session(read_timeout=READ_TIMEOUT_S) as session:
        tasks = [asyncio.create_task(stream.run(session, url)) for stream in streams]
        while not all(stream.error or len(stream.result.output) >= TOKENS_BEFORE_FAULT for stream in streams):
            await asyncio.sleep(0.01)
        await asyncio.to_thread(fault.on_streaming)
        coverage = await _coverage_when_replicated(fault, bodies)
        fault_at = time.monotonic()
        await asyncio.to_thread(fault.inject)
        await asyncio.gather(*tasks)
        complete = [stream for stream in streams if not stream.error]
        resumed = [stream for stream in complete if stream.meta_info.get("kevlar", {}).get("redirects")]
        stalls = [_longest_itl_s(stream, fault_at) for stream in resumed] or [0.0]
        scored = resumed[-SCORED_RESPONSES:]
        deviations = [await deviation(session, url, each.body["input_ids"], each.result.output) for each in scored]
        changed = await _count_changed(session, url, complete) if compares else None
    lost = [stream.error[:200] for stream in streams if stream.error]
    worst = max(deviations, default=0.0)
    return Failover(lost, len(resumed), statistics.median(stalls), max(stalls), coverage, worst, changed)


async def _coverage_when_replicated(fault: Fault, bodies: Sequence[dict[str, Any]]) -> float | None:
    if "custom_params" in bodies[0]["sampling_params"]:
        return None
    deadline = time.monotonic() + MAX_REPLICATION_WAIT_S
    while True:
        await asyncio.sleep(0.3)  # the status lags behind the ranks
        coverage = await asyncio.to_thread(fault.coverage)
        if coverage is None or coverage >= FULL_COVERAGE or time.monotonic() > deadline:
            return coverage


def _longest_itl_s(stream: Stream, since: float) -> float:
    return max((end - begin for begin, end in itertools.pairwise(stream.times) if end > since), default=0.0)


async def _count_changed(session: aiohttp.ClientSession, url: str, streams: Sequence[CheckedStream]) -> int:
    # The salt keeps the second run from the first one's KV.
    again = [CheckedStream(stream.body | {"cache_salt": "failure-free"}) for stream in streams]
    await asyncio.gather(*(stream.run(session, url) for stream in again))
    return sum(first.result.output != second.result.output for first, second in zip(streams, again, strict=True))
