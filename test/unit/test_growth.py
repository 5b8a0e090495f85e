"""The frontend's work for one message does not grow with the running requests, and grows little with the groups.

The work for sessions, cache salts, resumable streams and shadow partners is checked beside their other tests.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.steps import Steps, exponent, growth
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.weights_name import WeightsName

pytestmark = pytest.mark.gate

ROOM = 1 << 30


def costs_of(requests: int, groups: int = 2) -> dict[str, int]:
    """Lines that run for one token, one new request, one abort and one timer check, beside so many requests."""
    costs: dict[str, int] = {}

    async def script(world: World) -> None:
        await world.ready(*range(groups), capacity=ROOM)
        for number in range(requests):
            world.submit(str(number))
        group = world.attempt("0").group
        await world.output(group, (world.wire("0"), [5], "x", None))
        with Steps() as costs_of_token:
            await world.output(group, (world.wire("0"), [5], "x", None))
        with Steps() as costs_of_request:
            world.submit("one more")
        with Steps() as costs_of_abort:
            world.actor.abort(AbortReq(rid="1"))
        with Steps() as costs_of_look:
            world.actor.dispatcher.poll()
        with Steps() as costs_of_end:
            await world.output(group, (world.wire("0"), [5], "x", LENGTH))
        costs.update(
            token=costs_of_token.count,
            request=costs_of_request.count,
            abort=costs_of_abort.count,
            look=costs_of_look.count,
            end=costs_of_end.count,
        )

    play(script, KevlarArgs(worker_groups=groups))
    return costs


def test_one_request_costs_the_same_beside_ten_thousand_others() -> None:
    few, many = costs_of(100), costs_of(10_000)
    assert {what: round(growth({100: few[what], 10_000: many[what]}), 1) for what in few} == dict.fromkeys(few, 0.0)


def test_with_two_hundred_groups_token_cost_is_constant_and_request_cost_is_linear() -> None:
    few, many = costs_of(20, groups=20), costs_of(20, groups=200)
    grown = {what: growth({20: few[what], 200: many[what]}) for what in few}
    assert grown.pop("request") < 1.05
    assert max(grown.values()) < 0.1, grown


def test_actor_yields_to_the_event_loop_after_each_group_event() -> None:
    async def script(world: World) -> None:
        await world.ready(*range(50))
        for group in range(50):
            world.suspect(group)
        waiting = 50
        while waiting:
            await asyncio.sleep(0)
            assert waiting - world.actor._inbox.qsize() <= 1
            waiting = world.actor._inbox.qsize()

    play(script, KevlarArgs(worker_groups=50))


def test_an_output_does_not_scan_all_streams_for_each_suspect() -> None:
    def message(suspects: int) -> int:
        costs = []

        async def script(world: World) -> None:
            await world.ready(0, capacity=ROOM)
            for number in range(1000 + suspects):
                world.submit(str(number))
            rows = [(world.wire(str(number)), [5], "x", None) for number in range(1000)]
            await world.output(0, *rows)
            for number in range(1000, 1000 + suspects):
                world.actor.dispatcher.in_flight[str(number)].entry.started = True
            await world.ready(1, capacity=ROOM)
            world.lose(0)
            await asyncio.sleep(0.1)
            rows = [(world.wire(str(number)), [5], "x", None) for number in range(1000)]
            await world.output(1, *rows)
            assert len(world.actor.dispatcher.trials) == suspects - 1, "one of them is tried"
            with Steps() as one:
                await world.output(1, (world.wire("0"), [5], "x", None))
            costs.append(one.count)

        play(script, KevlarArgs(worker_groups=2))
        return costs[0]

    assert growth({suspects: message(suspects) for suspects in (20, 200)}) < 0.7


def test_an_output_or_a_new_request_does_not_scan_all_held_requests() -> None:
    """During a rolling update one weight version may have no group, while the other serves."""

    def message(held: int) -> int:
        costs = []

        async def script(world: World) -> None:
            await world.ready(0, 1, capacity=1000)
            journal = world.actor.journal
            world.submit("running")
            journal.other_weights, journal.weights = journal.weights, WeightsName("new")
            for number in range(held - 1):
                world.submit(str(number), prompt=400)
            assert len(world.actor.dispatcher.waiting) == held - 1
            with Steps() as one:
                await world.output(0, (world.wire("running"), [5], "x", None))
                world.submit("one more")
            costs.append(one.count)

        play(script, KevlarArgs(worker_groups=2, hold_queue=held))
        return costs[0]

    assert growth({held: message(held) for held in (20, 2000)}) < 0.1


def test_hold_timeout_check_does_not_scan_all_held_requests() -> None:
    def look(held: int) -> Any:
        queue = HoldQueue(KevlarArgs(hold_queue=held))
        for number in range(held):
            queue.hold(str(number), float(number), redirected=number % 2 == 0)
        return lambda: queue.expired(0.0)

    assert exponent(look, 100, 10_000) < 0.1
