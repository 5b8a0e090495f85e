"""A failed request is retried on another group, which shows whether the first group or the request is the cause."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_messages import GroupReportMessage, ProcessRef
from sglang_kevlar.core.membership import GroupMembership
from sglang_kevlar.server.output_processor import SKIPPED_RID

INTERNAL = {"type": "abort", "status_code": 500, "message": "Grammar accept_token failed"}


async def fail(world: World, rid: str, tokens: list[int] | None = None) -> int:
    """Fail the request on its group with an internal error, and return the group."""
    group = world.attempt(rid).group
    await world.output(group, (world.wire(rid), tokens or [], "?" * len(tokens or []), INTERNAL))
    return group


def reasons(world: World) -> list[Any]:
    """The finish reasons that clients received."""
    rows = [row for batch in world.batches for row in zip(batch.rids, batch.finished_reasons, strict=True)]
    return [reason for rid, reason in rows if reason is not None and rid != SKIPPED_RID]


def test_group_is_blamed_if_the_retry_succeeds_elsewhere() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        sick = await fail(world, "a")
        assert world.attempt("a").group == 1 - sick and not world.errors
        await world.output(1 - sick, (world.wire("a"), [5], "x", None))
        assert world.errors == [(sick, 1)]
        await world.output(1 - sick, (world.wire("a"), [6], "y", LENGTH))
        assert world.errors == [(sick, 1)] and world.text["a"] == "xy" and reasons(world) == [LENGTH]
        assert [load.requests for load in world.actor.groups.router.groups.values()] == [0, 0]

    play(script)


def test_no_group_is_blamed_for_a_request_that_fails_on_two_groups() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        first = world.attempt("a").group
        await world.output(first, (world.wire("a"), [5], "x", None))
        await fail(world, "a", [6])
        assert world.inputs[1 - first][-1].resume.output_ids.tolist() == [5], "the last token may be the cause"
        await world.output(1 - first, (world.wire("a"), [6], "xy", None))
        assert await fail(world, "a", [7]) == 1 - first
        assert not world.errors and reasons(world) == [INTERNAL] and not world.actor.dispatcher.in_flight

    play(script)


def test_group_is_blamed_only_once_the_retry_passes_the_failed_position() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        sick = await fail(world, "a", [5])
        await world.output(1 - sick, (world.wire("a"), [5], "x", None))
        assert not world.errors, "it may fail at the next token"
        await world.output(1 - sick, (world.wire("a"), [6], "y", LENGTH))
        assert world.errors == [(sick, 1)]

    play(script)


def test_client_error_is_not_retried() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        mistake = {**INTERNAL, "status_code": 400}
        await world.output(world.attempt("a").group, (world.wire("a"), [], "", mistake))
        assert reasons(world) == [mistake] and not world.errors

    play(script)


@pytest.mark.parametrize("why", ["only one group serves", "it cannot go on elsewhere", "it is a health probe"])
def test_client_gets_the_error_at_once_if_no_retry_is_possible(why: str) -> None:
    async def script(world: World) -> None:
        await world.ready(*((0,) if "only" in why else (0, 1)))
        world.submit("a", return_hidden_states="cannot" in why)
        if "probe" in why:
            world.actor.dispatcher.in_flight["a"].is_probe = True
        await world.output(world.attempt("a").group, (world.wire("a"), [5], "x", None))
        await fail(world, "a")
        assert reasons(world) == [INTERNAL] and not world.errors

    play(script)


def test_client_gets_the_first_error_if_the_retry_cannot_start() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        await world.output(world.attempt("a").group, (world.wire("a"), [5], "x", None))
        await fail(world, "a", [6])
        refused = {"type": "abort", "status_code": 503, "message": "the grammar does not accept delivered token 0"}
        await world.output(world.attempt("a").group, (world.wire("a"), [], "", refused))
        (abort,) = world.aborted
        assert abort.finished_reason["message"] == INTERNAL["message"] and not world.errors

    play(script)


def test_failed_request_with_a_pending_abort_is_aborted_and_not_retried() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        world.actor.dispatcher.in_flight["a"].abort_requested = True
        await fail(world, "a")
        assert [abort.rid for abort in world.aborted] == ["a"] and not world.actor.dispatcher.in_flight

    play(script)


def test_group_is_lost_at_its_eighth_error_and_requests_that_fail_everywhere_do_not_count() -> None:
    async def script(world: World) -> None:
        membership = GroupMembership(KevlarArgs(worker_groups=2))
        for group in (0, 1):
            processes = {"supervisor": ProcessRef("supervisor", 1, 1), "members": [ProcessRef("rank0", 2, 2)]}
            membership.on_report(GroupReportMessage(group=group, epoch=1, phase="ready", **processes), 0.0)
        lost: list[int] = []

        def count(group: int, epoch: int, fingerprint: frozenset[Any]) -> None:
            lost.extend(event.group for event in membership.on_internal_error(group, epoch, 1.0, fingerprint))

        world.groups.on_internal_error = count  # type: ignore[method-assign]
        await world.ready(0, 1)
        for number in range(24):  # each of these requests would fail on any group
            world.submit(f"bad {number}", prompt=number + 1)
            assert await fail(world, f"bad {number}", [5]) != await fail(world, f"bad {number}", [5])
        assert len(reasons(world)) == 24 and not lost
        failed = 0
        for number in range(100, 200):
            world.submit(rid := f"good {number}", prompt=number)
            if world.attempt(rid).group == 0:
                await fail(world, rid)
                failed += 1
            await world.output(1, (world.wire(rid), [5], "x", LENGTH))
            if lost:
                break
        assert set(lost) == {0} and failed == 8

    play(script)
