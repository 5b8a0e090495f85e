"""The queue of requests that wait for media memory. test_media.py tests it together with that memory."""

from __future__ import annotations

import asyncio

from sglang_kevlar.core.queue_rules import QUEUE_FULL
from sglang_kevlar.server.media_queue import POLL_INTERVAL_S, REFUSALS_PER_POLL, MediaQueue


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
