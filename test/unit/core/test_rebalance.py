"""Requests that are queued on a full group move to a group with capacity."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.prefill_time import DEFAULT_TOKENS_PER_S
from sglang_kevlar.core.rebalance import MIN_WAIT_S, STUCK_WAIT_S
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.worker.messages import StartedReqOutput


async def start(w: World, *rids: str) -> None:
    for rid in rids:
        w.actor.groups.channels[w.attempt(rid).group].put(StartedReqOutput(rid=w.wire(rid), recomputed_tokens=0))
    await asyncio.sleep(0.01)


def on_group(w: World, group: int) -> str:
    return "".join(rid for rid in w.actor.dispatcher.in_flight if w.attempt(rid).group == group)


def test_queued_requests_move_to_a_group_that_joins_until_it_is_full():
    async def script(w: World) -> None:
        await w.ready(0, places=2)
        for rid in "abcde":
            w.submit(rid)
        await start(w, "a", "b")
        queued = [w.wire("c"), w.wire("d")]
        await w.ready(1, places=2)
        await asyncio.sleep(MIN_WAIT_S)
        assert (on_group(w, 0), on_group(w, 1)) == ("abe", "cd")
        assert [abort.rid for abort in w.inputs[0] if isinstance(abort, AbortReq) and abort.rid] == queued

        entry = w.actor.dispatcher.in_flight["c"].entry
        assert not entry.redirects and not entry.strikes and not w.actor.events.history()
        assert w.wire("c").endswith(MIGRATED_SUFFIX), "--max-queued-requests would refuse it"
        await w.output(0, (queued[0], [1], "late", None))
        await w.output(1, (w.wire("c"), [1], "x", LENGTH))
        await asyncio.sleep(MIN_WAIT_S)
        assert w.text["c"] == "x" and on_group(w, 1) == "de"

    play(script, KevlarArgs(worker_groups=2, max_redirects=1))


def test_after_a_restart_the_streams_that_have_begun_get_the_free_places():
    async def script(w: World) -> None:
        await w.ready(0, 1, places=2)
        for rid in "abcd":
            w.submit(rid)
        for rid in "abcd":
            await w.output(w.attempt(rid).group, (w.wire(rid), [1], "x", None))
        w.submit("e")
        w.submit("f")
        begun = on_group(w, 1)[:2]
        w.lose(1)
        await w.ready(1, epoch=2, places=2)
        await asyncio.sleep(MIN_WAIT_S)
        assert on_group(w, 1) == begun
        assert [message.resume.output_ids.tolist() for message in w.inputs[1][-2:]] == [[1], [1]]

    play(script)


def test_nothing_moves_from_a_group_whose_limits_keep_no_request_waiting():
    async def script(w: World) -> None:
        await w.ready(0, places=4)
        for rid in "abcd":
            w.submit(rid)
        await w.ready(1, places=4)
        await asyncio.sleep(10)
        assert on_group(w, 0) == "abcd"

    play(script)


def test_requests_that_wait_for_kv_move_although_their_shared_prompt_seems_to_fill_both_groups():
    async def script(w: World) -> None:
        await w.ready(0, capacity=1000)
        for rid in "abcdef":
            w.submit(rid, prompt=600)
        await start(w, "a", "b")
        await w.ready(1, capacity=1000)
        await asyncio.sleep(10)
        assert (on_group(w, 0), on_group(w, 1)) == ("abf", "cde")

    play(script)


@pytest.mark.parametrize("measured_tokens_per_s", [None, 1000, 50_000])
def test_a_request_waits_for_its_cached_prefix_as_long_as_a_prefill_would_take(measured_tokens_per_s):
    async def script(w: World) -> None:
        await w.ready(0, capacity=10**6, places=1)
        for seconds in range(3 if measured_tokens_per_s else 0):
            tokens, busy_us = seconds * measured_tokens_per_s, seconds * 10**6
            report = SimpleNamespace(
                total_prefill_uncached_tokens=tokens, total_prefill_busy_us=busy_us, decode_moments=None
            )
            w.actor.groups.channels[0].rank_loads = lambda report=report: [report]
            await asyncio.sleep(1)
        for rid in "ab":
            w.submit(rid, prompt=5 * (measured_tokens_per_s or DEFAULT_TOKENS_PER_S))
        await start(w, "a")
        await w.ready(1, capacity=10**6, places=1)
        await asyncio.sleep(4)
        assert on_group(w, 0) == "ab"
        await asyncio.sleep(2)
        assert on_group(w, 1) == "b"

    play(script)


@pytest.mark.parametrize("foreign", [0, 5])
def test_of_an_external_worker_the_newest_requests_without_output_are_taken_to_be_queued(foreign):
    async def script(w: World) -> None:
        await w.ready(0, places=3 + foreign)
        w.actor.groups.channels[0].reports_progress = False
        w.known[0].lifecycle.foreign_requests = foreign
        for rid in "abcde":
            w.submit(rid)
        await w.output(0, (w.wire("d"), [1], "x", None))
        await w.ready(1, places=10)
        await asyncio.sleep(10)
        assert on_group(w, 1) == "ce"

    play(script)


def test_a_request_moves_from_a_group_that_another_frontend_has_filled():
    async def script(w: World) -> None:
        await w.ready(0, places=4)
        w.actor.groups.channels[0].remote = True
        w.actor.groups.channels[0].load = lambda: SimpleNamespace(num_running_reqs=4, num_waiting_reqs=1)
        w.submit("a")
        await w.ready(1, places=4)
        await asyncio.sleep(1)
        assert on_group(w, 1) == "a"

    play(script)


def test_a_stream_behind_endless_responses_tries_another_full_group_with_backoff():
    async def script(w: World) -> None:
        await w.ready(0, 1, 2, places=1)
        for group, rid in enumerate("abc"):
            w.submit(rid)
            await w.output(group, (w.wire(rid), [1], "x", None))
        w.lose(2)
        await asyncio.sleep(STUCK_WAIT_S - 1)
        assert on_group(w, 0) == "ac"
        await asyncio.sleep(2)
        assert on_group(w, 1) == "bc"
        await asyncio.sleep(30 * STUCK_WAIT_S)
        assert w.actor.journal.get("c").moves in (4, 5)

    play(script, KevlarArgs(worker_groups=3))


def test_an_aborted_request_stays_in_its_queue():
    async def script(w: World) -> None:
        await w.ready(0, places=1)
        for rid in "ab":
            w.submit(rid)
        await start(w, "a")
        w.actor.abort(AbortReq(rid="b"))
        await w.ready(1, places=1)
        await asyncio.sleep(10)
        assert on_group(w, 0) == "ab"

    play(script)


def test_thousands_of_requests_move_over_several_loop_iterations():
    async def script(w: World) -> None:
        w.drain(1)
        await w.ready(0, 1, capacity=10**7, places=1000)
        for number in range(2000):
            w.submit(str(number))
        w.drain()
        w.actor.route()
        w.loop.now += MIN_WAIT_S
        moved = 0
        for _ in range(200):
            await asyncio.sleep(0)
            assert w.actor.groups.router.requests_on(1) - moved < 100
            moved = w.actor.groups.router.requests_on(1)
        assert moved == 1000

    play(script)
