"""For a pytest that is paused again and again. Each test lasts until a pause has hit it."""

import asyncio
import time

import pytest


async def time_out_unless_pauses_are_ignored():
    paused = False
    while not paused:
        began = time.monotonic()
        async with asyncio.timeout(0.5):
            for _ in range(3):
                await asyncio.sleep(0.01)
        paused = time.monotonic() - began > 0.9


async def test_in_virtual_time():
    await time_out_unless_pauses_are_ignored()


@pytest.mark.io
async def test_with_io():
    await time_out_unless_pauses_are_ignored()


def test_on_the_wall_clock():
    async def main():
        for _ in range(10):  # a pause may also fall between two timeouts
            await time_out_unless_pauses_are_ignored()

    with pytest.raises(TimeoutError):
        asyncio.run(main())
