"""The frontend reports streams that stalled although no group crashed."""

from __future__ import annotations

import asyncio

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, str_batch
from sglang_kevlar.core.activity_log import UNKNOWN


def test_stalled_stream_is_reported():
    async def script(w: World) -> None:
        await w.ready(0)
        for rid in "abc":
            w.submit(rid)
            await w.output(0, (w.wire(rid), [1], "x", None))
        for token in range(40):  # their usual inter-token latency is 0.05 s
            await w.output(0, *((w.wire(rid), [token], "x", None) for rid in "abc"))
            await asyncio.sleep(0.04)
        await asyncio.sleep(2.0)
        await w.output(0, (w.wire("a"), [2], "x", None), (w.wire("b"), [2], "x", None))
        assert w.actor.outputs.stalls.record.status() == [], "others may follow"
        await asyncio.sleep(1.5)
        (told,) = w.actor.outputs.stalls.record.status()
        assert (told["group"], told["epoch"], told["streams"], told["of"]) == (0, 1, 2, 3)
        assert 2.0 < told["seconds"] < 2.2 and told["meanwhile"] == UNKNOWN

    play(script)


def test_slow_tokens_and_migrations_are_not_reported_as_stalls():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        for token in range(8):  # a slow model
            await w.output(w.attempt().group, (w.wire(), [token], "x", None))
            await asyncio.sleep(1.5)
        w.lose(w.attempt().group)
        await asyncio.sleep(5)
        await w.output(w.attempt().group, (w.wire(), [9], "x" * 9, None))
        await asyncio.sleep(3)
        assert w.actor.outputs.stalls.record.status() == []

    play(script)


def test_retraction_is_named_as_the_cause_of_a_stall():
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        for token in range(3):
            await w.output(0, (w.wire(), [token], "x", None))
        await asyncio.sleep(3)
        w.actor.groups.channels[0].put(str_batch((w.wire(), [2], "y", None), retractions=1))
        await asyncio.sleep(2)
        assert w.actor.outputs.stalls.record.status()[0]["meanwhile"].startswith("the KV cache was full; ")

    play(script)


def test_stall_is_reported_even_if_the_client_aborts():
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        for token in range(3):
            await w.output(0, (w.wire(), [token], "x", None))
        await asyncio.sleep(5)
        w.actor.abort(AbortReq(rid="a"))
        await w.output(0, (w.wire(), [], "", {"type": "abort"}))
        await asyncio.sleep(2)
        assert w.actor.outputs.stalls.record.status()[0]["seconds"] > 4.9 and not w.actor.dispatcher.in_flight

    play(script)
