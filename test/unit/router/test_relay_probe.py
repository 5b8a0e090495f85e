"""The relay's probe of the reasoning markers, in a router whose workers join and crash."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.relay_world import count_to, counting, eventually, respond_json, router, tokens_of, worker
from sglang_kevlar.router.relay.resume import probe
from sglang_kevlar.router.relay.resume.stream import ReasoningMarkers, ResumeSettings, Worker

MARKERS = ReasoningMarkers("<think>", "</think>")


@pytest.fixture
def probe_may_end(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    may_end = asyncio.Event()

    async def slow_probe(_: Worker, settings: ResumeSettings) -> None:
        await may_end.wait()
        settings.reasoning_markers = MARKERS

    monkeypatch.setattr(probe, "probe", slow_probe)
    return may_end


@pytest.mark.io
async def test_probe_survives_the_abort_all_of_a_joining_worker(probe_may_end: asyncio.Event) -> None:
    async with worker(respond_json) as server, router(server) as ours:
        probe_may_end.set()
        await eventually(lambda: ours.relay.settings.reasoning_markers == MARKERS)


@pytest.mark.io
async def test_resume_does_not_wait_for_a_running_probe(probe_may_end: asyncio.Event) -> None:
    async with (
        worker(counting(stop_after=2)) as first,
        worker(counting()) as second,
        router(first, second, policy="round_robin") as ours,
    ):
        assert tokens_of(await ours.ask("/generate", count_to(5))) == [1, 2, 3, 4, 5]
