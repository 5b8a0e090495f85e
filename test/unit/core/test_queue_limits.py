"""SGLang's limits of a queue count the frontend's queue and the schedulers' together."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from kevlar_testing.sim.load_world import PLACES, LoadWorld, play_load

pytestmark = pytest.mark.gate

ENDLESS = 10_000


async def fill(w: LoadWorld, max_queued: int | None = None) -> None:
    w.start(0)
    w.start(1)
    await asyncio.sleep(1)
    for _ in range(2 * PLACES):
        w.ask(ENDLESS, priority=9)
    await asyncio.sleep(1)
    w.actor.groups.queue_rules = w.actor.groups.queue_rules._replace(max_queued=max_queued)


async def ask(w: LoadWorld, count: int, priority: int) -> None:
    for _ in range(count):
        w.ask(ENDLESS, priority=priority)
        await asyncio.sleep(0.01)
    await asyncio.sleep(1)


def waiting(w: LoadWorld) -> Counter[float]:
    """By priority, as the schedulers and the hold queue have them."""
    dispatcher = w.actor.dispatcher
    held = [dispatcher.in_flight[each.rid].priority for each in dispatcher.waiting]
    return Counter([*held, *(job.priority for each in w.schedulers.values() for job in each.queue)])


def errors(w: LoadWorld) -> Counter[tuple[int, str]]:
    return Counter((each.finished_reason["status_code"], each.finished_reason["message"]) for each in w.aborted)


def test_requests_of_three_priorities_all_end_after_one_waiting_timeout(monkeypatch):
    async def script(w: LoadWorld) -> None:
        await fill(w)
        for priority in (6, 2, 1):
            w.ask(ENDLESS, priority=priority)
        await asyncio.sleep(19.5)
        assert len(w.actor.dispatcher.waiting) == 2 and not w.aborted
        await asyncio.sleep(1)
        assert errors(w) == {(503, "Request waiting timeout reached."): 3} and not waiting(w)

    monkeypatch.setenv("SGLANG_REQ_WAITING_TIMEOUT", "20")
    play_load(script)


def test_the_waiting_timeout_ends_no_stream_that_has_begun(monkeypatch):
    async def script(w: LoadWorld) -> None:
        await fill(w)
        w.lose(1)
        await asyncio.sleep(5)
        assert waiting(w) == {9: PLACES} and not w.aborted

    monkeypatch.setenv("SGLANG_REQ_WAITING_TIMEOUT", "2")
    play_load(script)


def test_requests_of_lower_priority_are_refused_once_the_queues_have_their_limit_together():
    async def script(w: LoadWorld) -> None:
        await fill(w, max_queued=10)
        await ask(w, 20, priority=4)
        await ask(w, 24, priority=3)
        assert waiting(w) == {4: 20} and errors(w) == {(503, "The request queue is full."): 24}

    play_load(script)


def test_each_request_of_higher_priority_displaces_one_of_lower_priority_wherever_that_waits():
    async def script(w: LoadWorld) -> None:
        await fill(w, max_queued=10)
        await ask(w, 20, priority=2)
        await ask(w, 4, priority=5)
        assert len(w.actor.dispatcher.waiting)
        await ask(w, 16, priority=5)
        assert waiting(w) == {5: 20} and errors(w) == {
            (503, "The request is aborted by a higher priority request."): 20
        }

    play_load(script)


def test_requests_that_wait_outside_the_core_share_the_limit():
    async def script(w: LoadWorld) -> None:
        await fill(w, max_queued=2)
        sheds = w.actor.dispatcher.sheds
        assert not sheds(3, 3) and sheds(3, 4)
        await ask(w, 2, priority=3)
        assert not sheds(3, 1) and sheds(3, 2) and not w.aborted
        assert not sheds(4, 2) and errors(w) == {(503, "The request is aborted by a higher priority request."): 1}

    play_load(script)
