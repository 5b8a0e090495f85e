"""The failover actor: a lost group's requests migrate in chunks, and other requests are served in between."""

from __future__ import annotations

import asyncio
from typing import Any

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, str_batch, tokenized
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dispatcher import DISPATCH_TOKENS_PER_ITERATION, REQUEST_COST
from sglang_kevlar.core.failover import MESSAGES_PER_ITERATION

MANY = 3 * DISPATCH_TOKENS_PER_ITERATION // REQUEST_COST
#: Two active groups and a standby group, so that as many groups serve after a loss as before.
ARGS = KevlarArgs(worker_groups=3, standby_groups=1, hold_queue=MANY, hold_timeout=10.0)
RIDS = [f"r{number:03d}" for number in range(MANY)]


async def many(w: World) -> None:
    """Run all requests of `RIDS` on group 0, and the request "other" on group 1."""
    await w.ready(0, 1, 2, capacity=1_000_000)
    for number, rid in enumerate(RIDS):
        w.actor.submit(*_request(rid, MANY - number), pinned_group=0)
    w.actor.submit(*_request("other", 1), pinned_group=1)
    assert len(w.requests(0)) == MANY


def _request(rid: str, prompt: int, **fields: Any) -> tuple[Any, None]:
    return tokenized(rid, [1] * prompt, **fields), None


async def begun(w: World) -> None:
    """Group 0 is lost, and the first of its requests have migrated."""
    w.lose(0)
    while not moved(w):
        await asyncio.sleep(0)
    assert 0 < len(moved(w)) < MANY and len(w.actor.dispatcher.waiting) == MANY - len(moved(w))


def moved(w: World) -> list[str]:
    return [
        rid for rid in RIDS if (r := w.actor.dispatcher.in_flight.get(rid)) and r.entry.redirects and r.entry.attempt
    ]


def test_other_streams_get_tokens_between_chunks_of_a_migration():
    async def script(w: World) -> None:
        await many(w)
        await begun(w)
        w.actor.groups.channels[1].put(str_batch((w.wire("other"), [1], "x", None)))  # type: ignore[attr-defined]
        while "other" not in w.text:
            await asyncio.sleep(0)
        assert len(moved(w)) < MANY
        await asyncio.sleep(0.01)
        assert moved(w) == RIDS and not len(w.actor.dispatcher.waiting)
        # The longest requests migrate first, in the order in which they were fenced.
        sent = [rid.split("~")[0] for group in (1, 2) for rid in w.requests(group) if rid[0] == "r"]
        assert sorted(sent) == RIDS and all(w.actor.journal.get(rid).redirects == 1 for rid in RIDS)
        for group in (1, 2):
            order = [rid for rid in w.requests(group) if rid[0] == "r"]
            assert order == sorted(order)

    play(script, ARGS)


def test_migration_chunk_has_fewer_requests_if_contexts_are_long():
    async def script(w: World) -> None:
        await w.ready(0, 1, 2, capacity=10_000_000)
        for rid in RIDS[:3]:
            w.actor.submit(*_request(rid, DISPATCH_TOKENS_PER_ITERATION), pinned_group=0)
        w.lose(0)
        seen = set()
        while len(moved(w)) < 3:
            await asyncio.sleep(0)
            seen.add(len(moved(w)))
        assert {1, 2, 3} <= seen

    play(script, ARGS)


def test_new_request_waits_behind_migrating_requests():
    async def script(w: World) -> None:
        await many(w)
        await begun(w)
        assert len(w.actor.groups.router.groups) == 2  # the standby serves: no capacity is lost
        w.submit("new")
        assert "new" in w.actor.dispatcher.waiting
        await asyncio.sleep(0.01)
        everything = [*w.requests(1), *w.requests(2)]
        assert [rid.split("~")[0] for rid in everything].count("new") == 1
        assert w.requests(w.attempt("new").group)[-1] == w.wire("new")

    play(script, ARGS)


def test_group_may_crash_between_chunks_of_a_migration():
    async def script(w: World) -> None:
        await many(w)
        await begun(w)
        first = moved(w)
        w.lose(1)
        w.lose(2)
        await asyncio.sleep(0.01)
        assert not moved(w) and len(w.actor.dispatcher.waiting) == MANY + 1
        await w.ready(0, epoch=2, capacity=1_000_000)
        assert moved(w) == RIDS and {w.attempt(rid).group for rid in RIDS} == {0}
        assert all(w.actor.journal.get(rid).redirects == (2 if rid in first else 1) for rid in RIDS)
        # The requests that had not migrated yet keep their place in the order.
        assert [rid.split("~")[0] for rid in w.requests(0)][: MANY - len(first)] == RIDS[len(first) :]

    play(script, ARGS)


def test_many_non_resumable_requests_are_refused_in_chunks():
    async def script(w: World) -> None:
        await w.ready(0, 1, 2)
        for rid in RIDS:
            w.actor.submit(*_request(rid, 3, return_hidden_states=True), pinned_group=0)
        await w.output(0, *((w.wire(rid), [1], "x", None) for rid in RIDS))
        w.lose(0)
        while not w.aborted:
            await asyncio.sleep(0)
        assert len(w.aborted) < MANY
        await asyncio.sleep(0.01)
        assert w.refusals() == dict.fromkeys(RIDS, "not_continuable")
        assert not w.actor.dispatcher.in_flight and not w.requests(1) and not w.requests(2)

    play(script, ARGS)


def test_without_a_serving_group_non_resumable_requests_are_refused_at_once():
    async def script(w: World) -> None:
        await w.ready(0)
        w.actor.submit(*_request("a", 3, return_hidden_states=True), pinned_group=0)
        await w.output(0, (w.wire("a"), [1], "x", None))
        w.lose(0)
        await asyncio.sleep(0.01)
        assert w.refusals() == {"a": "not_continuable"}

    play(script, ARGS)


def test_each_loop_iteration_handles_a_bounded_number_of_messages():
    async def script(w: World) -> None:
        await w.ready(*range(50))
        channels = list(w.actor.groups.channels.values())
        for channel in channels:
            for _ in range(20):
                channel.put(AbortReq(rid="unknown"))
        turns, handled = 0, sum(channel.received for channel in channels)
        end = handled + 1000
        while handled < end:
            await asyncio.sleep(0)
            turns, before, handled = turns + 1, handled, sum(channel.received for channel in channels)
            assert handled - before <= 2 * MESSAGES_PER_ITERATION  # some were admitted one iteration earlier
        assert turns < 100

    play(script, KevlarArgs(worker_groups=50))
