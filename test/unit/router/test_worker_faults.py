"""One table of worker faults, run against both router modes. The workers are mocks with SGLang's timing and errors.

Intervals are shorter than the real ones. `test/e2e/test_real_worker_faults.py` has the faults of real workers.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, SHORT_HANG, SHORT_LEASE, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import Router, eventually
from sglang_kevlar.core import faults
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.router.relay import attempt
from sglang_kevlar.router.workers import health, known_answers, monitor, source, worker_channel
from sglang_kevlar.router.workers.faults import QUEUE_MESSAGES
from sglang_kevlar.router.workers.server_info import facts_of

pytestmark = [pytest.mark.gate, pytest.mark.io]

#: ``FINISH_ABORT`` in SGLang's managers/schedule_batch.py, and ``_abort_on_queued_limit`` in managers/scheduler.py
INTERNAL = {"type": "abort", "status_code": 500, "message": "NaN detected"}
OUT_OF_MEMORY = {**INTERNAL, "message": "Out of memory even after retracting all other requests in the decode batch."}
RETRACTED = {"type": "abort", "status_code": 503, "message": "Retracted under decode memory pressure."}
QUEUE_FULL = {"type": "abort", "status_code": 503, "message": "The request queue is full."}
TIMED_OUT = {"type": "abort", "status_code": 503, "message": "Request running timeout reached."}
INVALID = {"type": "abort", "status_code": 400, "message": "Failed to compile regex grammar"}
ABORTED = {"type": "abort", "status_code": None, "message": "Aborted"}
streamed_or_not = pytest.mark.parametrize(
    "stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=pytest.mark.slow)]
)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    return fleets(request.param, tmp_path, monkeypatch)


def set_on(name: str, value: Any) -> Callable[[StandIn], None]:
    return lambda worker: setattr(worker, name, value)


def lose_requests(worker: StandIn) -> None:
    for job in worker.jobs:
        job.state = "lost"


#: what happens to the worker of a running request, and the failovers that follow
WHILE_RUNNING = {
    "detokenizer-stops": (set_on("detokenizer_stopped", True), ["hang"]),
    "scheduler-hangs": (set_on("hangs", True), ["hang"]),
    "internal-error": (lambda worker: worker.abort_all(INTERNAL), []),
    "out-of-memory": (lambda worker: worker.abort_all(OUT_OF_MEMORY), []),
    "retracted-for-good": (lambda worker: worker.abort_all(RETRACTED), []),
    "pause-aborts": (StandIn.pause_by_abort, []),
    "connection-reset": (StandIn.break_answers, []),
    "request-lost": (lose_requests, []),
}


@streamed_or_not
@pytest.mark.parametrize("fault", WHILE_RUNNING)
async def test_running_request_survives_the_fault_of_its_worker(fleet, fault: str, stream: bool) -> None:
    happen, failovers = WHILE_RUNNING[fault]
    async with fleet(**SHORT_HANG if failovers or fault == "request-lost" else {}) as ours:
        result = await ours.begin(stream, rid="mine")
        happen(ours.workers[0])
        assert await result == RIGHT and sum(ours.tries) == 2 and ours.failovers == failovers


@pytest.mark.parametrize("message", QUEUE_MESSAGES)
async def test_stream_outlasts_load_shedding_on_its_only_worker(fleet, monkeypatch, message: str) -> None:
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 0.01)
    monkeypatch.setattr(faults, "QUEUE_FULL_TIMEOUT_S", 0.0)
    async with fleet(1, max_redirects=0) as ours:
        (worker,), result = ours.workers, await ours.begin(tokens=200)
        worker.aborts_with = QUEUE_FULL | {"message": message}
        worker.abort_all(worker.aborts_with)
        await eventually(lambda: ours.tries[0] > 10)
        worker.aborts_with = None
        assert await result == RIGHT and not ours.failovers


async def test_migrated_requests_are_retried_first_on_a_full_worker(fleet) -> None:
    async with fleet(info={"max_running_requests": 1}) as ours:
        stream, survivor = await ours.begin(tokens=200), ours.workers[1]
        survivor.full = True
        await ours.workers[0].die()
        await eventually(lambda: survivor.asked)
        new = ours.ask(tokens=5)
        await eventually(lambda: len(ours.failover.dispatcher.waiting))
        if isinstance(ours._front, Router):  # a request that runs no model does not wait
            waiting = 1
            while waiting == 1:  # the stream counts too, except during a retry
                report = await ours._front.ask("/v1/loads", method="GET")
                waiting = json.loads(report.body)["loads"][0]["num_waiting_reqs"]
            assert waiting == 2
        survivor.full = False
        assert [await stream, await new] == [RIGHT, RIGHT]
        assert [len(body["input_ids"]) for body in survivor.asked].index(2) == len(survivor.asked) - 1


async def test_request_tries_each_full_worker_once_although_one_is_less_crowded(fleet) -> None:
    async with fleet(info={"max_running_requests": 1}) as ours:
        running = [await ours.begin(tokens=10_000) for _ in range(2)]
        ours.workers[0].full = ours.workers[1].full = True
        assert (await ours.ask()).status == 503 and ours.tries == [2, 2]
        for each in running:
            each.cancel()


ON_ARRIVAL = {
    "internal-error": set_on("aborts_with", INTERNAL),
    "queue-full": set_on("aborts_with", QUEUE_FULL),
    "bad-gateway": set_on("proxy_status", 502),
    "gateway-timeout": set_on("proxy_status", 504),
}


@streamed_or_not
@pytest.mark.parametrize("fault", ON_ARRIVAL)
async def test_new_request_goes_to_another_worker_after_one_try(fleet, fault: str, stream: bool) -> None:
    async with fleet() as ours:
        ON_ARRIVAL[fault](ours.workers[0])
        assert await ours.ask(stream, 5) == RIGHT and ours.tries == [1, 1]


@streamed_or_not
@pytest.mark.parametrize(
    ("fault", "flags", "status", "tries"),
    [
        pytest.param(set_on("aborts_with", INVALID), {}, 400, 1, id="invalid"),
        pytest.param(set_on("aborts_with", TIMED_OUT), {}, 503, 1, id="running-timeout"),
        pytest.param(set_on("aborts_with", ABORTED), {}, None, 1, id="aborted-on-purpose"),
        pytest.param(set_on("aborts_with", INTERNAL), {}, 500, 2, id="internal-error"),
        pytest.param(set_on("aborts_with", INTERNAL), {"max_redirects": 0}, 500, 1, id="no-retries"),
        pytest.param(set_on("proxy_status", 504), {}, 504, 2, id="gateway-timeout"),
        pytest.param(set_on("proxy_status", 502), {}, 502, 4, id="bad-gateway"),
        pytest.param(set_on("proxy_status", 502), {"max_redirects": 1}, 502, 2, id="small-budget"),
    ],
)
async def test_fault_on_every_worker_ends_the_request_within_its_budget(
    fleet, stream: bool, fault, flags, status: int | None, tries: int
) -> None:
    async with fleet(3, error_budget=1, **flags) as ours:
        for worker in ours.workers:
            fault(worker)
        assert (await ours.ask(stream)).status == status and sum(ours.tries) == tries
        assert ours.serving == [0, 1, 2] and not ours.failovers, "nothing shows that a worker is to blame"


@streamed_or_not
@pytest.mark.parametrize(("reason", "serving"), [(INTERNAL, [1]), (OUT_OF_MEMORY, [0, 1]), (QUEUE_FULL, [0, 1])])
async def test_worker_is_taken_out_for_its_errors_but_not_for_its_load(fleet, stream, reason, serving) -> None:
    async with fleet(error_budget=3) as ours:
        ours.workers[0].aborts_with = reason
        assert [await ours.ask(stream, 2) for _ in range(8)] == [RIGHT] * 8
        await eventually(lambda: ours.serving == serving)
        assert (ours.tries[0] == 3) is bool(ours.failovers) is (serving == [1])


async def test_failovers_and_resends_share_one_budget(fleet) -> None:
    async with fleet(3, max_redirects=1) as ours:
        ours.workers[0].proxy_status = 502
        result = await ours.begin()
        await next(worker for worker in ours.workers if worker.jobs).die()
        assert "the limit" in (await result).message and sum(ours.tries) == 2


@streamed_or_not
async def test_resend_to_the_only_worker_avoids_the_id_that_the_worker_still_has(fleet, stream: bool) -> None:
    async with fleet(1) as ours:
        result = await ours.begin(stream, rid="mine")
        ours.workers[0].break_answers()
        assert await result == RIGHT and ours.workers[0].asked[0]["rid"] == "mine"


@pytest.mark.parametrize("stream", [pytest.param(True, marks=pytest.mark.slow), False])
async def test_poison_request_crashes_two_workers_that_linger(fleet, monkeypatch, stream: bool) -> None:
    async with fleet(5, **SHORT_LEASE) as ours:
        monkeypatch.setattr(attempt, "PRESUMED_PREFILL_S", 0.5)  # after the crash, and before the lease expires
        for worker in ours.workers:
            worker.poison, worker.lingers_s = lambda body: True, 1.0
        assert "one after the other" in (await ours.ask(stream)).message and sum(ours.tries) == 2


@pytest.mark.parametrize(("outage", "streams"), [("silent", 0), ("paused", 0), ("paused", 1)])
async def test_outage_of_all_workers_is_blamed_on_no_request(fleet, monkeypatch, outage: str, streams: int) -> None:
    """The request's worker is lost first. The other one is lost after the request has moved there."""
    poll_until_lost, may_be_lost = monitor.WorkerMonitor.poll_until_lost, [asyncio.Event(), asyncio.Event()]

    async def lose_in_order(polls: monitor.WorkerMonitor) -> Any:
        loss = await poll_until_lost(polls)
        polls._on_suspicion(loss.cause)  # slow polls may find the loss before any suspicion
        await may_be_lost[polls.channel.group].wait()
        return loss

    monkeypatch.setattr(monitor.WorkerMonitor, "poll_until_lost", lose_in_order)
    monkeypatch.setattr(health, "PAUSE_PROBE_S", 0.3)
    limit = SHORT_LEASE if outage == "silent" else SHORT_HANG
    async with fleet(hold_timeout=0.0, max_redirects=1, restart_backoff=0.01, **limit) as ours:
        dispatcher, known = ours.failover.dispatcher, ours.failover.worker_groups.known
        dispatcher.waiting.queue.timeout_s = 60.0  # the flag ends only the wait for a paused worker
        results = [await ours.begin(tokens=200) for _ in range(streams)]
        for worker in ours.workers:
            setattr(worker, outage, True)
        await eventually(lambda: known(0).lifecycle.suspicions and known(1).lifecycle.suspicions)
        results.append(ours.ask(tokens=4))
        await eventually(lambda: len(dispatcher.in_flight) == len(results))
        *_, request = dispatcher.in_flight.values()
        entry, starts = request.entry, request.is_relayed or outage == "paused"  # token mode waits for the headers
        for lost in (1, 2):
            await eventually(lambda: entry.attempt is not None and (entry.started or not starts))
            may_be_lost[entry.attempt.group].set()
            await eventually(lambda lost=lost: len(ours.failovers) == lost)
        for worker, event in zip(ours.workers, may_be_lost, strict=True):
            setattr(worker, outage, False)
            event.clear()
        assert await asyncio.gather(*results) == [RIGHT] * len(results)


