"""The router's own trouble is no worker's fault, in either mode. The workers are mocks."""

from __future__ import annotations

import asyncio
import errno
import os
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.crowd import Crowd, limit_open_files
from kevlar_testing.fakes.mock_fleet import RIGHT, SHORT_LEASE, Fleet, fleets
from kevlar_testing.fakes.mock_worker import StandIn, answer
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.fakes.router_process import client, events_of, router_process
from sglang_kevlar.core import failover, faults, rebalance
from sglang_kevlar.router.workers import addresses, http, worker_channel
from sglang_kevlar.router.workers.table import WorkerAddress

pytestmark = [pytest.mark.gate, pytest.mark.io]


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 0.02)
    monkeypatch.setattr(addresses, "PROBE_INTERVAL_S", 0.02)
    return fleets(request.param, tmp_path, monkeypatch)


def fail_connects(patch: pytest.MonkeyPatch, ours: Fleet, error: Exception) -> None:
    """Every request and poll needs a new connection, and gets ``error``."""

    async def fail(*_: Any, **__: Any) -> None:
        raise error

    patch.setattr(asyncio.get_running_loop(), "create_connection", fail)
    patch.setattr(http, "MAX_IDLE_CONNECTIONS", 0)
    for worker in ours.registry.active_workers():
        for connection in worker.http._idle:
            connection.close()


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def alert(reason: str) -> ssl.SSLError:
    error = ssl.SSLError(1, reason)
    error.reason = reason
    return error


def slow(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (os_error(errno.EMFILE), "the router has no file descriptors left"),
        slow(os_error(errno.ENFILE), "fs.file-max"),
        slow(os_error(errno.ENOBUFS), "no memory left for sockets"),
        slow(os_error(errno.EADDRNOTAVAIL), "no local port"),
        slow(MemoryError(), "the router is out of memory"),
        slow(alert("SSLV3_ALERT_CERTIFICATE_EXPIRED"), "refuses the router's client certificate"),
    ],
)
async def test_workers_keep_their_requests_and_new_ones_wait(fleet, error, cause: str, monkeypatch, caplog) -> None:
    async with fleet(**SHORT_LEASE) as ours:
        running = await ours.begin(tokens=200)
        with monkeypatch.context() as patch:
            for worker in ours.workers:
                worker.hangs = True  # tokens would vouch for it
            fail_connects(patch, ours, error)
            waiting = ours.ask()
            await eventually(lambda: caplog.text.count("Cannot poll") == 2)
            await asyncio.sleep(1.5 * SHORT_LEASE["lease"])
        for worker in ours.workers:
            worker.hangs = False
        assert [await running, await waiting] == [RIGHT, RIGHT]
        assert not ours.failovers and sum(ours.tries) == 2
    assert caplog.text.count("Cannot poll") == 2 and cause in caplog.text and "retrying" not in caplog.text


async def test_request_whose_wait_is_over_is_not_moved_during_its_prefill(fleet, monkeypatch) -> None:
    monkeypatch.setattr(rebalance, "MIN_WAIT_S", 0.02)
    monkeypatch.setattr(worker_channel.WorkerChannel, "report_queues", lambda *_: None)  # as between two polls
    async with fleet() as ours:
        with monkeypatch.context() as patch:
            for worker in ours.workers:
                worker.hangs = True
            fail_connects(patch, ours, os_error(errno.EMFILE))
            waiting = ours.ask(tokens=5)
            await eventually(lambda: any(each.held_requests for each in ours.failover.groups.channels.values()))
        await eventually(lambda: sum(ours.tries))
        await asyncio.sleep(2 * failover.POLL_INTERVAL_S)
        for worker in ours.workers:
            worker.hangs = False
        assert await waiting == RIGHT and sum(ours.tries) == 1


async def test_request_whose_client_leaves_while_it_waits_no_longer_counts_as_queued(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 60)
    monkeypatch.setattr(rebalance, "MIN_WAIT_S", 60)
    monkeypatch.setattr(worker_channel.WorkerChannel, "report_queues", lambda *_: None)  # as between two polls
    async with fleets("relay", tmp_path, monkeypatch)() as ours:
        channels = list(ours.failover.groups.channels.values())
        with monkeypatch.context() as patch:
            fail_connects(patch, ours, os_error(errno.EMFILE))
            waiting = ours._front.begin("/generate", {"input_ids": [1, 7]})
            await eventually(lambda: any(each.lifecycle.queued_requests for each in channels))
            await waiting.leave()
            await eventually(lambda: not any(each.held_requests for each in channels))
            assert [each.lifecycle.queued_requests for each in channels] == [0, 0]


