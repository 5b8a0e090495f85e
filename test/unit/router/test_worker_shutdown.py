"""No probe holds up a worker's graceful shutdown, and no worker that can serve is taken for one that shuts down."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, Fleet, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.net.worker_proxies import NOT_FOUND, UNAVAILABLE, Reply, worker_proxy
from sglang_kevlar.router.workers import health, shutdown, source
from sglang_kevlar.router.workers.http import WorkerHttp

pytestmark = pytest.mark.io


@pytest.fixture(params=["relay", pytest.param("token", marks=pytest.mark.slow)])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.02)
    return fleets(request.param, tmp_path, monkeypatch)


def behind_proxy(worker: StandIn) -> Any:
    return worker_proxy("mock", worker.url)


def known(ours: Fleet) -> Any:
    return ours.failover.worker_groups.known(0)


def suspicions(ours: Fleet) -> str:
    return known(ours).lifecycle.why_suspect


def end_epoch(ours: Fleet) -> None:
    ours.failover.worker_groups.kill(0, 1, "a test")


def has_rejoined(ours: Fleet) -> bool:
    return known(ours).lifecycle.epoch == 2 and known(ours).lifecycle.is_up_to_date


async def test_weight_update_is_probed_only_when_the_worker_is_ready_again(fleet) -> None:
    async with fleet() as ours:
        worker = ours.workers[0]
        worker.ends = True
        worker.update_weights("/models/new", "v2")
        await eventually(lambda: worker.late_probes or "shutting down or warming up" in suspicions(ours))
        await eventually(lambda: ours.serving == [1])
        assert not worker.late_probes
        worker.ends = False  # it was a warmup
        await eventually(lambda: ours.serving == [0, 1])
        assert known(ours).weights.current.version == "v2" and not ours.failovers


async def test_another_model_is_noticed_during_its_warmup(fleet) -> None:
    async with fleet(1, info={"tokenizer_path": "m"}, model_id="m") as ours:
        worker = ours.workers[0]
        worker.ends = True
        worker._info |= {"model_path": "other", "tokenizer_path": "other"}
        await eventually(lambda: ours.failovers == ["network"])


async def test_weight_update_of_a_paused_worker_is_probed(fleet, monkeypatch) -> None:
    monkeypatch.setattr(shutdown, "HEALTH_TIMEOUT_S", 0.01)
    async with fleet() as ours:
        ours.workers[0].paused = True
        ours.workers[0].update_weights("/models/new", "v2")
        await eventually(lambda: known(ours).weights.current.version == "v2")


async def test_lost_worker_is_probed_only_when_it_is_ready_again(fleet) -> None:
    async with fleet(restart_backoff=0.01) as ours:
        worker = ours.workers[0]
        worker.ends = True
        end_epoch(ours)
        await eventually(lambda: worker.late_probes or "shutting down" in known(ours).unfit)
        assert not worker.late_probes
        worker.ends = False
        await eventually(lambda: has_rejoined(ours))


async def test_restarted_worker_joins_during_its_warmup(fleet) -> None:
    async with fleet() as ours:
        worker = ours.workers[0]
        await worker.die()
        await eventually(lambda: known(ours).unreachable_since is not None)
        worker.ends = True  # a warmup has the same responses
        await worker.start()
        await eventually(lambda: has_rejoined(ours))


async def test_worker_returns_behind_a_proxy_that_answers_503_for_its_health_routes(fleet) -> None:
    async with fleet(1, behind=behind_proxy, restart_backoff=0.01) as ours:
        (proxy,) = ours.proxies
        proxy.reply, proxy.is_intercepted = UNAVAILABLE, lambda path: path in ("/ready", "/health_generate")
        end_epoch(ours)
        await eventually(lambda: has_rejoined(ours))
        assert await ours.ask(tokens=3) == RIGHT


async def test_worker_returns_behind_a_rate_limit_that_the_check_uses_up(fleet) -> None:
    async with fleet(1, behind=behind_proxy, restart_backoff=0.01) as ours:
        (proxy,), paths = ours.proxies, [""]

        def follows_check(path: str) -> bool:
            paths.append(path)
            return paths[-2:] == ["/ready", "/server_info"]

        proxy.reply, proxy.is_intercepted = Reply(429), follows_check
        end_epoch(ours)
        await eventually(lambda: has_rejoined(ours))
        assert proxy.intercepted


async def test_polls_spare_a_shutdown_behind_a_proxy_that_does_not_forward_model_info(fleet) -> None:
    async with fleet(1, behind=behind_proxy) as ours:
        (worker,), (proxy,) = ours.workers, ours.proxies
        worker.ends = True
        proxy.reply, proxy.is_intercepted = NOT_FOUND, lambda path: path.endswith("model_info")
        await eventually(lambda: proxy.intercepted.count("/model_info") > 3)
        assert not worker.late_probes and not ours.failovers


async def test_silent_worker_fails_the_poll_that_stands_in_for_model_info() -> None:
    worker = await StandIn().start()
    worker.silent = True
    try:
        with closing(WorkerHttp(worker.url, None)) as http, pytest.raises(TimeoutError):
            await health.server_info_failure(http, 0.02)
    finally:
        await worker.die()


async def test_pause_probe_spares_a_worker_that_waits_for_the_exit_of_its_scheduler() -> None:
    paths = []

    async def ask(path, *_, seconds):
        paths.append(path)
        raise TimeoutError

    assert not await health.is_paused(SimpleNamespace(ask=ask))
    assert "/server_info" not in paths
