"""A burst passes a `PerIterationLimiter` over several iterations of the event loop."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from sglang_kevlar.core.loop_budget import PerIterationLimiter


@pytest.mark.parametrize("left", [0, 300])
async def test_no_loop_iteration_exceeds_the_budget(left) -> None:
    passed: list[int] = []
    gate = PerIterationLimiter(16)

    async def come() -> None:
        async def one(number: int) -> None:
            await gate.passed()
            passed.append(number)

        tasks = [asyncio.create_task(one(number)) for number in range(1000)]
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        for task in tasks[100 : 100 + left]:
            task.cancel()
        seen = len(passed)
        while len(passed) < 1000 - left:
            await asyncio.sleep(0)
            assert len(passed) - seen <= 16
            seen = len(passed)
        assert passed == [number for number in range(1000) if not 100 <= number < 100 + left]

    for _ in range(2):  # the limiter resets in a new event loop
        passed.clear()
        await come()


async def test_actions_within_the_budget_run_at_once() -> None:
    gate = PerIterationLimiter(16)
    for _ in range(5):
        with pytest.raises(StopIteration):
            gate.passed().send(None)


def test_without_an_event_loop_actions_run_at_once() -> None:
    passed: list[int] = []
    gate = PerIterationLimiter(1)
    for number in range(3):
        gate.enter(partial(passed.append, number))
    assert passed == [0, 1, 2]
