"""Group 0 has the configured layout. Group 1 has lost half of its devices, and supports shorter contexts."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.config.plan import KevlarArgs

ARGS = KevlarArgs(worker_groups=2)


async def start(world: World) -> None:
    await world.ready(0, capacity=100_000, max_req_input_len=32_000)
    await world.ready(1, capacity=100_000, max_req_input_len=6000, reduced_layout=[2, 1, 0.5])


def test_load_follows_capacity_and_no_kv_is_replicated_between_layouts():
    async def script(world: World) -> None:
        await start(world)
        for number in range(30):
            world.submit(str(number))
        assert [len(world.requests(group)) for group in (0, 1)] == [20, 10]
        assert [world.plans[group][-1].target for group in (0, 1)] == [None, None]

    play(script, ARGS)


@pytest.mark.parametrize(
    ("prompt", "max_new_tokens", "fits"),
    [(5000, 1000, True), (5000, 1001, False), (10, None, True), (6001, None, False), (10, 31_990, True)],
)
def test_a_new_request_that_fits_only_a_restarting_group_is_held(prompt, max_new_tokens, fits):
    async def script(world: World) -> None:
        await start(world)
        world.lose(0)
        await asyncio.sleep(0.5)
        world.submit(prompt=prompt, max_new_tokens=max_new_tokens)
        await asyncio.sleep(0.01)
        assert len(world.requests(1)) == fits and len(world.actor.dispatcher.hold) == (not fits)

    play(script, ARGS)


def test_a_long_request_waits_for_its_group_to_restart_and_short_ones_pass_it():
    async def script(world: World) -> None:
        await start(world)
        for name in ("long", "longer"):
            world.submit(name, prompt=7000)
        assert not world.requests(1)
        world.lose(0)
        await asyncio.sleep(1)
        world.submit("short")
        assert world.attempt("short").group == 1 and len(world.actor.dispatcher.hold) == 2
        await world.ready(0, epoch=2, max_req_input_len=32_000)
        assert len(world.requests(0)) == 2 and not world.refusals()

    play(script, ARGS)
