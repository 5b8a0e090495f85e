"""Placement prices the KV in a group's store at the time that its promotion takes."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.core.placement import Cause, Demand, prefill_tokens, prefill_work
from sglang_kevlar.kv.replication.payoff import Speeds


@pytest.mark.parametrize(
    ("info", "tokens"),
    [
        ({"promotion_token_s": Speeds(promotion_s=2e-5).expected_promotion_s(6000)}, 100),
        ({"promotion_token_s": Speeds(promotion_s=6e-4).expected_promotion_s(6000)}, 1000),
        ({"promotion_token_s": Speeds().expected_promotion_s(6000)}, 10),
        ({}, 500),
    ],
    ids=["faster than a prefill", "slower, so the rank recomputes", "too little KV to be timed", "not reported"],
)
def test_stored_tokens_cost_the_time_of_their_promotion(info: dict[str, float], tokens: int) -> None:
    async def script(world: World) -> None:
        await world.ready(0, **info)
        load = world.actor.groups.router.load_of(0)
        load.speed.prefill_token_s = 2e-4
        assert prefill_tokens(Demand(Cause.FAILOVER, 1000, kv_holder=0), load, 0) == pytest.approx(tokens)

    play(script)


def test_a_promotion_costs_no_more_for_each_token_of_a_long_context() -> None:
    async def script(world: World) -> None:
        await world.ready(0, promotion_token_s=1e-5)
        load = world.actor.groups.router.load_of(0)
        assert prefill_work(Demand(Cause.FAILOVER, 100_000, kv_holder=0), load, 0) == pytest.approx(10_000)

    play(script)


@pytest.mark.parametrize("inherits", [True, False])
def test_a_restarted_group_is_credited_with_its_store_only_if_it_has_kept_it(inherits: bool) -> None:
    async def script(world: World) -> None:
        groups = world.actor.groups
        demand = Demand(Cause.ARRIVAL, 640, blocks=range(10))
        await world.ready(0, 1)
        groups.router.started(1, demand, replicated_to=0)
        world.lose(0)
        await asyncio.sleep(1)
        await world.ready(0, epoch=2, inherits_store=inherits, kv_reuse_tokens={"kv-replication": 20_000})
        load = groups.router.load_of(0)
        assert load.stored.capacity_tokens == 20_000
        assert prefill_tokens(demand, load, 0) == (320 if inherits else 640)
        for weights in ("first", "second"):
            groups.set_weights([groups.channels[0]], weights)
        assert prefill_tokens(demand, load, 0) == 640

    play(script)
