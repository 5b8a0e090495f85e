"""The queue of requests that wait for media memory. test_media.py tests it together with that memory."""

from __future__ import annotations

import asyncio

from sglang_kevlar.core.queue_rules import QUEUE_FULL
from sglang_kevlar.server.media_queue import POLL_INTERVAL_S, REFUSALS_PER_POLL, MediaQueue
from sglang_kevlar.server.outcome import RequestOutcome


async def test_one_poll_refuses_a_bounded_number_of_requests_and_later_polls_refuse_the_rest() -> None:
    limit, excess, has_memory = 3, 2 * REFUSALS_PER_POLL + 1, asyncio.Event()
    queue = MediaQueue(lambda _, others: others >= limit, timeout_s=0)
    waits = [asyncio.ensure_future(queue.wait(None, 0, has_memory.is_set)) for _ in range(limit + excess)]
    await asyncio.sleep(POLL_INTERVAL_S / 2)
    refused = []
    for _ in range(4):
        await asyncio.sleep(POLL_INTERVAL_S)
        refused.append(sum(wait.done() for wait in waits))
    assert refused == [REFUSALS_PER_POLL, 2 * REFUSALS_PER_POLL, excess, excess]
    has_memory.set()
    assert await asyncio.gather(*waits) == [None] * limit + [QUEUE_FULL] * excess


async def test_the_queue_limit_refuses_no_request_that_has_waited_for_a_restart() -> None:
    serves, has_memory = asyncio.Event(), asyncio.Event()
    queue = MediaQueue(lambda _, others: serves.is_set() and others >= 2, 0, serves.is_set)
    outcomes = [RequestOutcome() for _ in range(6)]
    held = [asyncio.ensure_future(queue.wait(outcome, 0, has_memory.is_set)) for outcome in outcomes]
    await asyncio.sleep(2 * POLL_INTERVAL_S)
    serves.set()
    assert await queue.wait(None, 0, has_memory.is_set) == QUEUE_FULL
    has_memory.set()
    assert await asyncio.gather(*held) == [None] * 6 and all(outcome.was_held for outcome in outcomes)
