"""Streams that run beside a measurement, and the latencies that the benchmarks compute from a stream."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import aiohttp

from sglang_kevlar.verify.load.retrying_client import RequestRecord
from sglang_kevlar.verify.load.streams import Stream


class Load:
    """Streams that run in the background. Leaving the context disconnects the unfinished streams."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session = session
        self._url = url
        self.streams: list[Stream] = []
        self._tasks: list[asyncio.Task[Stream]] = []

    def start(self, body: dict[str, Any]) -> Stream:
        stream = Stream(body)
        self.streams.append(stream)
        self._tasks.append(asyncio.create_task(stream.run(self._session, self._url)))
        return stream

    async def wait_for_tokens(self, tokens: int, timeout: float = 60.0) -> None:
        """Wait until every stream has ``tokens``. Raises TimeoutError, or RuntimeError if a stream fails first."""
        async with asyncio.timeout(timeout):
            while any(len(stream.times) < tokens for stream in self.streams):
                if ended := [stream.error for stream in self.streams if stream.error]:
                    raise RuntimeError(f"a stream ended early: {ended[0]}")
                await asyncio.sleep(0.01)

    async def wait_for_progress(self, timeout: float = 120.0) -> None:
        """Wait until every stream has received further tokens, or has ended. Raises TimeoutError."""
        wanted = [len(stream.times) + 2 for stream in self.streams]
        async with asyncio.timeout(timeout):
            for stream, task, tokens in zip(self.streams, self._tasks, wanted, strict=True):
                while len(stream.times) < tokens and not task.done():
                    await asyncio.sleep(0.01)

    async def finished(self, timeout: float = 120.0) -> None:
        """Wait until every stream has ended."""
        async with asyncio.timeout(timeout):
            await asyncio.gather(*self._tasks)

    async def __aenter__(self) -> Load:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def first_token_seconds(stream: Stream) -> float:
    """The TTFT."""
    return stream.times[0] - stream.sent


def first_token_seconds_of_batch(stream: Stream) -> dict[int, float]:
    """The TTFT of every prompt of a batch, by its index."""
    first: dict[int, float] = {}
    for position, at in enumerate(stream.times):
        first.setdefault(stream.event(position).get("index", 0), at - stream.sent)
    return first


def longest_wait(record: RequestRecord, after: float) -> float | None:
    """The longest wait for a new token from ``after`` on. None if the response never completed."""
    if record.finished is None:
        return None
    times = [after, *(when for when in record.new_token_times() if when > after)]
    return max((end - begin for begin, end in itertools.pairwise(times)), default=0.0)
