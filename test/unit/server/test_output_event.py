"""`OutputEvent` supports what SGLang does with a request's event: wait, set and clear."""

from __future__ import annotations

import asyncio

from sglang_kevlar.server import output_event
from sglang_kevlar.server.output_event import OutputEvent


async def test_a_waiter_wakes_up_for_each_output() -> None:
    event = OutputEvent()
    event.wait().cancel()  # this waiter's client has disconnected
    waiter = event.wait()
    assert not waiter.done()
    event.set()
    event.set()
    assert await waiter and event.is_set()
    assert await event.wait(), "output that came before the wait"
    event.clear()
    assert not event.is_set() and not event.wait().done()


async def test_a_burst_of_waiters_is_woken_over_several_loop_iterations() -> None:
    woken = 0

    async def endpoint(event: OutputEvent) -> None:
        nonlocal woken
        await event.wait()
        woken += 1

    events = [OutputEvent() for _ in range(1000)]
    tasks = [asyncio.create_task(endpoint(event)) for event in events]
    await asyncio.sleep(0)
    for event in events:
        event.set()
    for task in tasks[500:700]:
        task.cancel()
    while woken < 800:
        before = woken
        await asyncio.sleep(0)
        assert woken - before <= output_event.MAX_PER_TICK
