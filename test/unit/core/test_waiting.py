"""Why requests wait in the frontend, and what a suspect's retry inherits."""

from __future__ import annotations

import asyncio
import logging

import pytest

from kevlar_testing.fakes.actor_world import ARGS, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.fakes.suspects import advance, crash, running, two_strikes
from sglang_kevlar.core.blame import CLEAN_TOKENS, OVERLAP_S
from sglang_kevlar.core.digest_cache import TTL_S
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX


def test_a_suspect_that_waits_beside_a_serving_replica_is_reported_with_its_reason(caplog) -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a", "b", "c")
        (first,) = running(w)
        assert w.actor.wait_reasons() == {"last_replica": 2}
        await asyncio.sleep(1.5)
        assert '{"event":"waiting","reason":"last_replica","requests":2}' in caplog.text
        await w.ready(1)
        assert w.actor.wait_reasons() == {"suspect": 2} and running(w) == [first]
        w.lose(0, 3), w.lose(1)
        await asyncio.sleep(0.01)
        assert w.actor.wait_reasons() == {"no_replica": 3}

    with caplog.at_level(logging.INFO):
        play(script)
    assert "Verdict on worker group 0 (epoch 2): open. Evidence: cause; suspected" in caplog.text


def test_a_held_request_is_exempt_from_the_schedulers_queue_limit_and_a_later_one_is_not() -> None:
    async def script(w: World) -> None:
        w.submit("held")
        await w.ready(0)
        w.submit("later")
        assert w.wire("held").endswith(MIGRATED_SUFFIX) and not w.wire("later").endswith(MIGRATED_SUFFIX)

    play(script)


async def crash_and_retry(w: World, rid: str, retry: str, is_early: bool) -> None:
    await advance(w, 0, rid)
    await crash(w, rid, restarts=False)
    if is_early:
        w.submit(retry, prompt=9)
    w.actor.abort(AbortReq(rid=rid))
    await asyncio.sleep(0.01)
    if not is_early:
        w.submit(retry, prompt=9)


@pytest.mark.parametrize("is_early", [False, True], ids=["after the disconnect", "before it"])
def test_one_retry_inherits_the_strikes_of_a_request_whose_client_has_left(is_early: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("first", prompt=9)
        await crash_and_retry(w, "first", "retry", is_early)
        w.submit("twin", prompt=9)
        assert [len(w.actor.journal.get(rid).strikes) for rid in ("retry", "twin")] == [1, 0]
        assert w.actor.journal.attempts_left(w.actor.journal.get("retry")) == ARGS.max_redirects - 1

    play(script)


@pytest.mark.parametrize("is_outage", [False, True], ids=["convicted", "cleared"])
@pytest.mark.parametrize("is_early", [False, True], ids=["after the disconnect", "before it"])
def test_the_retry_of_an_accused_request_waits_for_the_verdict(is_early: bool, is_outage: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("first", prompt=9)
        await advance(w, 0, "first")
        await crash(w, "first")
        await crash_and_retry(w, "first", "retry", is_early)
        await asyncio.sleep(0.1)
        assert not running(w)
        if is_outage:
            w.lose(0, 2)
            await w.ready(0, epoch=3)
        await asyncio.sleep(2 * OVERLAP_S)
        assert running(w) == (["retry"] if is_outage else [])
        assert w.refusals().get("retry") == (None if is_outage else "poison")

    play(script)


def test_a_retry_that_arrives_at_a_busy_replica_is_tried_alone_and_the_streams_resume_afterwards() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.drain(1)
        w.submit("stream"), w.submit("first", prompt=9)
        await advance(w, 1, "stream")
        await crash_and_retry(w, "first", "second", is_early=False)
        await w.ready(0, epoch=2)
        await advance(w, 1, "stream")
        await advance(w, 0, "second")
        await crash(w, "second", restarts=False)
        w.actor.abort(AbortReq(rid="second"))
        await w.ready(0, epoch=3)
        await advance(w, 1, "stream")
        w.submit("third", prompt=9)
        await asyncio.sleep(0.01)
        w.submit("new", prompt=2)
        assert running(w) == ["third"] and w.actor.wait_reasons() == {"trial": 2}
        await advance(w, CLEAN_TOKENS + 1, "third")
        assert running(w) == ["new", "stream", "third"] and not w.refusals()

    play(script)


def test_a_conviction_ages_only_while_a_replica_serves() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("bad")
        for restarts in (True, False):
            await advance(w, 0, "bad")
            await crash(w, "bad", restarts=restarts)
        await asyncio.sleep(10 * TTL_S)
        await w.ready(0, epoch=3)
        w.submit("retry")
        await asyncio.sleep(TTL_S)
        w.submit("later")
        assert w.refusals() == {"bad": "poison", "retry": "poison"} and running(w) == ["later"]

    play(script)
