"""A request that a trainer has paused for an update resumes on the new weights, and keeps its versions."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.core.version_spans import spans_of, with_version
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.weights.spanned_updates import SpannedUpdateHooks, span_update
from sglang_kevlar.worker.messages import StartedReqOutput

NEW = WeightsName("new")


async def report(w: World, version: str, first_token: int) -> None:
    started = StartedReqOutput(
        rid=w.wire(), recomputed_tokens=0, weight_version=version, first_token=first_token, is_repeated=first_token > 0
    )
    w.actor.groups.channels[0].put(started)
    await asyncio.sleep(0.01)


async def begin_and_update(w: World, keeps_kv: bool = False) -> None:
    """Request "a" has delivered one token from group 0, which has generated two before the update."""
    await w.ready(0, 1)
    w.actor.hooks.append(SpannedUpdateHooks(w.actor.journal))
    for known in w.known:
        known.lifecycle.identify(label="1", fingerprint="a")
    w.submit(stream=True)
    await report(w, "1", 0)
    await w.output(0, (w.wire(), [5], "x", None))
    span_update(w.actor.dispatcher, NEW, keeps_kv)
    w.actor.journal.weights = NEW
    for known in w.known:
        known.lifecycle.identify(name=NEW, label="2", fingerprint="b")
    await report(w, "2", 2)


@pytest.mark.parametrize(
    ("later_tokens", "expected"), [([], [("1", 0, 1)]), ([6, 7], [("1", 0, 2), ("2", 2, 3)])], ids=["paused", "running"]
)
@pytest.mark.parametrize("keeps_kv", [False, True], ids=["retract", "in_place"])
def test_a_stream_resumes_with_the_versions_of_its_delivered_tokens(
    keeps_kv: bool, later_tokens: list[int], expected: list[tuple[str, int, int]]
) -> None:
    async def script(w: World) -> None:
        await begin_and_update(w, keeps_kv)
        if later_tokens:
            await w.output(0, (w.wire(), later_tokens, "y", None))
        entry = w.actor.journal.get("a")
        assert not entry.marks
        w.lose(0)
        await asyncio.sleep(1)
        assert w.attempt().group == 1
        assert spans_of(entry.resume_state().versions, len(entry.delivered)) == expected
        assert set(entry.marks) == ({"approximate"} if keeps_kv else set())

    play(script)


def test_a_late_copy_of_the_start_report_does_not_undo_an_update() -> None:
    async def script(w: World) -> None:
        await begin_and_update(w)
        await report(w, "1", 0)
        assert w.actor.journal.get("a").versions == ((0, "1"), (2, "2"))

    play(script)


def test_it_does_not_resume_on_a_group_that_has_found_other_files() -> None:
    async def script(w: World) -> None:
        await begin_and_update(w)
        w.known[1].lifecycle.has_replaced_weights = True
        w.lose(0)
        await asyncio.sleep(1)
        assert not w.requests(1)

    play(script)


@pytest.mark.parametrize("crashes_first", [False, True])
def test_request_without_a_token_runs_on_other_files_while_a_stream_waits(crashes_first: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("stream"), w.submit("started")
        await w.output(0, (w.wire("stream"), [5], "x", None))
        w.actor.groups.channels[0].put(StartedReqOutput(rid=w.wire("started"), recomputed_tokens=0))
        await asyncio.sleep(0.01)
        if crashes_first:
            w.lose(0)
            await asyncio.sleep(1)
        span_update(w.actor.dispatcher, NEW, keeps_kv=False)
        w.actor.journal.weights = NEW
        w.lose(0)
        await asyncio.sleep(1)
        w.actor.groups.named_weights = lambda found: WeightsIdentity(NEW, "2", "the update's files")
        await w.ready(1, weights_id="other files")
        assert w.attempt("started").group == 1
        assert w.actor.journal.get("stream").attempt is None

    play(script)


def test_a_version_without_delivered_tokens_is_forgotten_at_the_resume() -> None:
    assert with_version(((0, "1"), (9, "2")), "3", first_token=7) == ((0, "1"), (7, "3"))
    assert with_version(((0, "1"), (9, "2")), "1", first_token=7) == ((0, "1"),)
    assert with_version(((0, "1"),), "2", first_token=0) == ((0, "2"),)