@pytest.mark.slow
async def test_unstreamed_request_that_crashes_workers_after_its_prefill_is_refused(fleet) -> None:
    async with fleet(5) as ours:

        def alive() -> list[StandIn]:
            return [worker for worker in ours.workers if worker.is_alive]

        result = ours.ask(stream=False, tokens=10_000)
        while not result.done():
            await eventually(lambda: result.done() or any(job.tokens[100:] for w in alive() for job in w.jobs))
            for worker in [worker for worker in alive() if worker.jobs]:
                await worker.die()
        assert "one after the other" in result.result().message and sum(ours.tries) <= 3


@pytest.mark.slow
async def test_only_the_lost_request_of_a_busy_worker_migrates(fleet) -> None:
    async with fleet(**SHORT_HANG) as ours:
        lost, _, kept = [await ours.begin(tokens=tokens) for tokens in (150, 10, 400)]
        ours.workers[0].jobs[0].state = "lost"
        assert [await lost, await kept] == [RIGHT] * 2 and ours.tries == [2, 2] and not ours.failovers


@pytest.mark.slow
@pytest.mark.parametrize("dp_aware", [False, True])
async def test_only_the_streams_of_a_dead_dp_rank_migrate(fleet, dp_aware: bool) -> None:
    async with fleet(info={"attn_dp_size": 2}, dp_aware=dp_aware, **SHORT_HANG) as ours:
        dead, _, kept = [await ours.begin(tokens=tokens) for tokens in (150, 10, 400)]
        first, second = ours.workers[0].jobs
        assert first.rank != second.rank
        ours.workers[0].dead_ranks.add(first.rank)
        assert [await dead, await kept] == [RIGHT] * 2 and ours.tries == [2, 2] and not ours.failovers


