"""Sends open-loop load to a system, kills one replica, and records what the clients saw."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.verify.load.retrying_client import IDLE_TIMEOUT_S, RequestRecord, RequestSpec, send_with_retries
from sglang_kevlar.verify.load.streams import Stream
from sglang_kevlar.verify.systems import System

POLL_INTERVAL_S = 0.1


@dataclass(frozen=True)
class Kill:
    #: CLOCK_MONOTONIC seconds.
    at: float
    #: Seconds until the kill was detected. None if the system does not report it.
    detected_after: float | None
    #: Seconds until the killed replica was ready again. None if the run ended first.
    recovered_after: float | None


@dataclass(frozen=True)
class LoadResult:
    #: When the load began, in CLOCK_MONOTONIC seconds.
    began: float
    records: list[RequestRecord]
    #: None in a failure-free run.
    kill: Kill | None


async def run_load(
    system: System,
    specs: Sequence[RequestSpec],
    arrivals: Sequence[float],
    kill_at: float | None,
    drain_timeout_s: float,
    idle_timeout_s: float = IDLE_TIMEOUT_S,
    stream_class: type[Stream] = Stream,
    inject: Callable[[], None] | None = None,
) -> LoadResult:
    """Send each request at its arrival time, whether or not earlier requests have finished.

    Args:
        arrivals: For each of ``specs``, the seconds since the load began.
        kill_at: Seconds until the kill, which then waits for a response that is mid-stream. None: no kill.
        drain_timeout_s: How long after the last arrival clients still retry, and the killed replica may recover.
        idle_timeout_s: A client abandons an attempt that has had no event for this long.
        inject: Another fault in place of the kill.
    """
    began = time.monotonic()
    deadline = began + max(arrivals) + drain_timeout_s
    records = [
        RequestRecord(number, spec, began + at) for number, (spec, at) in enumerate(zip(specs, arrivals, strict=True))
    ]
    async with client_session() as session:

        async def send(record: RequestRecord) -> None:
            await asyncio.sleep(record.arrived - time.monotonic())
            await send_with_retries(session, system.next_url, record, deadline, stream_class, idle_timeout_s)

        clients = asyncio.gather(*map(send, records))
        kill = None
        try:
            if kill_at is not None:
                await asyncio.sleep(kill_at)
                # At a low request rate, a kill at a fixed time would often hit an idle system.
                while not clients.done() and not any(map(_is_mid_stream, records)):
                    await asyncio.sleep(POLL_INTERVAL_S / 10)
                kill = await _fail(system, inject or system.kill, deadline)
            await clients
        finally:
            clients.cancel()
            await asyncio.gather(clients, return_exceptions=True)
    return LoadResult(began, records, kill)


def _is_mid_stream(record: RequestRecord) -> bool:
    """Whether the request is in the first half of its output, so that it still runs when the signal arrives."""
    if record.finished is not None or not record.attempts:
        return False
    return 0 < len(record.attempts[-1].token_times()) <= record.spec.new_tokens / 2


async def _fail(system: System, inject: Callable[[], None], deadline: float) -> Kill:
    """Inject a fault, and wait until the replica has recovered or the deadline has passed."""
    await asyncio.to_thread(inject)
    at, wall_clock = time.monotonic(), time.time()
    recovered_after = None
    while recovered_after is None and time.monotonic() < deadline:
        await asyncio.sleep(POLL_INTERVAL_S)
        if await asyncio.to_thread(system.has_recovered):
            recovered_after = time.monotonic() - at
    detected_at = await asyncio.to_thread(system.detected_at)
    return Kill(at, None if detected_at is None else max(0.0, detected_at - wall_clock), recovered_after)


async def run_in_batches(url: str, specs: Sequence[RequestSpec], batch_size: int, timeout_s: float) -> list[Stream]:
    """Run requests that are not measured. Raises RuntimeError if one fails, TimeoutError if a batch takes too long."""
    streams: list[Stream] = []
    async with client_session() as session:
        for start in range(0, len(specs), batch_size):
            batch = [Stream(request_body(spec.prompt, spec.new_tokens)) for spec in specs[start : start + batch_size]]
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*(stream.run(session, url) for stream in batch))
            if errors := [stream.error for stream in batch if stream.error]:
                raise RuntimeError(f"a request failed before the measurement began: {errors[0]}")
            streams += batch
    return streams
