"""Which requests leave a stalled group, and when. `test/sim/test_stall_sim.py` has what that costs the clients."""

from __future__ import annotations

import asyncio
import math

import pytest
from sglang.srt.managers.io_struct import AbortReq, FlushCacheReqInput

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.stall import Stall
from sglang_kevlar.worker.messages import StartedReqOutput, intake_s


async def one_stream(w: World) -> None:
    """Group 0 runs the stream "a", and group 1 is idle."""
    await w.ready(0)
    w.submit()
    await w.output(0, (w.wire(), [1], "x", None))
    await w.ready(1)


def stall(w: World, prefilled_before: float = -math.inf) -> None:
    since = w.loop.now - 3
    w.known[0].lifecycle.watch.stall = Stall(since, since, prefilled_before=prefilled_before)
    w.suspect(0)


async def leaves_after_s(w: World) -> float:
    """The age of the stall, which is 3 s now, when the request leaves."""
    for step in range(60):
        await asyncio.sleep(0.5)
        if w.attempt().group == 1:
            return 3 + step / 2
    return math.inf


@pytest.mark.parametrize(
    ("kind", "after_s"), [(ResumeKind.EXACT, 3), (ResumeKind.APPROXIMATE, 10), (ResumeKind.UNSAFE, math.inf)]
)
def test_a_stream_waits_the_longer_the_more_its_resume_risks(kind: ResumeKind, after_s: float) -> None:
    async def script(w: World) -> None:
        await one_stream(w)
        w.actor.groups.channels[1].resume_kind = lambda request: kind
        stall(w)
        assert await leaves_after_s(w) == pytest.approx(after_s, abs=0.5)

    play(script)


def test_a_stream_does_not_leave_for_another_weight_version() -> None:
    async def script(w: World) -> None:
        await one_stream(w)
        w.known[0].lifecycle.identify(label="1")
        w.known[1].lifecycle.identify(label="2")
        stall(w)
        assert await leaves_after_s(w) == math.inf

    play(script)


def test_a_stream_leaves_for_another_host() -> None:
    async def script(w: World) -> None:
        await one_stream(w)
        w.actor.groups.channels[1].remote = True
        stall(w)
        assert await leaves_after_s(w) == 3

    play(script)


@pytest.mark.parametrize(("ran_s", "is_prefilled", "after_s"), [(5, True, 10), (20, True, 20), (5, False, math.inf)])
def test_a_response_without_output_starts_again_once_the_stall_has_cost_as_much(
    ran_s: float, is_prefilled: bool, after_s: float
) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        entry = w.actor.dispatcher.in_flight["a"].entry
        entry.non_resumable_reason = "it is not streamed"
        w.actor.journal.presume_progress(entry)
        await w.ready(1)
        await asyncio.sleep(ran_s + 2.5)
        stall(w, prefilled_before=w.loop.now - 4 if is_prefilled else -math.inf)
        assert await leaves_after_s(w) == pytest.approx(after_s, abs=0.5)

    play(script)


@pytest.mark.parametrize(("symptom", "after_s"), [(Symptom.STALLED, 3), (Symptom.STALLED_OUTSIDE_PASS, math.inf)])
def test_a_request_that_another_host_may_be_taking_in_stays(symptom: Symptom, after_s: float) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        await w.ready(1)
        await asyncio.sleep(3)
        w.suspect(0, symptom.of("rank0"))
        assert await leaves_after_s(w) == after_s

    play(script)


def test_a_request_without_a_token_leaves_another_host_whose_detokenizer_has_stalled() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        w.actor.groups.channels[0].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=0))
        await w.ready(1)
        await asyncio.sleep(3)
        w.suspect(0, Symptom.DETOKENIZER_STALLED.of("detokenizer"))
        assert await leaves_after_s(w) <= 4

    play(script)


@pytest.mark.parametrize("has_resumed", [False, True])
def test_a_stream_returns_at_the_recovery_unless_it_has_resumed(has_resumed: bool) -> None:
    async def script(w: World) -> None:
        await one_stream(w)
        stall(w)
        await leaves_after_s(w)
        if has_resumed:
            w.actor.groups.channels[1].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=0))
            await asyncio.sleep(0.01)
        w.known[0].lifecycle.watch.stall = None
        w.trust(0)
        await asyncio.sleep(0.01)
        assert w.attempt().group == has_resumed

    play(script)


def test_taking_in_media_has_no_estimate_and_a_control_request_cannot_stall() -> None:
    text, picture = tokenized("a", [1]), tokenized("b", [1])
    picture.mm_inputs = object()
    assert intake_s([text, AbortReq(rid="c")], 0.1) == 0.1
    assert intake_s([text, picture], 0.1) == 0
    assert intake_s([picture, FlushCacheReqInput()], 0.1) == math.inf
