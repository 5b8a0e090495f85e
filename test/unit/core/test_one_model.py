"""A response comes from one set of weights, and outdated workers get only what the others cannot start soon."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.weights_identity import Probe
from sglang_kevlar.worker.messages import resume_of

THREE = KevlarArgs(worker_groups=3)


async def workers(w: World, *labels: str, shifts: tuple[float, ...] = (), places: int = 0) -> None:
    """External workers with these labels. ``shifts``: of the first ones' logprobs; the others have no probe."""
    await w.ready(*range(len(labels)), places=places, capacity=1 << 30)
    for known, label in zip(w.known, labels, strict=True):
        known.is_supervised = False
        known.lifecycle.identify(label=label)
    for known, shift in zip(w.known, shifts, strict=False):
        known.lifecycle.identity = replace(known.lifecycle.identity, probe=Probe(((-1 - shift, -2 - shift),)))


async def begin(w: World, stream: bool = True) -> None:
    """Request "a" has a token from group 0."""
    w.submit(stream=stream)
    assert w.attempt().group == 0
    await w.output(0, (w.wire(), [5], "x", None))


async def crash(w: World, group: int) -> None:
    w.lose(group)
    await asyncio.sleep(1)


def marks(w: World, rid: str = "a") -> set[str]:
    return set(w.actor.journal.get(rid).marks)


@pytest.mark.parametrize(("labels", "shifts"), [(("v1", "v2"), ()), (("v1", "v1"), (0, 3))], ids=["label", "probe"])
def test_stream_stays_through_a_drain_and_fails_at_a_crash_if_other_weights_are_left(labels, shifts) -> None:
    async def script(w: World) -> None:
        await workers(w, *labels, shifts=shifts)
        await begin(w)
        w.drain(0, migrates_at=0.0)
        w.actor.route()
        await asyncio.sleep(100)
        assert w.attempt().group == 0
        await crash(w, 0)
        assert [*w.refusals()] == ["a"] and not w.requests(1)

    play(script)


def test_response_of_which_the_client_has_nothing_starts_again_on_other_weights() -> None:
    async def script(w: World) -> None:
        forgotten: list[str] = []
        w.forget_output = forgotten.append
        await workers(w, "v1", "v2")
        await begin(w, stream=False)
        await crash(w, 0)
        assert forgotten == ["a"] and resume_of(w.inputs[1][-1]) is None
        assert w.attempt().group == 1 and not w.actor.journal.get("a").delivered and not marks(w)

    play(script)


def test_held_response_starts_again_when_its_only_replica_returns_with_other_weights() -> None:
    async def script(w: World) -> None:
        await w.ready(0, weights_id="a")
        await begin(w, stream=False)
        await crash(w, 0)
        await w.ready(0, epoch=2, weights_id="b")
        await asyncio.sleep(1)
        assert w.attempt().epoch == 2 and resume_of(w.inputs[0][-1]) is None

    play(script, KevlarArgs(worker_groups=1))


def test_stream_prefers_equal_weights_and_is_marked_only_on_unknown_ones() -> None:
    async def script(w: World) -> None:
        await workers(w, "v1", "v1", "v1", shifts=(0, 0.05, 0))
        await begin(w)
        await crash(w, 0)
        assert w.attempt().group == 2 and not marks(w)
        await crash(w, 2)
        assert w.attempt().group == 1 and marks(w) == {"unknown_weights"}

    play(script, THREE)


def test_unknown_weights_are_no_bridge_to_different_ones() -> None:
    async def script(w: World) -> None:
        await workers(w, "v1", "", "v2")
        await begin(w)
        await crash(w, 0)
        await w.output(1, (w.wire(), [6], "xy", None))
        await crash(w, 1)
        assert [*w.refusals()] == ["a"] and not w.requests(2)

    play(script, THREE)


@pytest.mark.parametrize(("has_new_token", "group"), [(True, 2), (False, 1)])
def test_stream_follows_an_update_of_its_worker_only_with_a_token_of_the_new_weights(has_new_token, group) -> None:
    async def script(w: World) -> None:
        await workers(w, "v1", "v1", "v2")
        await begin(w)
        w.known[0].lifecycle.change_weights("v2")
        if has_new_token:
            await w.output(0, (w.wire(), [6], "y", None))
        await crash(w, 0)
        assert w.attempt().group == group

    play(script, THREE)


def test_prompts_of_a_batch_stay_on_one_version_or_are_marked() -> None:
    async def script(w: World) -> None:
        await workers(w, "v1", "v2")
        call = Call()
        for rid in "abcd":
            call.requests.append(rid)
            w.actor.submit(tokenized(rid, [1, 2]), None, call=call)
        assert len(w.requests(0)) == 4
        await crash(w, 0)
        assert len(w.requests(1)) == 4 and marks(w) == {"unknown_weights"}

    play(script)


# ---- outdated workers ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["cache_aware", "round_robin", "random"])
@pytest.mark.parametrize("outdated", [1, 8, 15])
@pytest.mark.parametrize("requests", [3, 40, 64, 128])
def test_outdated_workers_take_just_the_overflow_and_no_worker_is_overloaded(policy, outdated, requests) -> None:
    """Each step of a rollback by restarts, or of a scale-up whose new pods have the weights of their flags."""
    places = 4

    async def script(w: World) -> None:
        await workers(w, *["v1"] * outdated, *["v2"] * (16 - outdated), places=places)
        for known in w.known[:outdated]:
            known.is_outdated = True
        w.actor.route()
        for number in range(requests):
            w.submit(str(number))
        loads = [len(w.requests(group)) for group in range(16)]
        if requests <= 16 * places:
            assert sum(loads[:outdated]) == max(0, requests - places * (16 - outdated))
        if requests <= 16 * places or policy != "random":
            assert max(loads) <= max(places, requests // 16 + 1)
        for rid in map(str, range(requests)):
            assert marks(w, rid) == ({"outdated_weights"} if w.attempt(rid).group < outdated else set())

    play(script, KevlarArgs(worker_groups=16, policy=policy))


def test_request_that_leaves_an_outdated_worker_before_its_first_token_loses_the_mark() -> None:
    async def script(w: World) -> None:
        await workers(w, "v1", "v2")
        w.known[0].is_outdated = True
        w.drain(1)
        w.actor.route()
        w.submit()
        assert marks(w) == {"outdated_weights"}
        w.drain()
        await crash(w, 0)
        assert w.attempt().group == 1 and not marks(w)

    play(script)


def test_stream_of_a_current_worker_does_not_move_to_an_outdated_one_with_the_same_label() -> None:
    async def script(w: World) -> None:
        await workers(w, "default", "default", shifts=(0, 0.05))
        w.known[1].is_outdated = True
        await begin(w)
        await crash(w, 0)
        assert [*w.refusals()] == ["a"] and not w.requests(1)

    play(script)
