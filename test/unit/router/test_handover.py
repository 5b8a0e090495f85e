"""The router hands the streams of a worker with siblings over when that worker ends on purpose, in both modes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, Fleet, Result, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.core import clock, drain
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.router.workers import handover, monitor
from sglang_kevlar.router.workers.discovery import failover_registry

pytestmark = [pytest.mark.io, pytest.mark.gate]

TOKENS = 100


@pytest.fixture(params=["relay", "token"])
def siblings(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    start = fleets(request.param, tmp_path, monkeypatch)
    monkeypatch.setenv(NO_SLOW_DETECTION_ENVIRONMENT, "1")  # so that a worker's ``hangs`` is no stall
    for module in (drain, handover, failover_registry):
        monkeypatch.setattr(module, "RETRY_INTERVAL_S", 0.05)
    monkeypatch.setattr(handover, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(handover, "SEND_TIMEOUT_S", 60.0)
    monkeypatch.setattr(handover, "CALL_TIMEOUT_S", 60.0)

    @asynccontextmanager
    async def running(count: int = 3, **more: Any) -> AsyncIterator[Fleet]:
        async with start(count, are_siblings=True, **more) as fleet:
            await eventually(lambda: all(lifecycle(fleet, group).sibling for group in range(count)))
            yield fleet

    return running


def lifecycle(fleet: Fleet, group: int) -> GroupLifecycle:
    return fleet.registry.source.table.groups[group].lifecycle


async def begin_stream(fleet: Fleet) -> tuple[asyncio.Future[Result], int, StandIn]:
    """A stream that gets no further tokens until its worker's ``hangs`` is reset; its group, and its worker."""
    stream = await fleet.begin(tokens=TOKENS)
    (group,) = (group for group, worker in enumerate(fleet.workers) if worker.jobs)
    fleet.workers[group].hangs = True
    await eventually(lambda: all(each.entry.had_token for each in fleet.failover.dispatcher.in_flight.values()))
    return stream, group, fleet.workers[group]


def terminate(fleet: Fleet, group: int) -> None:
    fleet.workers[group].ends = True


def remove(fleet: Fleet, group: int) -> None:
    fleet.registry.leave(fleet.registry.source.table.groups[group])


def drain_group(fleet: Fleet, group: int) -> None:
    lifecycle(fleet, group).known.drains["operator"] = clock.monotonic()
    fleet.failover.route()


def lose_name(fleet: Fleet, group: int) -> None:
    fleet.registry.source.table.groups[group].http.host.is_gone = True


ENDS = [terminate, remove, drain_group, lose_name]


@pytest.mark.parametrize("end", ENDS)
async def test_streams_leave_once_the_holder_has_their_kv(siblings: Any, end: Callable[[Fleet, int], None]) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        epoch = lifecycle(fleet, group)
        worker.has_sent_backlog = False
        end(fleet, group)
        await eventually(lambda: worker.handovers)
        assert sum(fleet.tries) == 1
        assert group not in fleet.serving and not epoch.suspicions
        worker.has_sent_backlog = True
        assert await stream == RIGHT
        await eventually(lambda: not worker.open_handovers)
        assert fleet.failovers and {*fleet.failovers} <= {"left", "operator"}


@pytest.mark.parametrize("end", ENDS)
async def test_an_idle_worker_sends_its_kv_too(siblings: Any, end: Callable[[Fleet, int], None]) -> None:
    async with siblings() as fleet:
        end(fleet, 0)
        await eventually(lambda: fleet.workers[0].handovers and not fleet.workers[0].open_handovers)


@pytest.mark.parametrize("end", ENDS)
async def test_a_stream_finishes_where_it_is_if_the_others_are_full(
    siblings: Any, end: Callable[[Fleet, int], None]
) -> None:
    async with siblings(2, info={"max_running_requests": 1}) as fleet:
        stream, group, worker = await begin_stream(fleet)
        other = fleet.workers[1 - group]
        blocking = await fleet.begin(tokens=TOKENS)
        other.hangs = True
        end(fleet, group)
        await eventually(lambda: fleet.failover.groups.channels[group].handover.begin())
        worker.hangs = False
        assert await stream == RIGHT
        assert fleet.tries == [1, 1]
        other.hangs = False
        assert await blocking == RIGHT


