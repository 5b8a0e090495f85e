"""A draining group's requests migrate once, at the drain deadline, and no token is lost or repeated."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import ARGS, LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.drain import MAX_WAIT_FOR_CAPACITY_S, RETRY_INTERVAL_S
from sglang_kevlar.core.journal import Journal


def test_drained_requests_resume_after_their_last_token_and_the_old_attempt_is_fenced() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        old = world.attempt()
        await world.output(old.group, (old.wire_rid, [5], "x", None))
        world.drain(old.group, migrates_at=0)
        world.actor.route()
        assert await world.actor.drainer.migrate_away(old.group) == 0
        new = world.attempt()
        assert new.group == 1 - old.group
        assert [m.rid for m in world.inputs[old.group] if isinstance(m, AbortReq) and m.rid] == [old.wire_rid]
        await world.output(old.group, (old.wire_rid, [6], "WRONG", None), (old.wire_rid, [], "", {"type": "abort"}))
        await world.output(new.group, (new.wire_rid, [6], "xy", None), (new.wire_rid, [7], "z", LENGTH))
        assert world.text["a"] == "xyz" and not world.actor.dispatcher.in_flight
        assert world.actor.events.history()[-1]["cause"] == "drained by an operator"

    play(script)


def test_requests_finish_on_a_draining_group_if_no_other_group_serves() -> None:
    async def script(world: World) -> None:
        await world.ready(0)
        world.submit("a")
        wire = world.wire()
        world.drain(0, migrates_at=0)
        world.actor.route()
        assert await world.actor.drainer.migrate_away(0) == 1
        await world.output(0, (wire, [5], "x", LENGTH))
        assert world.text["a"] == "x" and not world.actor.dispatcher.in_flight

    play(script)


def test_non_resumable_request_stays_while_the_others_migrate() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        group = None
        for rid in ("fixed", "a", "b"):
            world.submit(rid)
            group = world.attempt(rid).group if group is None else group
        world.drain(1 - group)
        world.actor.route()
        world.submit("c")
        world.drain()
        world.actor.route()
        await world.output(group, *((world.wire(r), [5], "x", None) for r in ("c", "fixed") if _on(world, r, group)))
        world.actor.dispatcher.in_flight["fixed"].entry.non_resumable_reason = "it has no way to"
        world.drain(group, migrates_at=0)
        world.actor.route()
        assert await world.actor.drainer.migrate_away(group) == 1 and _on(world, "fixed", group)
        assert all(world.attempt(rid).group != group for rid in ("a", "b", "c"))
        # The group no longer drains: no request migrates, and no further poll is needed.
        world.drain()
        assert await world.actor.drainer.migrate_away(1 - group) == 0
        assert all(_on(world, rid, 1 - group) for rid in ("a", "b", "c"))

    play(script)


def test_started_request_without_partial_outputs_is_not_restarted_by_a_drain() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.submit("a")
        old = world.attempt()
        entry = world.actor.dispatcher.in_flight["a"].entry
        entry.non_resumable_reason, entry.started = "it has no way to", True
        world.drain(old.group, migrates_at=0)
        world.actor.route()
        assert await world.actor.drainer.migrate_away(old.group) == 1 and _on(world, "a", old.group)
        entry.started = False  # the request is only queued there
        assert await world.actor.drainer.migrate_away(old.group) == 0 and _on(world, "a", 1 - old.group)

    play(script)


def test_requests_migrate_off_a_group_paused_by_a_debugger_and_the_group_serves_again_afterwards() -> None:
    async def script(world: World) -> None:
        await world.ready(0)
        for rid in ("a", "fixed"):
            world.submit(rid)
        await world.output(0, (world.wire("a"), [5], "x", None), (world.wire("fixed"), [5], "x", None))
        world.actor.dispatcher.in_flight["fixed"].entry.non_resumable_reason = "it has no way to"
        world.suspect(0, Symptom.HELD_UP.of("rank0"))
        await asyncio.sleep(10)
        assert _on(world, "a", 0) and _on(world, "fixed", 0), "no other group serves"
        await world.ready(1)
        await asyncio.sleep(RETRY_INTERVAL_S)
        assert _on(world, "a", 1) and _on(world, "fixed", 0)
        await world.output(0, (world.wire("fixed"), [6], "y", None))  # the group is slow, but progresses
        await asyncio.sleep(ARGS.hang_timeout - 2 * RETRY_INTERVAL_S)
        assert world.text["fixed"] == "xy" and not world.refusals()
        await asyncio.sleep(4 * RETRY_INTERVAL_S)  # the request has now stalled for the hang timeout
        assert world.refusals() == {"fixed": "not_continuable"}
        assert not world.killed and set(world.actor.groups.router.groups) == {1}
        world.trust(0)
        await asyncio.sleep(RETRY_INTERVAL_S)
        assert set(world.actor.groups.router.groups) == {0, 1}

    play(script)


def _on(world: World, rid: str, group: int) -> bool:
    return world.attempt(rid).group == group


def test_drains_do_not_count_against_max_redirects() -> None:
    journal = Journal(KevlarArgs(max_redirects=1), "i")
    entry = journal.open("a", 3, 10)
    for epoch in range(5):
        journal.begin_attempt(entry, 0, epoch)
        journal.end_for_migration(entry)
        assert journal.refusal(entry) is None
    for epoch, kinds in ((6, "operator"), (7, "failure")):
        journal.begin_attempt(entry, 0, epoch)
        journal.fence(0, epoch, counted=kinds == "failure")
        assert journal.refusal(entry) is None
    journal.begin_attempt(entry, 0, 8)
    journal.fence(0, 8)
    refusal = journal.refusal(entry)
    assert refusal is not None and refusal.kind == "redirect_limit"
    check_invariants(journal)


def test_leaving_group_serves_until_its_requests_migrate_or_finish() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("a")
        w.suspect(0, Symptom.EXITING.of("the group"))
        w.submit("b")
        await asyncio.sleep(20)
        assert w.requests(0) == [w.wire("a"), w.wire("b")] and not w.groups.gone
        await w.ready(1)
        await asyncio.sleep(2)
        assert w.requests(1) == [w.wire("a"), w.wire("b")] and w.groups.gone[0] == 0
        w.suspect(1, Symptom.EXITING.of("the group"))
        w.lose(0, kind="left")
        for rid in "ab":
            await w.output(1, (w.wire(rid), [1], "x", {"type": "length"}))
        await asyncio.sleep(2)
        assert 1 in w.groups.gone, "nobody needs it"

    play(script)


def test_drain_migrates_at_its_deadline_and_retries_while_requests_remain() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("a")
        w.known[0].drains["operator"] = w.loop.time() + 5
        w.actor.route()
        await w.ready(1)
        w.submit("b")
        await asyncio.sleep(4)
        assert _on(w, "a", 0) and _on(w, "b", 1)
        await asyncio.sleep(1)
        assert _on(w, "a", 1), "its time is over"
        w.known[1].drains["operator"] = w.loop.time()
        w.actor.route()
        await asyncio.sleep(5)
        assert _on(w, "a", 1) and _on(w, "b", 1), "no other group serves"
        w.known[0].drains.clear()
        w.actor.route()
        await asyncio.sleep(RETRY_INTERVAL_S + 0.3)
        assert _on(w, "a", 0) and _on(w, "b", 0)

    play(script)


def test_error_during_migration_ends_the_frontend() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.actor.drainer.migrate_away = None  # type: ignore[assignment, method-assign]
        w.known[0].drains["operator"] = 0.0
        await asyncio.sleep(1)

    with pytest.raises(TypeError):
        play(script)


@pytest.mark.parametrize("target", [{"adapter_slots": 1}, {"places": 1}], ids=["no LoRA slot", "no place"])
@pytest.mark.parametrize("then", ["capacity", "time is up", "replica exits"])
def test_a_drain_with_time_left_takes_no_stream_to_a_group_that_cannot_run_it(target, then) -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1, **target)
        for group, rid in enumerate("ab"):
            world.submit(rid, lora_id=f"adapter of {rid}")
            await world.output(group, (world.wire(rid), [5], "x", None))
        world.drain(0, migrates_at=world.loop.time())
        world.actor.route()
        await asyncio.sleep(MAX_WAIT_FOR_CAPACITY_S / 2)
        assert world.attempt("a").group == 0
        if then == "capacity":
            await world.output(1, (world.wire("b"), [6], "y", LENGTH))
        elif then == "replica exits":
            world.suspect(0, Symptom.EXITING.of("the group"))
        else:
            await asyncio.sleep(MAX_WAIT_FOR_CAPACITY_S / 2)
        await asyncio.sleep(2 * RETRY_INTERVAL_S)
        assert world.attempt("a").group == 1

    play(script)
