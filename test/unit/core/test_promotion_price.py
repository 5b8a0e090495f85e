"""Placement prices the KV in a group's store at the speed that the group has measured."""

from __future__ import annotations

import pytest

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.core.group_messages import PROMOTION_SHARE
from sglang_kevlar.core.placement import Cause, Demand, prefill_tokens
from sglang_kevlar.kv.replication.payoff import Speeds


@pytest.mark.parametrize(
    ("speeds", "tokens"),
    [(Speeds(1e-5, 1e-4), 100), (Speeds(3e-4, 1e-4), 1000), (Speeds(), 500)],
    ids=["faster than a prefill", "slower, so the rank recomputes", "not measured"],
)
def test_stored_tokens_cost_the_measured_share_of_a_prefill(speeds: Speeds, tokens: int) -> None:
    async def script(world: World) -> None:
        await world.ready(0, **{PROMOTION_SHARE: speeds.promotion_share})
        load = world.actor.groups.router.load_of(0)
        assert prefill_tokens(Demand(Cause.FAILOVER, 1000, kv_holder=0), load, 0) == pytest.approx(tokens)

    play(script)