async def test_request_that_has_waited_in_vain_gets_503_with_the_cause(fleet, monkeypatch) -> None:
    monkeypatch.setattr(faults, "QUEUE_FULL_TIMEOUT_S", 0.1)
    async with fleet() as ours:
        fail_connects(monkeypatch, ours, os_error(errno.EMFILE))
        for worker in ours.workers:
            worker.break_connections()  # also the idle one, which the router cannot open again
        result = await ours.ask()
        assert result.status == 503 and "ulimit -n" in result.message and "queue has been full" not in result.message
        assert not ours.failovers


@pytest.mark.slow
async def test_worker_that_exits_during_a_shortage_fails_over_afterwards(fleet, monkeypatch, caplog) -> None:
    async with fleet() as ours:
        running = await ours.begin(tokens=200)
        with monkeypatch.context() as patch:
            fail_connects(patch, ours, os_error(errno.EMFILE))
            await next(worker for worker in ours.workers if worker.jobs).die()
            await eventually(lambda: caplog.text.count("Cannot poll") == 2)
        assert await running == RIGHT
        await eventually(lambda: ours.failovers == ["exit"])


@pytest.mark.slow
async def test_router_that_stalls_during_a_poll_gives_up_no_worker(fleet, monkeypatch) -> None:
    async with fleet(count=1, lease=2.0) as ours:
        (worker,) = ours.registry.active_workers()
        ask, polls = worker.http.ask, []

        async def stall_once(*paths: str, **options: Any) -> Any:
            polls.extend(path for path in paths if path == "/model_info")
            if "/model_info" in paths and len(polls) == 1:
                await asyncio.sleep(2.5)  # all that a poll sees of a router that swaps
                raise TimeoutError  # the event loop runs timers before it reads
            return await ask(*paths, **options)

        monkeypatch.setattr(worker.http, "ask", stall_once)
        await eventually(lambda: len(polls) > 2 or ours.failovers)
        assert not ours.failovers


async def test_posted_key_is_used_at_once_and_moves_no_request(fleet, caplog) -> None:
    async with fleet() as ours:
        running, worker = await ours.begin(tokens=200), ours.workers[0]
        worker._key = "new"
        await eventually(lambda: ours.serving == [1])
        assert f"{worker.url} refuses the router's API key" in caplog.text
        assert await asyncio.gather(*(ours.ask() for _ in range(4))) == [RIGHT] * 4  # from the other worker
        for key in ("new", "newer"):
            worker._key = key
            ours.registry.register(WorkerAddress(worker.url, key))
            before = len(worker.asked)
            async with asyncio.timeout(20):
                while len(worker.asked) == before:  # it is suspect until its next poll
                    assert await asyncio.gather(*(ours.ask(tokens=5) for _ in range(20))) == [RIGHT] * 20
        assert await running == RIGHT and not ours.failovers


async def test_worker_that_refuses_the_key_for_good_is_given_up_with_that_cause(fleet, caplog) -> None:
    async with fleet(hold_timeout=0.2) as ours:
        ours.workers[0]._key = "new"
        await eventually(lambda: ours.failovers == ["unfit"])
        assert "refuses the router's API key" in ours.failover._events.history()[0]["cause"]


async def test_160_clients_on_128_descriptors_are_all_served_and_no_worker_is_given_up(tmp_path: Path) -> None:
    workers = [await StandIn().start() for _ in range(2)]
    command = [sys.executable, "-m", "sglang_kevlar", "router", "--router-mode=relay", "--port=0", "--lease=60"]
    command += ["--worker-urls", *(worker.url for worker in workers)]
    body = {"input_ids": [1], "sampling_params": {"max_new_tokens": 5, "temperature": 0}, "stream": True}
    async with router_process(command, tmp_path) as router, client(router.url) as operator:
        await router.until_serving(2)
        await eventually(lambda: not any(worker.jobs for worker in workers))
        limit_open_files(router.process.pid, 128)
        for worker in workers:
            worker.hangs = True
        crowd = Crowd(router.url, body, clients=160)
        await eventually(lambda: crowd.ends[503] > 320 and sum(len(worker.jobs) for worker in workers) >= 30)
        for worker in workers:
            worker.hangs = False
        served = await crowd.served
        assert all(events_of(each.decode())[-1]["output_ids"] == answer([1], 5) for each in served)
        assert not (await operator.get("/kevlar/status")).json()["failovers"]
        assert "no file descriptors for more than" in router.log and "Cannot poll" not in router.log
    await asyncio.gather(*(worker.die() for worker in workers))