@pytest.mark.slow
@pytest.mark.parametrize("why", ["retracted", "paused", "unstreamed"])
async def test_request_that_waits_for_a_reason_stays(fleet, why: str, monkeypatch) -> None:
    monkeypatch.setattr(health, "PAUSE_PROBE_S", 0.1)
    async with fleet(1, **SHORT_HANG) as ours:
        (worker,) = ours.workers
        results = [await ours.begin(why != "unstreamed", tokens=5000) for _ in range(2)]
        if why == "retracted":
            worker.jobs[0].state = "waiting"
        worker.paused = why == "paused"
        await asyncio.sleep(2 * SHORT_HANG["hang_timeout"])
        assert ours.tries == [2] and not ours.failovers and not any(result.done() for result in results)
        for result in results:
            result.cancel()


async def test_requests_leave_a_server_without_a_replica_which_returns_with_its_replica(fleet, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "NO_REPLICA_GRACE_S", 0.1)
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.01)
    monkeypatch.setattr(health, "PROBE_INTERVAL_S", 0.01)
    async with fleet() as ours:
        result = await ours.begin()
        ours.workers[0].lose_replica()
        assert await result == RIGHT and ours.tries == [1, 1]
        assert (ours.failovers, ours.serving) == (["report"], [1])
        ours.workers[0].regain_replica()
        await eventually(lambda: ours.serving == [0, 1])


