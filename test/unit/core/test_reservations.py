"""Behind a router, unstarted requests wait in the frontend while a migrated stream waits at a full worker."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.queue_rules import QueueRules

ARGS = KevlarArgs(worker_groups=2, hold_timeout=10.0)


async def stream_waits(w: World, places: int = 1, capacity: int = 10_000, max_queued: int | None = None) -> None:
    """Worker 0 runs ``a``, and has ``queued`` in its queue when it gets the stream ``b`` of worker 1."""
    await w.ready(0, 1, places=places, capacity=capacity)
    w.actor.groups.queue_rules = QueueRules(1, 0, max_queued)
    for group, rid in enumerate("ab"):
        w.actor.groups.channels[group].reports_progress = False
        w.submit(rid)
        await w.output(group, (w.wire(rid), [1], "x", None))
    w.known[1].lifecycle.leave_rotation()
    w.submit("queued")
    w.lose(1)
    await asyncio.sleep(0.01)


def held(w: World) -> list[str]:
    return [each.rid for each in sorted(w.actor.dispatcher.waiting)]


def test_requests_wait_behind_the_stream_beyond_the_hold_timeout_and_leave_by_priority():
    async def script(w: World) -> None:
        await stream_waits(w)
        for rid, priority in (("low", -1), ("new", None), ("high", 1)):
            w.submit(rid, priority=priority)
        await asyncio.sleep(10 * ARGS.hold_timeout)
        assert held(w) == ["queued", "new", "low"] and w.attempt("high").group == 0
        await w.output(0, (w.wire("a"), [2], "y", LENGTH), (w.wire("b"), [2], "xy", None))
        await asyncio.sleep(0.3)
        assert w.requests(0)[-3:] == [*map(w.wire, ("queued", "new", "low"))] and not w.refusals()
        assert not w.actor.journal.get("queued").redirects

    play(script, ARGS)


def test_a_stream_goes_first_again_if_its_resume_takes_a_further_request():
    async def script(w: World) -> None:
        await stream_waits(w)
        await w.output(0, (w.wire("b"), [2], "xy", None))
        await asyncio.sleep(0.3)
        assert not held(w)
        w.actor.groups.channels[0].awaits_output = w.wire("b").__eq__
        await asyncio.sleep(0.3)
        assert held(w) == ["queued"]
        await w.ready(1, epoch=2, places=1)
        assert w.attempt("b").group == 1 and w.inputs[1][1].resume.output_ids.tolist() == [1, 2]

    play(script, ARGS)


def test_the_hold_timeout_counts_from_the_loss_of_the_last_worker():
    async def script(w: World) -> None:
        await stream_waits(w)
        await asyncio.sleep(30)
        w.lose(0)
        await asyncio.sleep(ARGS.hold_timeout - 1)
        assert not w.refusals()
        await asyncio.sleep(2)
        assert w.refusals() == dict.fromkeys(("queued", "a", "b"), "no_group")

    play(script, ARGS)


@pytest.mark.parametrize(
    ("hold_queue", "max_queued", "text"), [(9, 2, "The request queue is full."), (2, 9, "--hold-queue")]
)
def test_a_full_queue_refuses_a_request_or_displaces_one_of_lower_priority(hold_queue, max_queued, text):
    async def script(w: World) -> None:
        await stream_waits(w, max_queued=max_queued)
        for rid, priority in (("low", -1), ("equal", -1), ("higher", 0)):
            w.submit(rid, priority=priority)
        await asyncio.sleep(0.01)
        assert held(w) == ["queued", "higher"] and w.refusals() == {"equal": "queue_full", "low": "queue_full"}
        assert any(text in abort.finished_reason["message"] for abort in w.aborted if abort.rid == "equal")

    play(script, KevlarArgs(worker_groups=2, hold_queue=hold_queue))


def test_only_the_workers_own_report_shows_that_it_lacks_kv():
    async def script(w: World) -> None:
        await stream_waits(w, places=100, capacity=20)
        w.submit("shares a prefix")
        await asyncio.sleep(1)
        assert not held(w)
        w.known[0].lifecycle.is_kv_full, w.known[0].lifecycle.queue_length = True, 3
        await asyncio.sleep(0.3)
        w.submit("new")
        assert held(w) == ["queued", "shares a prefix", "new"]

    play(script, ARGS)


def test_requests_stay_held_at_a_worker_whose_kv_other_clients_fill():
    async def script(w: World) -> None:
        await stream_waits(w, places=100)
        w.known[0].lifecycle.is_kv_full, sent = True, len(w.requests(0))
        for _ in range(10):
            w.known[0].lifecycle.queue_length = 2
            await asyncio.sleep(1)
            w.known[0].lifecycle.queue_length = 0
            await asyncio.sleep(1)
        assert held(w) == ["queued"] and len(w.requests(0)) == sent

    play(script, ARGS)


def test_held_requests_do_not_pile_up_on_the_first_worker_without_a_waiting_stream():
    async def script(w: World) -> None:
        await stream_waits(w)
        w.actor.journal.forbid_resume(w.actor.journal.get("b"), "so that it stays in its queue")
        for number in range(10):
            w.submit(str(number))
        await w.ready(1, epoch=2, places=2)
        assert len(w.requests(1)) == 2 and len(held(w)) == 9

    play(script, ARGS)


def test_a_stream_in_its_prefill_is_not_taken_for_the_queued_request_of_higher_priority():
    async def script(w: World) -> None:
        await stream_waits(w, places=3)
        w.submit("urgent", priority=5)
        await w.ready(1, epoch=2, places=3)
        await asyncio.sleep(1)
        assert (w.attempt("b").group, w.attempt("urgent").group) == (0, 1)

    play(script, ARGS)


def test_a_request_that_may_be_running_without_output_is_not_withdrawn_for_other_clients():
    async def script(w: World) -> None:
        await stream_waits(w, places=3)
        entry = w.actor.journal.get("queued")
        entry.non_resumable_reason = "it is not streamed"
        w.actor.journal.presume_progress(entry)
        w.known[0].lifecycle.foreign_requests = 20
        await asyncio.sleep(5)
        assert not held(w)

    play(script, ARGS)


@pytest.mark.parametrize(
    ("flags", "order"),
    [
        ({}, [1, None, 9, "x"]),
        ({"enable_priority_scheduling": True}, [9, 1, None, "x"]),
        ({"enable_priority_scheduling": True, "default_priority_value": 5}, [9, None, "x", 1]),
        ({"enable_priority_scheduling": True, "schedule_low_priority_values_first": True}, [1, 9, None, "x"]),
    ],
)
def test_priorities_follow_sglangs_flags(flags, order):
    assert sorted([1, None, 9, "x"], key=lambda given: -QueueRules.from_flags(flags).priority_of(given)) == order
