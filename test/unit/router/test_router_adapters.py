"""LoRA adapters belong to the fleet. Mock workers, of our own and unmodified ones, behind routers in relay mode.

Token mode shares all of this code. `test_worker_restarts.py` places its requests, and `e2e/test_fleet_adapters.py` has
real servers.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.mock_fleet import FLAGS
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import SECRET, Router, eventually, router
from sglang_kevlar.ctl.tables import format_groups
from sglang_kevlar.pod_protocol.adapter_report import AdapterChange
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD
from sglang_kevlar.router.workers import fleet_adapters, monitor, source, worker_adapters

pytestmark = [pytest.mark.gate, pytest.mark.io]

both_kinds = pytest.mark.parametrize("are_ours", [True, False], ids=["ours", "unmodified"])


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(monitor, "POLL_TIMEOUT_S", 60.0)
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.02)
    monkeypatch.setattr(source, "EPOCH_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(worker_adapters, "READ_TIMEOUT_S", 60.0)
    monkeypatch.setattr(worker_adapters, "FIRST_RETRY_S", 0.02)
    monkeypatch.setattr(fleet_adapters, "MIN_SEARCH_INTERVAL_S", 0.0)
    monkeypatch.setattr(fleet_adapters, "MAX_REPORT_AGE_S", 0.04)


def stop_polls(monkeypatch: pytest.MonkeyPatch, max_report_age_s: float = 120.0) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
    monkeypatch.setattr(fleet_adapters, "MAX_REPORT_AGE_S", max_report_age_s)


@asynccontextmanager
async def pods(count: int, are_ours: bool = True) -> AsyncIterator[list[StandIn]]:
    """They share a file system."""
    files = {"/old": "old", "/new": "new"}
    info = {"enable_lora": True, "served_model_name": "m"} | ({OFFER_FIELD: None} if are_ours else {})
    async with AsyncExitStack() as stack:
        workers = [StandIn(info=info) for _ in range(count)]
        for worker in workers:
            worker.adapter_files, worker.reports_adapters = files, are_ours
            stack.push_async_callback((await worker.start()).die)
        yield workers


def in_front_of(workers: list[Any], **flags: Any) -> AbstractAsyncContextManager[Router]:
    return router(*workers, **FLAGS | flags)


async def load(ours: Router, name: str, path: str) -> Exchange:
    return await ours.ask("/load_lora_adapter", {"lora_name": name, "lora_path": path})


async def unload(ours: Router, name: str) -> Exchange:
    return await ours.ask("/unload_lora_adapter", {"lora_name": name})


def begin(ours: Router, name: str | list[str], tokens: int = 1, stream: bool = False) -> Exchange:
    body = {"input_ids": [1], "sampling_params": {"max_new_tokens": tokens}, "lora_path": name, "stream": stream}
    return ours.begin("/generate", body)


async def files_used(ours: Router, workers: list[StandIn], name: str | list[str]) -> list[set[str]]:
    """By worker, the files with which it answers some requests."""
    for worker in workers:
        worker.adapters_used.clear()
    for _ in range(2 * len(workers)):
        response = await begin(ours, name).end()
        assert response.status == 200, response.body
    return [set(worker.adapters_used) for worker in workers]


def status_of(ours: Router, name: str) -> dict[str, Any]:
    return ours.core.kevlar_status().get("adapters", {}).get(name, {"groups": [], "errors": {}})


async def until_on(ours: Router, name: str, *groups: int) -> None:
    await eventually(lambda: status_of(ours, name)["groups"] == [*groups])


async def kill(ours: Router, workers: list[StandIn], group: int) -> None:
    lifecycle = ours.workers[group].lifecycle
    await workers[group].die()
    await eventually(lambda: lifecycle.is_over)


async def restart(ours: Router, workers: list[StandIn], group: int) -> None:
    await kill(ours, workers, group)
    await workers[group].start()
    await eventually(lambda: ours.workers[group].lifecycle.serves)


async def come_back(worker: StandIn) -> None:
    """As after a partition: the worker has kept its state."""
    await worker.start(keeps_state=True)


def results(response: Exchange) -> list[str]:
    return [each["result"] for each in response.json()["workers"].values()]


# ---- one call for all workers


@both_kinds
async def test_one_call_loads_replaces_and_unloads_everywhere(are_ours: bool) -> None:
    async with pods(2, are_ours) as workers, in_front_of(workers) as ours:
        for files in ("old", "new"):
            response = await load(ours, "a", f"/{files}")
            assert response.json()["success"] and results(response) == ["done"] * 2
            assert await files_used(ours, workers, "a") == [{files}] * 2
        assert results(await unload(ours, "a")) == ["done"] * 2
        asked = [len(worker.asked) for worker in workers]
        refusal = await begin(ours, "a").end()
        assert refusal.status == 400 and "'a' has been unloaded" in refusal.message
        assert [len(worker.asked) for worker in workers] == asked and not workers[0].lora.cards()
        assert (await unload(ours, "typo")).status == 400


@both_kinds
async def test_restarted_worker_catches_up_before_it_gets_the_requests(are_ours: bool) -> None:
    async with pods(2, are_ours) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        workers[0].adapter_files = {}  # its volume comes late
        await restart(ours, workers, 0)
        await eventually(lambda: "does not exist" in status_of(ours, "a")["errors"].get("0", ""))
        assert await files_used(ours, workers, "a") == [set(), {"old"}]
        workers[0].adapter_files["/old"] = "old"
        await until_on(ours, "a", 0, 1)
        await kill(ours, workers, 1)
        assert await files_used(ours, workers, "a") == [{"old"}, set()] and not status_of(ours, "a")["errors"]


@both_kinds
async def test_bad_replacement_leaves_the_adapter_as_it_was(are_ours: bool) -> None:
    async with pods(3, are_ours) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        response = await load(ours, "a", "/typo")
        assert response.status == 400 and "/typo does not exist" in response.json()["error_message"]
        assert sum("a" in worker.adapters - worker.evicted for worker in workers) >= 2
        await until_on(ours, "a", 0, 1, 2)
        assert await files_used(ours, workers, "a") == [{"old"}] * 3


async def test_result_names_the_worker_that_refuses_and_the_one_that_is_away() -> None:
    async with pods(3) as workers, in_front_of(workers, worker_admin_api_key="k") as ours:
        workers[0].admin_key, workers[1].admin_key = "k", "another"
        await kill(ours, workers, 2)
        response = await load(ours, "a", "/old")
        assert response.status == 500 and results(response) == ["done", "failed", "pending"]
        assert "--worker-admin-api-key" in response.json()["error_message"]


async def test_call_does_not_wait_for_a_worker_that_is_lost_meanwhile() -> None:
    async with pods(2) as workers, in_front_of(workers) as ours:
        workers[1].lora.hangs = True
        call = ours.begin("/load_lora_adapter", {"lora_name": "a", "lora_path": "/old"})
        await eventually(lambda: workers[1].lora.open_calls)
        ours.core.workers.kill(1, ours.workers[1].epoch, "it hangs")
        assert results(await asyncio.wait_for(call.end(), 20)) == ["done", "pending"] and call.status == 200
        workers[1].lora.hangs = False


@pytest.mark.parametrize("path", ["/load_lora_adapter", "/unload_lora_adapter"])
async def test_change_needs_an_admin_and_a_valid_body(path: str) -> None:
    async with pods(1) as workers, in_front_of(workers, admin_key_optional=False) as ours:
        assert (await ours.ask(path, {"lora_name": "a", "lora_path": "/old"})).status == 403
        for body in ({}, [], {"lora_name": "", "lora_path": "/old"}, {"lora_name": 1, "lora_path": "/old"}):
            assert (await ours.ask(path, body, authorization=f"Bearer {SECRET}")).status == 400
        tensors = await ours.ask("/load_lora_adapter_from_tensors", {}, authorization=f"Bearer {SECRET}")
        assert "applies to a single worker" in tensors.message and not workers[0].adapters


async def test_unmodified_worker_that_restarts_within_its_epoch_catches_up() -> None:
    async with pods(1, are_ours=False) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        workers[0].adapters.clear()
        workers[0]._info["startup_time"] = {"scheduler_e2e": -1}
        await eventually(lambda: "a" in workers[0].adapters)


async def test_pod_of_an_earlier_release_follows_like_an_unmodified_worker() -> None:
    async with pods(2) as workers:
        await workers[0].die()
        workers[0].reports_adapters = False
        await workers[0].start()
        async with in_front_of(workers) as ours:
            assert results(await load(ours, "a", "/old")) == ["done"] * 2
            assert await files_used(ours, workers, "a") == [{"old"}] * 2


async def test_router_does_not_bring_back_what_another_has_unloaded_on_unmodified_workers() -> None:
    async with pods(2, are_ours=False) as workers, in_front_of(workers) as one, in_front_of(workers) as other:
        await load(one, "a", "/old")
        assert (await unload(other, "a")).status == 200
        await eventually(lambda: not one.core.workers.adapters.changes)
        await until_on(one, "a")
        assert (await begin(one, "a").end()).status == 400


# ---- the pods keep the state


async def test_routers_agree_and_a_new_one_learns_from_the_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    async with pods(2) as workers:
        with monkeypatch.context() as without_polls:
            stop_polls(without_polls)
            async with in_front_of(workers) as one, in_front_of(workers) as other:
                await load(one, "a", "/old")
                assert await files_used(other, workers, "a") == [{"old"}] * 2
                without_polls.setattr(fleet_adapters.time, "time_ns", lambda: 0)  # its clock is behind
                assert (await unload(other, "a")).status == 200
                assert (await load(one, "a", "/new")).status == 200
        await workers[0].die()
        await workers[0].start()
        async with in_front_of(workers) as new:
            await until_on(new, "a", 0, 1)
            assert await files_used(new, workers, "a") == [{"new"}] * 2


@pytest.mark.parametrize("path", ["/new", None], ids=["replaced", "unloaded"])
async def test_other_router_avoids_a_pod_that_has_missed_a_call_once_that_returns(
    path: str | None, monkeypatch
) -> None:
    stop_polls(monkeypatch, max_report_age_s=0.3)
    async with pods(2) as workers, in_front_of(workers) as one, in_front_of(workers) as other:
        await load(one, "a", "/old")
        monkeypatch.setattr(one.core.workers, "_probe", lambda *_: asyncio.sleep(0))
        one.core.workers.kill(0, one.workers[0].epoch, "only the other router has seen it come back")
        await eventually(lambda: not one.workers[0].lifecycle.is_ready)
        assert await files_used(other, workers, "a") == [{"old"}] * 2
        if path is None:
            assert results(await unload(one, "a")) == ["pending", "done"]
            assert (await begin(other, "a").end()).status == 400
        else:
            assert results(await load(one, "a", path)) == ["pending", "done"]
            assert set().union(*await files_used(other, workers, "a")) == {"new"}


async def test_pod_that_was_away_brings_no_adapter_back_to_a_new_router() -> None:
    async with pods(2) as workers:
        async with in_front_of(workers) as ours:
            for name in ("replaced", "unloaded"):
                await load(ours, name, "/old")
            await kill(ours, workers, 0)
            assert results(await load(ours, "replaced", "/new")) == ["pending", "done"]
            assert (await unload(ours, "unloaded")).status == 200
        await come_back(workers[0])
        workers[0].admin_key = "a key that keeps it from catching up"
        workers[1].paused = workers[1].unready = workers[1].ends = True  # so that the outdated pod joins first
        async with in_front_of([workers[0], workers[1].url]) as new:
            assert (await begin(new, "unloaded").end()).status == 400
            assert status_of(new, "replaced")["groups"] in ([], [1])
            workers[0].admin_key = None
            await eventually(lambda: workers[0].adapters == {"replaced"} and 0 in status_of(new, "replaced")["groups"])
            assert workers[0].lora.loaded["replaced"].digest == "new"


async def test_files_that_have_changed_under_their_path_are_not_mixed() -> None:
    async with pods(2) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        workers[0].adapter_files["/old"] = "retrained"
        await restart(ours, workers, 0)
        await eventually(lambda: "differ" in status_of(ours, "a")["errors"].get("0", ""))
        assert await files_used(ours, workers, "a") == [set(), {"old"}]
        shown = format_groups(ours.core.kevlar_status())
        assert "LoRA adapters on groups 1 (1): a\ngroup 0 cannot load a: the files in /old differ" in shown
        await load(ours, "a", "/old")
        assert await files_used(ours, workers, "a") == [{"retrained"}] * 2


async def test_request_waits_while_the_only_pod_replaces_its_adapter(monkeypatch: pytest.MonkeyPatch) -> None:
    stop_polls(monkeypatch)
    async with pods(1) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        workers[0].adapters.clear()  # for another router
        waiting = begin(ours, "a")
        await eventually(lambda: ours.relay.held)
        await load(ours, "a", "/new")
        assert (await waiting.end()).status == 200 and workers[0].adapters_used == ["new"]


@both_kinds
async def test_batch_goes_only_where_all_of_its_adapters_are_current(are_ours: bool) -> None:
    async with pods(2, are_ours) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/new")
        await load(ours, "b", "/old")
        workers[1].admin_key = "a key that keeps it from following"
        await load(ours, "b", "/new")
        assert await files_used(ours, workers, ["a", "b"]) == [{"new"}, set()]
        await unload(ours, "b")
        assert "'b' has been unloaded" in (await begin(ours, ["a", "b"]).end()).message


async def test_typo_in_a_batch_costs_its_other_adapters_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    stop_polls(monkeypatch)
    async with pods(2) as workers, in_front_of(workers) as ours:
        await load(ours, "a", "/old")
        assert (await asyncio.wait_for(begin(ours, ["a", "typo"]).end(), 20)).status == 400
        assert await files_used(ours, workers, "a") == [{"old"}] * 2


# ---- a controller loads adapters on some workers


@both_kinds
async def test_controllers_adapter_stays_on_its_worker_and_its_requests_follow_it(are_ours: bool) -> None:
    async with pods(6, are_ours) as workers, in_front_of(workers) as ours:
        await load(ours, "x", "/new")
        await unload(ours, "x")
        for group, files in ((5, "old"), (1, "new")):
            workers[group].lora.load("x", f"/{files}")
            used = await files_used(ours, workers, "x")
            assert used.pop(group) == {files} and not any(used)
            workers[group].lora.unload("x")
            await until_on(ours, "x")
            assert (await begin(ours, "x").end()).status == 400


async def test_our_pod_refuses_an_unloaded_adapter_before_the_next_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    stop_polls(monkeypatch)
    async with pods(2) as workers, in_front_of(workers) as ours:
        workers[0].lora.load("x", "/old")
        assert await files_used(ours, workers, "x") == [{"old"}, set()]
        workers[0].lora.unload("x")
        workers[1].lora.load("x", "/new")
        assert await files_used(ours, workers, "x") == [set(), {"new"}]


@both_kinds
async def test_request_waits_for_the_only_worker_of_its_adapter_and_for_the_controller(are_ours: bool) -> None:
    async with pods(2, are_ours) as workers, in_front_of(workers) as ours:
        workers[0].lora.load("x", "/old")
        workers[1].lora.load("y", "/old")
        await until_on(ours, "x", 0)
        await kill(ours, workers, 0)
        waiting = begin(ours, "x")
        await eventually(lambda: ours.relay.held)
        await workers[0].start()
        await ours.until_serving(2)
        assert (await begin(ours, "y").end()).status == 200 and ours.relay.held == 1
        workers[0].lora.load("x", "/old")
        assert (await waiting.end()).status == 200 and len(workers[1].asked) == 1


async def test_wait_for_an_adapter_ends_with_503() -> None:
    async with pods(2) as workers, in_front_of(workers, hold_timeout=0.1) as ours:
        workers[0].lora.load("x", "/old")
        await until_on(ours, "x", 0)
        await kill(ours, workers, 0)
        for _ in range(2):
            refusal = await begin(ours, "x").end()
            assert refusal.status == 503 and "LoRA adapter 'x'" in refusal.message


async def test_waiting_request_is_refused_when_its_adapter_is_unloaded() -> None:
    async with pods(2) as workers, in_front_of(workers) as ours:
        workers[0].lora.load("x", "/old")
        await until_on(ours, "x", 0)
        await kill(ours, workers, 0)
        waiting = begin(ours, "x")
        await eventually(lambda: ours.relay.held)
        await unload(ours, "x")
        assert (await waiting.end()).status == 400


# ---- what clients and operators see


@both_kinds
async def test_models_are_those_of_the_fleet(are_ours: bool) -> None:
    async with pods(2, are_ours) as workers, in_front_of(workers) as ours:
        for group, name in enumerate(("x", "team/y")):
            workers[group].lora.load(name, "/old")
            await until_on(ours, name, group)
        workers[0].lora.load("unloaded", "/old")
        workers[0].admin_key = "a key that keeps it from unloading"
        await unload(ours, "unloaded")
        for _ in range(4):
            cards = (await ours.ask("/v1/models", method="GET")).json()["data"]
            assert sorted(card["id"] for card in cards) == ["m", "team/y", "x"]
            card = (await ours.ask("/v1/models/team/y", method="GET")).json()
            assert (card["id"], card["parent"], card["root"]) == ("team/y", "m", "/old")


@pytest.mark.parametrize("stream", [False, True])
async def test_refusal_names_no_other_adapter(stream: bool) -> None:
    async with pods(2, are_ours=False) as workers, in_front_of(workers) as ours:
        await load(ours, "another customer", "/old")
        refusal = await begin(ours, "typo", stream=stream).end()
        assert b"never been loaded: typo" in refusal.body and b"another customer" not in refusal.body


async def lines_run_by(work: Callable[[], Any]) -> int:
    """Counts the lines of the router's code."""
    lines = 0

    def count(frame: Any, event: str, _: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return count if "/sglang_kevlar/" in frame.f_code.co_filename else None

    earlier = sys.gettrace()
    sys.settrace(count)
    try:
        await work()
    finally:
        sys.settrace(earlier)
    return lines


@both_kinds
async def test_poll_and_placement_do_not_grow_with_the_adapters(are_ours: bool, monkeypatch) -> None:
    stop_polls(monkeypatch)

    async def costs(adapters: int) -> list[int]:
        async with pods(3, are_ours) as workers:
            for worker, name in itertools.product(workers, map(str, range(adapters))):
                if are_ours:
                    worker.lora.apply(AdapterChange(name, 1, "/old"))
                else:
                    worker.lora.load(name, "/old")
            async with in_front_of(workers) as ours:
                await begin(ours, "0").end()
                polled, received = ours.core.workers._monitors[0], workers[0].lora.polled_bytes
                poll = sum([await lines_run_by(lambda: polled._poll(responds=True)) for _ in range(10)])
                assert workers[0].lora.polled_bytes == received
                return [poll, await lines_run_by(lambda: asyncio.gather(*(begin(ours, "1").end() for _ in range(10))))]

    for few, many in zip(await costs(10), await costs(1000), strict=True):
        assert 0 < many <= 2 * few