async def test_only_a_stream_that_the_router_cannot_resume_waits_for_its_servers_replica(fleet, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "NO_REPLICA_GRACE_S", 0.1)
    async with fleet() as ours:
        stays, _, leaves = [await ours.begin(tokens=150) for _ in range(3)]
        ours.workers[0].lose_replica()
        first, *_ = ours.failover.dispatcher.in_flight.values()
        ours.failover.journal.forbid_resume(first.entry, "its state is in its worker")
        assert await leaves == RIGHT and ours.tries == [2, 2] and not stays.done()
        ours.workers[0].regain_replica()
        assert await stays == RIGHT and ours.tries == [2, 2]


async def test_a_hang_of_the_only_server_is_left_to_it_if_it_runs_sglang_kevlar(fleet, monkeypatch) -> None:
    monkeypatch.setattr(source, "facts_of", lambda info, _: facts_of(info, {"paths": {"/kevlar/status": {}}}))
    async with fleet(1, hang_timeout=0.2) as ours:
        result = await ours.begin()
        ours.workers[0].hangs = True
        await asyncio.sleep(0.6)
        ours.workers[0].hangs = False
        assert await result == RIGHT and ours.tries == [1]


@pytest.mark.parametrize("first_back", [0, 1])
async def test_requests_stay_with_their_kv_while_no_other_server_has_a_replica(fleet, monkeypatch, first_back) -> None:
    monkeypatch.setattr(monitor, "NO_REPLICA_GRACE_S", 0.1)
    async with fleet(hang_timeout=0.2) as ours:
        ours.workers[1].lose_replica()
        await eventually(lambda: ours.failovers == ["report"])
        result = await ours.begin()
        ours.workers[0].lose_replica()
        await asyncio.sleep(0.6)
        assert ours.serving == [0] and not result.done()
        ours.workers[first_back].regain_replica()
        assert await result == RIGHT and ours.tries == [1, first_back]


@pytest.mark.parametrize("fleet", ["relay"], indirect=True)  # token mode sends ids, and relays a text that it refuses
async def test_long_text_that_blocks_the_worker_causes_no_failover(fleet) -> None:
    async with fleet(**SHORT_LEASE) as ours:
        for worker in ours.workers:
            worker.encode_s_per_character = 1.55e-6  # as measured with SmolLM2's tokenizer
        response = await ours._front.ask("/generate", {"text": "word " * 100_000})
        assert response.status == 400 and ours.tries == [1, 0] and not ours.failovers


async def test_a_queued_probe_of_the_router_counts_as_no_load_and_no_audit_joins_a_queue(fleet) -> None:
    async with fleet(1) as ours:
        channel = ours.failover.groups.channels[0]

        def counted(waiting: int) -> tuple[int, ...]:
            channel.set_loads([{"num_running_reqs": 4, "num_waiting_reqs": waiting}])
            channel.report_queues(ours=4)
            lifecycle = channel.lifecycle
            return lifecycle.queued_requests, lifecycle.foreign_requests, channel.load_report[0]["num_waiting_reqs"]

        with channel.probing():
            assert [counted(waiting) for waiting in (3, 0, 1)] == [(2, 2, 2), (0, 0, 0), (0, 0, 0)]
            assert channel.loads[0].num_waiting_reqs == 1, "the queue still explains why the probe has no token"
        assert counted(1) == (1, 1, 1)
        with pytest.raises(InconclusiveError, match="requests of clients wait"):
            await known_answers._ask(channel)
