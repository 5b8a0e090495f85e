"""A restart loses a worker's weight updates and adapters. Mock workers, in both router modes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, Fleet, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.net.worker_proxies import worker_proxy
from sglang_kevlar.router.workers import monitor, source
from sglang_kevlar.router.workers.adapters import adapter_of
from sglang_kevlar.server.group_admin import GroupAdmin

pytestmark = [pytest.mark.gate, pytest.mark.io]

LORA = {"enable_lora": True}
streamed_or_not = pytest.mark.parametrize(
    "stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=pytest.mark.slow)]
)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.02)
    return fleets(request.param, tmp_path, monkeypatch)


def known(ours: Fleet, group: int) -> Any:
    return ours.failover.worker_groups.known(group)


def differing(ours: Fleet) -> list[int]:
    return [group["id"] for group in ours.failover.worker_groups.snapshot() if group["weights_differ"]]


def drain(ours: Fleet, group: int, grace: float | None) -> None:
    GroupAdmin(ours.failover, None, None).drain(group, grace)


async def update(ours: Fleet, *groups: int) -> None:
    for group in groups:
        ours.workers[group].update_weights("/models/new", "v2")
    await eventually(lambda: all(known(ours, group).weights.current.version == "v2" for group in groups))


async def restart(ours: Fleet, group: int) -> None:
    lifecycle = known(ours, group).lifecycle
    await ours.workers[group].die()
    await eventually(lambda: lifecycle.is_over)
    await ours.workers[group].start()
    await eventually(lambda: known(ours, group).lifecycle.is_up_to_date)


# ---- weights ---------------------------------------------------------------------------------------------------------


async def test_worker_that_returns_with_the_old_weights_is_withheld_until_it_is_updated(fleet, caplog) -> None:
    async with fleet() as ours:
        await update(ours, 0, 1)
        await restart(ours, 0)
        assert [await ours.ask(tokens=2) for _ in range(6)] == [RIGHT] * 6 and ours.tries == [0, 6]
        status = ours.failover.worker_groups.snapshot()[0]
        assert (status["state"], differing(ours)) == ("draining", [0])
        assert "serves m (weight version default)" in status["cause"] and status["cause"] in caplog.text
        await update(ours, 0)
        await eventually(lambda: ours.serving == [0, 1])
        assert not differing(ours) and not ours.failover.worker_groups.snapshot()[0]["cause"]


async def test_operator_readmits_a_worker_but_not_by_ending_the_drain_of_its_restart(fleet) -> None:
    async with fleet() as ours:
        await update(ours, 0, 1)
        drain(ours, 0, 0.0)
        await restart(ours, 0)
        drain(ours, 0, None)
        assert ours.serving == [1]
        drain(ours, 0, None)
        assert ours.serving == [0, 1] and differing(ours) == [0]
        await restart(ours, 0)
        assert ours.serving == [1]


@pytest.mark.slow
async def test_outdated_worker_serves_only_while_no_other_does(fleet) -> None:
    async with fleet() as ours:
        await update(ours, 0, 1)
        await restart(ours, 0)
        drain(ours, 1, 0.0)
        assert ours.serving == [0]
        drain(ours, 1, None)
        stream = await ours.begin()
        assert ours.tries == [0, 1]
        await ours.workers[1].die()
        assert await stream == RIGHT and ours.tries == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "restarted", "withheld"), [(3, 2, 1), (5, 2, 1), (6, 4, 2)])
async def test_at_most_a_third_of_the_workers_is_withheld(fleet, count: int, restarted: int, withheld: int) -> None:
    async with fleet(count) as ours:
        await update(ours, *range(count))
        for group in range(restarted):
            await restart(ours, group)
        await eventually(lambda: len(ours.serving) == count - withheld)
        assert differing(ours) == [*range(restarted)]


async def test_flag_lets_an_outdated_worker_serve_and_it_is_still_reported(fleet) -> None:
    async with fleet(outdated_workers="serve") as ours:
        await update(ours, 0, 1)
        await restart(ours, 0)
        await eventually(lambda: ours.serving == [0, 1])
        assert differing(ours) == [0]


async def test_restart_behind_a_proxy_is_noticed_although_no_poll_fails(fleet) -> None:
    async with fleet(behind=lambda worker: worker_proxy("mock", worker.url)) as ours:
        await update(ours, 0, 1)
        replacement = await StandIn().start()
        try:
            ours.proxies[0].point_at(replacement.url)
            await eventually(lambda: ours.serving == [1])
            assert differing(ours) == [0] and not ours.failovers
        finally:
            await replacement.die()


# ---- adapters --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "adapter"),
    [
        ({"model": "m"}, None),
        ({"model": "m", "lora_path": [None, "b"]}, "b"),
        ({"model": "m:a", "lora_path": "b"}, "a"),
        ({"model": "m: ", "lora_path": "b"}, "b"),
        ({"model": "any:team:v1"}, "team:v1"),
        ({"model": "s3://bucket/m", "lora_path": "b"}, "b"),
        ({"model": "s3://bucket/m:team:v1"}, "team:v1"),
    ],
)
def test_relay_mode_reads_the_adapter_as_sglang_does(fields: dict[str, object], adapter: str | None) -> None:
    assert adapter_of(fields, ["m", "s3://bucket/m"]) == adapter


async def load_adapter(ours: Fleet, *groups: int) -> None:
    for group in groups:
        ours.workers[group].adapters.add("a")
    await eventually(lambda: all("a" in known(ours, group).lifecycle.adapters for group in groups))


@streamed_or_not
async def test_requests_for_an_adapter_avoid_the_worker_that_has_lost_it(fleet, stream: bool) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0, 1)
        await restart(ours, 0)
        assert await asyncio.gather(*(ours.ask(stream, 2, adapter="a") for _ in range(24))) == [RIGHT] * 24
        assert ours.tries == [0, 24]
        assert [await ours.ask(stream, 2) for _ in range(2)] == [RIGHT] * 2 and ours.tries == [1, 25]


@streamed_or_not
async def test_adapter_that_no_poll_has_shown_yet_is_found(fleet, monkeypatch, stream: bool) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
    async with fleet(3, LORA) as ours:
        ours.workers[2].adapters.add("a")
        assert await ours.ask(stream, 2, adapter="a") == RIGHT and ours.tries[2] == 1


@streamed_or_not
async def test_client_gets_the_refusal_of_an_adapter_that_no_worker_has(fleet, stream: bool) -> None:
    async with fleet(6, LORA, error_budget=1) as ours:
        result = await ours.ask(stream, adapter="typo")
        assert result.status == 400 and "never been loaded" in result.message
        assert sum(ours.tries) == 4 and not ours.failovers


@pytest.mark.slow
async def test_evicted_adapter_still_counts_and_an_unloaded_one_costs_one_try(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0, 1)
        ours.workers[0].evicted.add("a")
        ours.workers[0].adapters.add("b")
        await eventually(lambda: "b" in known(ours, 0).lifecycle.adapters)
        assert [await ours.ask(tokens=2, adapter="a") for _ in range(4)] == [RIGHT] * 4 and ours.tries == [2, 2]
        ours.workers[0].adapters.remove("a")
        assert [await ours.ask(tokens=2, adapter="a") for _ in range(4)] == [RIGHT] * 4 and ours.tries == [3, 6]


async def test_request_waits_for_the_only_worker_with_its_adapter_while_that_is_suspect(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        ours.workers[0].ends = True
        await eventually(lambda: ours.serving == [1])
        result = ours.ask(tokens=2, adapter="a")
        await eventually(lambda: len(ours.failover.dispatcher.waiting))
        assert await ours.ask(tokens=2) == RIGHT, "it keeps no other request waiting"
        ours.workers[0].ends = False
        assert await result == RIGHT and ours.tries == [1, 1]


@pytest.mark.slow
async def test_drain_leaves_a_stream_on_the_only_worker_with_its_adapter(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        stream = await ours.begin(tokens=150, adapter="a")
        drain(ours, 0, 0.0)
        assert await ours.failover.drainer.migrate_away(0) == 1
        assert await stream == RIGHT and ours.tries == [1, 0]
