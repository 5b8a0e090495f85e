"""The failover actor: which requests are held, admitted and aborted."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    tokenized,
)
from kevlar_testing.fakes.lifecycles import begin
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dispatcher import ABORTS_PER_ITERATION
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady, GroupTrusted
from sglang_kevlar.server.outcome import RequestOutcome

# ---- holding


def test_full_hold_queue_refuses_a_request_after_submit_returns():
    async def script(w: World) -> None:
        outcome = RequestOutcome()
        for rid in "ab":
            w.submit(rid)
        w.submit("c", outcome=outcome)
        assert not w.aborted  # SGLang is not done with the request yet
        await asyncio.sleep(0)
        assert w.refusals() == {"c": "queue_full"}
        assert (outcome.failure.status, outcome.failure.retry_after) == (503, RETRY_AFTER_S)
        assert "c" in outcome.failure.message and len(w.actor.dispatcher.waiting) == 2

    play(script)


def test_admitted_batch_is_held_completely_beyond_the_queue_limit():
    async def script(w: World) -> None:
        batch, late = Call(), Call()
        for call, rid in [(batch, "a"), (batch, "b"), (batch, "c"), (late, "d")]:
            w.actor.submit(tokenized(rid, [1]), RequestOutcome(), None, call)
            call.requests.append(rid)
        await asyncio.sleep(0.01)
        assert w.refusals() == {"d": "queue_full"} and len(w.actor.dispatcher.waiting) == 3

    play(script)


@pytest.mark.parametrize("noise", [False, True])
def test_held_request_is_refused_after_the_hold_timeout(noise):
    async def script(w: World) -> None:
        await asyncio.sleep(3)  # the actor has been waiting for events before
        outcome = RequestOutcome()
        w.submit(outcome=outcome)
        for _ in range(100):
            if noise:  # events arrive faster than the actor checks the time
                w.actor.on_event(GroupTrusted(1, 7))
            await asyncio.sleep(0.11)
        assert w.refusals() == {"a": "no_group"}
        assert outcome.failure.status == 503 and outcome.failure.retry_after and not len(w.actor.dispatcher.waiting)

    play(script)


@pytest.mark.parametrize("is_drained", [False, True], ids=["down", "drained"])
def test_with_a_group_out_new_requests_queue_in_the_other_as_in_sglang(is_drained):
    async def script(w: World) -> None:
        w.drain(*[1] * is_drained)
        await w.ready(*range(1 + is_drained), capacity=60, places=1)
        for rid in "abcd":
            w.submit(rid, prompt=30, max_new_tokens=10)
        assert w.requests(0) == [*map(w.wire, "abcd")] and not len(w.actor.dispatcher.waiting)

    play(script)


def test_idle_group_takes_a_request_larger_than_its_capacity():
    async def script(w: World) -> None:
        await w.ready(0, capacity=20)
        w.submit("a", prompt=30)
        assert w.requests(0) == [w.wire()]

    play(script)


def test_held_requests_go_to_the_first_group_in_order_even_beyond_its_capacity():
    async def script(w: World) -> None:
        for rid, prompt in (("a", 40), ("b", 40), ("c", 40), ("d", 5)):
            w.submit(rid, prompt=prompt, max_new_tokens=10)
        w.actor.abort(AbortReq(rid="a"))  # the request at the head of the queue leaves
        await w.ready(0, capacity=60)
        assert w.requests(0) == [*map(w.wire, "bcd")]

    play(script, KevlarArgs(worker_groups=2))


# ---- aborts


def test_refusal_aborts_only_the_sibling_requests():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        batch, others = RequestOutcome(), RequestOutcome()
        for rid, outcome in (("a", batch), ("b", others), ("c", batch), ("d", None)):
            w.submit(rid, outcome=outcome, return_hidden_states=rid == "a")
        group = w.attempt("a").group
        await w.output(group, (w.wire("a"), [1], "x", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        assert w.refusals() == {"a": "not_continuable"}
        asked = {rid for rid, request in w.actor.dispatcher.in_flight.items() if request.abort_requested}
        assert asked | {abort.rid for abort in w.aborted} == {"a", "c"}
        for rid in list(w.actor.dispatcher.in_flight):
            await w.output(w.attempt(rid).group, (w.wire(rid), [1], "x", LENGTH))
        assert not w.actor.dispatcher.in_flight and not batch.rids and not others.rids

    play(script)


def test_refusal_of_a_large_batch_yields_to_the_event_loop():
    async def script(w: World) -> None:
        await w.ready(0, capacity=1 << 30)
        outcome = RequestOutcome()
        for number in range(1000):
            w.submit(str(number), outcome=outcome)
        aborts = w.inputs[0]
        del aborts[:]
        w.actor.dispatcher.refuse(w.actor.dispatcher.in_flight["5"], Failure(500, "no", "poison"))
        seen = 0
        while len(aborts) < 999:
            assert len(aborts) - seen <= ABORTS_PER_ITERATION
            seen = len(aborts)
            await asyncio.sleep(0)

    play(script)


def test_aborted_held_request_is_never_dispatched():
    async def script(w: World) -> None:
        w.submit()
        w.actor.abort(AbortReq(rid="a", abort_message="bye"))
        await w.ready(0)
        assert [(abort.rid, abort.abort_message) for abort in w.aborted] == [("a", "bye")]
        assert w.requests(0) == [] and not w.actor.dispatcher.in_flight
        w.actor.abort(AbortReq(rid="a"))
        w.actor.abort(AbortReq(rid="unknown"))

    play(script)


@pytest.mark.parametrize("aborted", [True, False])
def test_held_requests_are_ended_over_several_loop_iterations(aborted):
    async def script(w: World) -> None:
        held = w.actor.dispatcher.in_flight
        for number in range(1000):
            w.submit(str(number))
        if aborted:
            w.actor.abort(AbortReq(abort_all=True))
        else:
            asyncio.get_running_loop().now += 10
            w.actor.dispatcher.poll()
        left = 1000
        while left:
            assert left - len(held) <= ABORTS_PER_ITERATION
            left = len(held)
            await asyncio.sleep(0)

    play(script, KevlarArgs(worker_groups=1, hold_queue=1000, hold_timeout=5))


def test_aborted_request_is_not_migrated():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        group = w.attempt().group
        w.actor.abort(AbortReq(rid="a"))
        w.lose(group)
        await asyncio.sleep(0.01)
        assert [abort.rid for abort in w.aborted] == ["a"] and w.requests(1 - group) == []

    play(script)


def test_abort_all_reaches_groups_that_serve_and_the_hold_queue():
    async def script(w: World) -> None:
        await w.ready(0, capacity=20)
        w.submit("a")
        w.drain(0)
        w.actor.route()
        w.submit("b")
        assert "b" in w.actor.dispatcher.waiting
        w.actor.on_event(GroupReady(begin(w.known[1], 1), InitInfo()))
        await asyncio.sleep(0.05)
        w.actor.groups.channels[1].full = True  # not connected yet: nothing can be sent
        w.actor.abort(AbortReq(abort_all=True))
        w.actor.groups.channels[1].full = False
        await asyncio.sleep(0.01)
        assert w.inputs[0][-1].abort_all and [abort.rid for abort in w.aborted] == ["b"]
        assert not w.killed

    play(script)
