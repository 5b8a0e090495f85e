"""After NaN logits a request is retried without cached KV, and the retry's outcome shows the cause."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.resume_state import NON_FINITE_LOGITS


def nan(status: int = 500) -> dict:
    return {"type": "abort", "status_code": status, "message": "not a number", "err_type": NON_FINITE_LOGITS}


async def output(world: World, tokens: list[int], reason: dict | None = None, rid: str = "a") -> int:
    """Send an output of the request, and return the group that sent it."""
    group = world.attempt(rid).group
    await world.output(group, (world.wire(rid), tokens, "", reason))
    return group


def delivered_reasons(world: World) -> list[dict]:
    rows = [row for batch in world.batches for row in zip(batch.rids, batch.finished_reasons, strict=True)]
    return [reason for rid, reason in rows if rid == "a" and reason]


@pytest.mark.parametrize("groups", [1, 2])
def test_a_retry_that_succeeds_discards_the_kv_once_for_all_requests(groups):
    async def script(world: World) -> None:
        await world.ready(*range(groups))
        for rid in "ab":
            world.submit(rid, cache_salt="tenant")
            await output(world, [5], rid=rid)
            failed_on = await output(world, [], nan(), rid)
            assert (world.attempt(rid).group != failed_on) is (groups > 1)
        salts = [message.cache_salt for inputs in world.inputs.values() for message in inputs[1:] if message.rid]
        assert len(set(salts) - {"tenant"}) == 2 and not world.discards
        for rid in "ab":
            await output(world, [6], LENGTH, rid)
            await asyncio.sleep(10)
        assert len(world.discards) == 1 and world.errors == [] and delivered_reasons(world) == [LENGTH]

    play(script, KevlarArgs(worker_groups=groups))


@pytest.mark.parametrize(("status", "err_type"), [(400, "BadRequestError"), (500, "InternalServerError")])
def test_request_that_fails_again_is_blamed_and_no_kv_is_discarded(status, err_type):
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit()
        await output(world, [5, 6], nan(status))
        await output(world, [5])  # a token before the failed position proves nothing
        await output(world, [6], nan(status))
        assert delivered_reasons(world) == [nan(status) | {"err_type": err_type}]
        assert not world.discards and not world.errors

    play(script)


def test_retry_that_samples_other_tokens_discards_no_kv():
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit()
        await output(world, [5, 6], nan())
        await output(world, [5, 7, 8], LENGTH)
        assert delivered_reasons(world) == [LENGTH] and not world.discards

    play(script)


def test_a_request_that_cannot_be_retried_is_not_blamed():
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit(input_embeds=[[0.0]])
        await output(world, [5])
        await output(world, [], nan(400))
        assert [reason["status_code"] for reason in delivered_reasons(world)] == [500] and not world.discards

    play(script)


def test_recurring_kv_corruption_is_discarded_with_backoff_and_counts_against_the_group():
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit(max_new_tokens=100)
        waits = []
        for count in range(1, 5):
            await output(world, [], nan())
            await output(world, [5])
            proven_at = world.loop.time()
            await asyncio.sleep(10)
            waits.append(round(world.discards[count - 1] - proven_at))
        assert waits == [0, 2, 4, 8] and len(world.errors) == 3
        await output(world, [5], LENGTH)

    play(script)
