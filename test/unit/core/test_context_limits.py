"""Group 0 supports a long context, and group 1 a short one: it has other GPUs or flags, or has lost devices."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.context_limits import MIN_RETURN_S
from sglang_kevlar.core.drain import RETRY_INTERVAL_S
from sglang_kevlar.core.eligibility import MAX_REFUSALS

ARGS = KevlarArgs(worker_groups=2, hold_timeout=MIN_RETURN_S)
LARGE, SMALL = 32_000, 6000
CANNOT_RESUME = {"type": "abort", "status_code": 503, "message": "it cannot be resumed"}
INVALID = {"type": "abort", "status_code": 400, "message": "this group does not know a field"}


async def start(world: World, **small: Any) -> None:
    await world.ready(0, capacity=100_000, max_req_input_len=LARGE)
    await world.ready(1, capacity=100_000, max_req_input_len=SMALL, **small)


async def drain(world: World, *groups: int) -> None:
    world.drain(*groups, migrates_at=0.0)
    world.actor.route()
    await asyncio.sleep(2 * RETRY_INTERVAL_S)


async def begin_on(world: World, group: int, **fields: Any) -> None:
    """Request "a" has a first token from ``group``."""
    world.drain(*(known.id for known in world.known if known.id != group))
    world.actor.route()
    world.submit(**fields)
    await world.output(group, (world.wire(), [7], "7 ", None))
    await drain(world)


def test_load_follows_capacity_and_no_kv_is_replicated_between_layouts():
    async def script(world: World) -> None:
        await start(world, reduced_layout=[2, 1, 0.5])
        for number in range(30):
            world.submit(str(number))
        assert [len(world.requests(group)) for group in (0, 1)] == [20, 10]
        assert [world.plans[group][-1].target for group in (0, 1)] == [None, None]

    play(script, ARGS)


@pytest.mark.parametrize(
    ("prompt", "max_new_tokens", "fits"),
    [(5000, 1000, True), (5000, 1001, False), (5000, 0, True), (10, None, True), (5000, None, False)],
)
def test_a_request_goes_to_the_small_group_only_if_it_fits(prompt, max_new_tokens, fits):
    async def script(world: World) -> None:
        await world.ready(0, places=1, max_req_input_len=LARGE)
        await world.ready(1, max_req_input_len=SMALL)
        world.submit("ahead", prompt=7000)
        world.submit(prompt=prompt, max_new_tokens=max_new_tokens)
        await asyncio.sleep(5)
        assert world.attempt().group == fits and len(world.requests(1)) == fits

    play(script, ARGS)


@pytest.mark.parametrize(
    ("prompt", "max_new_tokens", "is_held"),
    [(5000, 1000, False), (5000, 1001, True), (5000, None, False), (6001, None, True), (10, 31_990, False)],
)
def test_a_new_request_that_fits_only_a_restarting_group_is_held(prompt, max_new_tokens, is_held):
    async def script(world: World) -> None:
        await start(world)
        world.lose(0)
        await asyncio.sleep(0.5)
        world.submit(prompt=prompt, max_new_tokens=max_new_tokens)
        assert len(world.actor.dispatcher.waiting) == is_held and len(world.requests(1)) == (not is_held)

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
        assert world.attempt("short").group == 1 and len(world.actor.dispatcher.waiting) == 2
        await world.ready(0, epoch=2, max_req_input_len=LARGE)
        assert len(world.requests(0)) == 2 and not world.refusals()

    play(script, ARGS)


def test_a_request_that_fits_only_a_drained_group_gets_503_after_the_hold_timeout():
    async def script(world: World) -> None:
        await start(world)
        await drain(world, 0)
        world.submit(prompt=7000)
        await asyncio.sleep(ARGS.hold_timeout - 1)
        assert not world.refusals()
        await asyncio.sleep(2)
        (refusal,) = (abort.finished_reason for abort in world.aborted)
        assert refusal["status_code"] == 503 and "starting or drained" in refusal["message"]

    play(script, ARGS)


def test_no_request_waits_for_a_larger_standby():
    async def script(world: World) -> None:
        await world.ready(0, max_req_input_len=SMALL)
        await world.ready(1, max_req_input_len=LARGE)
        world.submit(max_new_tokens=20_000)
        assert world.attempt().group == 0

    play(script, KevlarArgs(worker_groups=2, standby_groups=1))


@pytest.mark.parametrize("how", ["returns smaller", "has no devices", "stays away"])
def test_a_held_request_goes_to_the_largest_group_once_no_larger_one_is_due(how):
    async def script(world: World) -> None:
        await start(world)
        world.submit(max_new_tokens=20_000)
        world.lose(0)
        await asyncio.sleep(1)
        limits = world.actor.groups.limits
        assert len(world.actor.dispatcher.waiting) == 1 and limits.max_model_len(1 << 20) == 1 << 20
        if how == "returns smaller":
            await world.ready(0, epoch=2, max_req_input_len=100, reduced_layout=[1, 1, 0.5])
        world.known[0].lifecycle.stays_down = how == "has no devices"
        await asyncio.sleep(MIN_RETURN_S if how == "stays away" else 1)
        assert world.attempt().group == 1 and limits.max_model_len(1 << 20) == SMALL + 6

    play(script, ARGS)


@pytest.mark.parametrize(("max_new_tokens", "group"), [(500, 1), (1001, 0), (None, 0)])
def test_a_drain_leaves_a_stream_where_it_is_if_it_fits_no_other_group(max_new_tokens, group):
    async def script(world: World) -> None:
        await start(world)
        await begin_on(world, 0, prompt=5000, max_new_tokens=max_new_tokens)
        await drain(world, 0)
        assert world.attempt().group == group and len(world.requests(0)) == 1

    play(script, ARGS)


@pytest.mark.parametrize("row", [([], "", CANNOT_RESUME), ([], "", INVALID), ([8], "9 8 ", None)])
def test_a_stream_that_its_target_refuses_returns_to_the_drained_group_and_stays(row):
    async def script(world: World) -> None:
        await world.ready(0, 1)
        await begin_on(world, 0)
        await drain(world, 0)
        assert world.actor.drainer.may_get_streams_back(world.known[0].lifecycle)
        await world.output(1, (world.wire(), *row))
        await asyncio.sleep(10 * RETRY_INTERVAL_S)
        await world.output(0, (world.wire(), [8], "7 8 ", LENGTH))
        assert world.text["a"] == "7 8 " and not world.aborted and len(world.requests(1)) == 1

    play(script, ARGS)


def test_a_refused_stream_tries_only_a_few_other_groups_before_it_returns():
    async def script(world: World) -> None:
        await world.ready(*range(6))
        await begin_on(world, 0)
        await drain(world, 0)
        tried = []
        while group := world.attempt().group:
            tried.append(group)
            await world.output(group, (world.wire(), [], "", CANNOT_RESUME))
        await asyncio.sleep(10 * RETRY_INTERVAL_S)
        assert len({*tried}) == len(tried) == MAX_REFUSALS and world.attempt().group == 0

    play(script, KevlarArgs(worker_groups=6))


@pytest.mark.parametrize("why", ["wrong", "updating", "lost"])
def test_a_refused_stream_never_returns_to_a_group_whose_output_could_be_wrong(why):
    async def script(world: World) -> None:
        await world.ready(0, 1)
        await begin_on(world, 0)
        await drain(world, 0)
        world.known[0].lifecycle.is_updating_weights = why == "updating"
        if why == "wrong":
            world.known[0].drains["audit"] = 0.0
        if why == "lost":
            world.lose(0)
        await world.output(1, (world.wire(), [], "", CANNOT_RESUME))
        assert world.refusals() == {"a": "not_continuable"}

    play(script, ARGS)


def test_a_response_that_outgrows_the_small_group_continues_on_the_large_one():
    async def script(world: World) -> None:
        await start(world)
        await begin_on(world, 1, prompt=SMALL - 1, max_new_tokens=None)
        await world.output(1, (world.wire(), [8], "8 ", LENGTH))
        assert world.text["a"] == "7 "
        await world.output(0, (world.wire(), [8, 9], "7 8 9 ", None))
        assert world.text["a"] == "7 8 9 "

    play(script, ARGS)


def test_a_stream_resumes_on_the_small_group_at_once_and_waits_only_when_it_outgrows_that():
    async def script(world: World) -> None:
        await start(world)
        await begin_on(world, 0, prompt=SMALL - 2, max_new_tokens=20_000)
        world.lose(0)
        await asyncio.sleep(0.01)
        await world.output(1, (world.wire(), [8], "7 8 ", None))
        await world.output(1, (world.wire(), [9], "9 ", LENGTH))
        assert len(world.actor.dispatcher.waiting) == 1
        await world.ready(0, epoch=2, max_req_input_len=LARGE)
        await world.output(0, (world.wire(), [9, 10], "7 8 9 10 ", None))
        assert world.text["a"] == "7 8 9 10 "

    play(script, ARGS)


@pytest.mark.parametrize(
    ("prompt", "max_new_tokens", "is_marked"), [(SMALL - 1, 100, True), (SMALL - 1, 2, False), (3, 100, False)]
)
def test_a_response_is_marked_only_if_the_smaller_pool_has_ended_it(prompt, max_new_tokens, is_marked):
    async def script(world: World) -> None:
        await start(world)
        world.lose(0)
        world.known[0].lifecycle.stays_down = True
        await asyncio.sleep(1)
        world.submit(prompt=prompt, max_new_tokens=max_new_tokens)
        marks = world.actor.journal.get("a").marks
        await world.output(1, (world.wire(), [7, 8], "7 8 ", LENGTH))
        assert world.text["a"] == "7 8 " and (str(SMALL + 6) in marks.get("truncated", "")) == is_marked

    play(script, ARGS)
