"""What the router does with a pod's reports on its requests, in both modes. The pods are mocks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, SHORT_HANG, Fleet, fleets
from kevlar_testing.fakes.relay_world import eventually
from sglang_kevlar.pod_protocol.request_report import RequestReport
from sglang_kevlar.router.workers import monitor

pytestmark = [pytest.mark.slow, pytest.mark.io]

QUARANTINED = RequestReport(is_suspect=True, is_quarantined=True)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(monitor, "NO_REPLICA_GRACE_S", 0.1)
    return fleets(request.param, tmp_path, monkeypatch)


async def report(ours: Fleet, said: RequestReport) -> None:
    """The first pod reports on its last request."""
    ours.workers[0].report_on_last_request(said)
    await eventually(lambda: any(each.pod_report == said for each in ours.failover.dispatcher.in_flight.values()))


@pytest.mark.parametrize(
    ("said", "is_suspect"),
    [(RequestReport(), False), (RequestReport(is_suspect=True), True), (None, True)],
    ids=["cleared", "suspect", "a pod of an earlier release"],
)
async def test_the_next_pod_learns_what_the_last_one_knows(fleet, said: RequestReport | None, is_suspect: bool) -> None:
    async with fleet(are_siblings=True) as ours:
        result = await ours.begin(tokens=300)
        if said is not None:
            await report(ours, said)
        ours.workers[0].lose_replica()
        assert await result == RIGHT
        assert [each.is_suspect for worker in ours.workers for each in worker.attempts] == [False, is_suspect]


async def test_an_unmodified_worker_is_told_nothing(fleet) -> None:
    async with fleet(1) as ours:
        assert await ours.ask(tokens=2) == RIGHT and ours.workers[0].attempts == [None]


async def test_only_the_quarantined_request_waits_for_its_pods_replica(fleet) -> None:
    async with fleet(are_siblings=True) as ours:
        leaves, _, stays = [await ours.begin(tokens=300) for _ in range(3)]
        await report(ours, QUARANTINED)
        ours.workers[0].lose_replica()
        assert await leaves == RIGHT and ours.tries == [2, 2] and not stays.done()
        ours.workers[0].regain_replica()
        assert await stays == RIGHT and ours.tries == [2, 2]


async def test_a_request_stays_a_suspect_when_a_pod_without_a_replica_names_it_no_more(fleet) -> None:
    """The pod has ended the request, and its error is still on the way."""
    async with fleet(are_siblings=True) as ours:
        result = await ours.begin(tokens=300)
        await report(ours, QUARANTINED)
        ours.workers[0].lose_replica()
        lifecycle = ours.failover.groups.channels[0].lifecycle
        await eventually(lambda: lifecycle.suspicions)
        ours.workers[0].sibling.requests.clear()
        await eventually(lambda: not lifecycle.sibling.requests)
        assert [each.pod_report for each in ours.failover.dispatcher.in_flight.values()] == [QUARANTINED]
        await ours.workers[0].die()
        assert "only suspect" in (await result).message and ours.tries == [1, 0]


async def test_a_pod_that_hangs_keeps_a_quarantined_request_only_for_the_hold_timeout(fleet) -> None:
    async with fleet(are_siblings=True, hold_timeout=3.0, **SHORT_HANG) as ours:
        result = await ours.begin(tokens=300)
        await report(ours, QUARANTINED)
        ours.workers[0].hangs = True
        await asyncio.sleep(3)
        assert not result.done()
        assert "only suspect" in (await result).message and ours.failovers == ["hang"] and ours.tries == [1, 0]


@pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])
async def test_a_lent_request_moves_after_the_hang_timeout_without_progress(fleet, stream: bool) -> None:
    async with fleet(are_siblings=True, hang_timeout=2.0) as ours:
        result = await ours.begin(stream, tokens=300)
        await report(ours, RequestReport(lent_tokens=5))
        ours.workers[0].lose_replica()
        await asyncio.sleep(1)
        assert ours.tries == [1, 0]
        assert await result == RIGHT and ours.failovers == ["report"]


@pytest.mark.parametrize("said", [QUARANTINED, RequestReport(lent_tokens=0)], ids=["quarantined", "lent"])
async def test_a_request_that_its_pod_keeps_is_not_taken_for_one_in_a_queue(fleet, said: RequestReport) -> None:
    """A pod counts both as waiting, and a poll of its load may come before that of its readiness."""
    async with fleet(are_siblings=True) as ours:
        pod = ours.workers[0]
        pod.hangs = True
        result = ours.ask()
        await eventually(lambda: pod.asked)
        await report(ours, said)
        pod.jobs[0].state, pod.hangs = "waiting", False
        await asyncio.sleep(1)
        assert ours.tries == [1, 0]
        pod.sibling.requests.clear()
        assert await result == RIGHT and ours.tries == [1, 1]


async def test_a_stream_that_no_other_pod_can_serve_waits_for_its_pods_replica(fleet) -> None:
    async with fleet(are_siblings=True) as ours:
        pod, other = ours.workers
        other.update_weights("m", "next")
        await eventually(lambda: ours.failover.groups.channels[1].lifecycle.identity.label == "next")
        pod.update_weights("m", "last")
        await eventually(lambda: ours.failover.groups.channels[0].lifecycle.identity.label == "last")
        result = await ours.begin(tokens=300)
        pod.lose_replica()
        await asyncio.sleep(1)
        assert not result.done()
        pod.regain_replica()
        assert await result == RIGHT and ours.tries == [1, 0]
