"""A request whose LoRA adapter is missing in its group tries the other groups, and then fails with the cause."""

from __future__ import annotations

import asyncio

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.worker.messages import MISSING_ADAPTER


async def reject(world: World) -> int:
    """Let the request's group reject the request. Returns that group."""
    group = world.attempt().group
    reason = {"type": "abort", "status_code": 400, "message": "its files are gone", "err_type": MISSING_ADAPTER}
    world.actor.groups.channels[group].put(AbortReq(rid=world.wire(), finished_reason=reason))
    await asyncio.sleep(0.01)
    return group


def test_a_full_group_with_the_adapter_serves_the_request_and_no_group_is_blamed():
    async def script(world: World) -> None:
        await world.ready(0)
        await world.ready(1, capacity=1)
        world.submit()
        assert await reject(world) == 0 and world.attempt().group == 1
        await world.output(1, (world.wire(), [5], "text", LENGTH))
        assert world.text["a"] == "text" and not (world.aborted or world.errors or world.killed)

    play(script, KevlarArgs(worker_groups=2))


def test_the_client_gets_the_cause_after_each_group_was_tried_once():
    async def script(world: World) -> None:
        await world.ready(0, 1, 2)
        world.submit()
        assert {await reject(world) for _ in range(3)} == {0, 1, 2}
        assert [abort.finished_reason["message"] for abort in world.aborted] == ["its files are gone"]
        assert not world.actor.dispatcher.in_flight

    play(script, KevlarArgs(worker_groups=3))
