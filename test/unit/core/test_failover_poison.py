"""A poison request that crashes every group before the group begins to run it, and innocent requests that resemble
it."""

from __future__ import annotations

import asyncio
from typing import Any

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.core.blame import OVERLAP_S
from sglang_kevlar.worker.messages import StartedReqOutput


async def lose_again(w: World, after: float, kind: Any = "exit") -> None:
    """The group that has the request crashes ``after`` seconds, and restarts in its next epoch."""
    attempt = w.attempt()
    await asyncio.sleep(after)
    w.lose(attempt.group, attempt.epoch, kind)
    await asyncio.sleep(0.01)
    await w.ready(attempt.group, epoch=attempt.epoch + 1)


def test_poison_request_is_refused_after_three_crashes():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        for _ in range(2):
            await lose_again(w, after=0.1)
            assert not w.aborted
        # Since its second crash, the request was sent to the surviving group.
        await asyncio.sleep(0)
        attempt = w.attempt()
        w.lose(attempt.group, attempt.epoch)
        await asyncio.sleep(OVERLAP_S + 0.3)
        assert w.refusals() == {"a": "poison"} and not w.actor.dispatcher.in_flight

    play(script)


def test_simultaneous_kills_make_no_request_a_suspect():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        for epoch in (1, 2, 3):
            first = w.attempt().group
            # The first group's request is sent to the second group, which has already crashed.
            w.lose(first, epoch)
            await asyncio.sleep(0.001)
            w.lose(1 - first, epoch)
            await asyncio.sleep(0.01)
            await w.ready(0, 1, epoch=epoch + 1)
            assert not w.aborted
            w.actor.groups.channels[w.attempt().group].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=0))
            await w.output(w.attempt().group, (w.wire(), [epoch], "x", None))

    play(script)


def test_hang_or_restart_makes_no_queued_request_a_suspect():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        for kind in ("stopped", "hang", "operator", "unfit", "errors"):
            await lose_again(w, after=0.1, kind=kind)
        assert not w.aborted and w.attempt()

    play(script)