async def test_the_end_of_the_grace_period_is_planned_too(siblings: Any) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        worker.has_sent_backlog = False
        terminate(fleet, group)
        await eventually(lambda: worker.handovers)
        (request,) = fleet.failover.dispatcher.in_flight.values()
        await worker.die()
        assert await stream == RIGHT
        await eventually(lambda: group not in fleet.failover.groups.channels)
        assert {*fleet.failovers} == {"left"}
        assert request.entry.redirects == request.entry.uncounted_migrations


async def test_streams_wait_for_the_next_holder_if_the_holder_ends_too(siblings: Any) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        terminate(fleet, (group + 1) % 3)
        await eventually(lambda: len(fleet.serving) == 2)
        terminate(fleet, group)
        await eventually(lambda: worker.handovers > 2)
        assert sum(fleet.tries) == 1
        worker.become_sibling(holder=fleet.workers[(group + 2) % 3])
        assert await stream == RIGHT
        assert fleet.tries[(group + 2) % 3] == 1


async def test_streams_avoid_a_holder_that_has_got_sigterm_since_its_last_poll(
    siblings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        interval_s = monitor.POLL_INTERVAL_S
        monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
        await asyncio.sleep(3 * interval_s)
        terminate(fleet, (group + 1) % 3)
        remove(fleet, group)
        await eventually(lambda: worker.handovers > 2 or sum(fleet.tries) > 1)
        assert sum(fleet.tries) == 1
        worker.become_sibling(holder=fleet.workers[(group + 2) % 3])
        assert await stream == RIGHT


@pytest.mark.parametrize("refusal", ["full queue", "internal error"])
@pytest.mark.parametrize("end", [terminate, remove])
async def test_a_stream_that_the_others_refuse_returns(
    siblings: Any, end: Callable[[Fleet, int], None], refusal: str
) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        for other in {*fleet.workers} - {worker}:
            other.full = refusal == "full queue"
            other.aborts_with = {"type": "abort", "status_code": 500, "message": "broken"}
        end(fleet, group)
        await eventually(lambda: len(worker.asked) == 2)
        assert worker.open_handovers == 1
        worker.hangs = False
        assert await stream == RIGHT


async def test_a_stream_returns_if_its_only_target_is_lost_before_its_first_token(siblings: Any) -> None:
    async with siblings(2) as fleet:
        stream, group, worker = await begin_stream(fleet)
        target = fleet.workers[1 - group]
        target.hangs = True
        terminate(fleet, group)
        await eventually(lambda: target.asked)
        await target.die()
        await eventually(lambda: len(worker.asked) == 2)
        assert worker.open_handovers == 1
        worker.hangs = False
        assert await stream == RIGHT


async def test_streams_stay_on_a_worker_that_shuts_down_and_does_not_get_the_call(siblings: Any) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        worker.hides_handover = True
        terminate(fleet, group)
        await eventually(lambda: worker.handovers > 1 or stream.done())
        worker.hangs = False
        assert await stream == RIGHT and sum(fleet.tries) == 1


async def test_a_worker_that_shuts_down_is_not_taken_for_a_paused_one(siblings: Any) -> None:
    """Or a stream that has just moved to it would get a pause's abort or mark."""
    async with siblings() as fleet:
        terminate(fleet, 0)
        watching = fleet.registry.source._monitors[0]
        await eventually(lambda: watching._says_unready and lifecycle(fleet, 0).ending)
        await eventually(lambda: not watching.channel.may_be_paused)


async def test_without_a_holder_streams_stay_on_a_worker_that_shuts_down(siblings: Any) -> None:
    async with siblings() as fleet:
        stream, group, worker = await begin_stream(fleet)
        worker.become_sibling(holder=None)
        terminate(fleet, group)
        await eventually(lambda: group not in fleet.serving)
        worker.hangs = False
        assert await stream == RIGHT
        assert sum(fleet.tries) == 1 and not worker.handovers
