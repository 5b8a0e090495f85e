"""Which worker groups are asked to restart without backoff while requests wait."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups


def asked(world: World) -> list[int]:
    """The groups to which the real `LocalGroups` would send an urgent order."""
    orders = []
    table = SimpleNamespace(groups=dict(enumerate(world.known)))
    LocalGroups.skip_backoff(SimpleNamespace(table=table, end=orders.append))
    return [order.group for order in orders if order.urgent]


def test_backoff_is_skipped_only_after_delivered_tokens_and_while_no_group_serves():
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit()
        first = world.attempt().group
        await world.output(first, (world.wire(), [5], "a", None))
        world.lose(first)
        await asyncio.sleep(1)
        assert world.groups.urgent_calls == 0
        world.lose(1 - first)  # before it has delivered a token
        await asyncio.sleep(1)
        assert world.groups.urgent_calls > 0 and asked(world) == [first]

    play(script)
