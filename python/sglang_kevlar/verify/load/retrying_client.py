"""A client that retries a failed stream from the beginning, until it has the complete response."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from sglang_kevlar.chaos.client import request_body
from sglang_kevlar.verify.load.streams import Stream

#: The client abandons a stream that has had no event for this long.
IDLE_TIMEOUT_S = 30.0
RETRY_DELAY_S = 0.5


@dataclass(frozen=True)
class RequestSpec:
    prompt: list[int]
    new_tokens: int


@dataclass
class RequestRecord:
    """One request with all its attempts. Times are CLOCK_MONOTONIC seconds."""

    number: int
    spec: RequestSpec
    arrived: float
    attempts: list[Stream] = field(default_factory=list)
    #: How each failed attempt ended.
    failures: list[str] = field(default_factory=list)
    #: When the first attempt failed. None if it did not.
    failed: float | None = None
    #: None if no attempt has completed.
    finished: float | None = None

    @property
    def first_token(self) -> float | None:
        return min(self.token_times(), default=None)

    @property
    def tokens(self) -> list[int]:
        return self.attempts[-1].event(-1).get("output_ids", []) if self.attempts and self.attempts[-1].times else []

    def token_times(self) -> list[float]:
        """The arrival of every token, including the tokens that a retry sent again."""
        return [when for stream in self.attempts for when in stream.token_times()]

    def new_token_times(self) -> list[float]:
        """The first arrival of each position of the response. Tokens that a retry sent again are left out."""
        times: list[float] = []
        for stream in self.attempts:
            times += stream.token_times()[len(times) :]
        return times


async def send_with_retries(
    session: aiohttp.ClientSession,
    url: str | Callable[[], str],
    record: RequestRecord,
    deadline: float,
    stream_of: Callable[[dict[str, Any]], Stream] = Stream,
    idle_timeout_s: float = IDLE_TIMEOUT_S,
) -> None:
    """Fill in ``record``. No attempt starts after ``deadline``. ``stream_of`` makes a stream from a request body."""
    while time.monotonic() < deadline:
        stream = stream_of(request_body(record.spec.prompt, record.spec.new_tokens))
        record.attempts.append(stream)
        target = url() if callable(url) else url
        failure = await _attempt(session, target, stream, record.spec.new_tokens, idle_timeout_s)
        if failure is None:
            record.finished = stream.times[-1]
            return
        record.failures.append(failure)
        record.failed = record.failed or time.monotonic()
        await asyncio.sleep(RETRY_DELAY_S)


async def _attempt(
    session: aiohttp.ClientSession, url: str, stream: Stream, new_tokens: int, idle_timeout_s: float
) -> str | None:
    """How the attempt failed, or None if its response is complete."""
    running = asyncio.create_task(stream.run(session, url))
    try:
        while not running.done():
            await asyncio.wait([running], timeout=1.0)
            last = stream.times[-1] if stream.times else stream.sent
            if not running.done() and time.monotonic() - last > idle_timeout_s:
                return "timed out"
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    if not stream.times:
        return "refused"
    # Count tokens, not events: under load a server may put several tokens into one event.
    if not stream.error and stream.meta_info.get("completion_tokens", 0) >= new_tokens:
        return None
    return "truncated, reported complete" if stream.done else "truncated"
