"""Steps that give the requests of an `actor_world.World` tokens and strikes."""

from __future__ import annotations

import asyncio
from typing import Any

from kevlar_testing.fakes.actor_world import World
from sglang_kevlar.worker.messages import StartedReqOutput


def entry_of(w: World, rid: str) -> Any:
    return w.actor.dispatcher.in_flight[rid].entry


def running(w: World) -> list[str]:
    return sorted(rid for rid in w.actor.dispatcher.in_flight if entry_of(w, rid).attempt)


async def advance(w: World, tokens: int, *rids: str) -> None:
    """The requests start, and get so many tokens."""
    for rid in rids:
        attempt, entry = w.attempt(rid), entry_of(w, rid)
        w.actor.groups.channels[attempt.group].put(StartedReqOutput(rid=attempt.wire_rid, recomputed_tokens=0))
        text = "x" * (tokens if entry.had_token else tokens + len(entry.delivered))
        await (w.output(attempt.group, (attempt.wire_rid, [7] * tokens, text, None)) if tokens else asyncio.sleep(0.01))


async def crash(w: World, rid: str = "a", after_s: float = 0.1, restarts: bool = True) -> None:
    """The group of this request crashes."""
    attempt = w.attempt(rid)
    await asyncio.sleep(after_s)
    w.lose(attempt.group, attempt.epoch)
    await asyncio.sleep(0.01)
    if restarts:
        await w.ready(attempt.group, epoch=attempt.epoch + 1)


async def two_strikes(w: World, *rids: str) -> None:
    await w.ready(0)
    for number, rid in enumerate(rids):
        w.submit(rid, prompt=number + 1)
    for _ in range(2):
        await advance(w, 1, *rids)
        await crash(w, rids[0])
