"""Real servers behind nginx and HAProxy, and their restarts. Each test has a router in each mode."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.model_edits import fine_tune
from kevlar_testing.net import balancer
from kevlar_testing.net.worker_proxies import RealProxy
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ADMIN = {"Authorization": "Bearer k"}
FLAGS = ("--served-model-name", "m", "--admin-api-key", "k", "--enable-lora", "--max-lora-rank", "16")
FLAGS += ("--lora-target-modules", "all")
each_proxy = pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=pytest.mark.skipif(bool(why := balancer.unavailable(kind)), reason=str(why)))
        for kind in ("nginx", "haproxy")
    ],
)


@pytest.fixture(scope="module")
def started(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[SglangWorker]]:
    logs = tmp_path_factory.mktemp("proxies")
    with ExitStack() as stack:
        pair = [SglangWorker(models / "llama-f32", free_port(), logs / f"{i}", *FLAGS) for i in range(2)]
        for worker in pair:
            stack.callback(worker.stop)
        yield pair


@pytest.fixture
def workers(started: list[SglangWorker]) -> list[SglangWorker]:
    for worker in started:
        if not worker.is_alive():
            worker.start()
    for worker in started:
        worker.wait_ready()
    return started


@pytest.fixture
def tuned(models: Path, tmp_path: Path) -> Path:
    fine_tune(shutil.copytree(models / "llama-f32", tmp_path / "tuned"))
    return tmp_path / "tuned"


@contextmanager
def routers(urls: Sequence[str], logs: Path, modes: Sequence[str] = ("relay", "token")) -> Iterator[list[Server]]:
    flags = ("--policy", "round_robin", "--model-id", "m", "--enable-metrics", "--hold-timeout", "300")
    flags += ("--worker-admin-api-key", "k")
    # A forked process has imported prometheus_client for several processes, which relay mode does not expect.
    servers = (
        Server(None, logs / mode, "--router-mode", mode, *flags, behind=urls, cold=mode == "relay") for mode in modes
    )
    with ExitStack() as stack:
        yield [stack.enter_context(server) for server in servers]


def generate(server: Server, tokens: int = 4, **fields: Any) -> httpx.Response:
    sampling = {"max_new_tokens": tokens, "temperature": 0, "ignore_eos": True}
    body = {"input_ids": [5, 6, 7], "sampling_params": sampling, **fields}
    return httpx.post(f"{server.url}/generate", json=body, timeout=300)


def statuses(server: Server, count: int, **fields: Any) -> list[int]:
    with ThreadPoolExecutor(count) as threads:
        return [*threads.map(lambda _: generate(server, **fields).status_code, range(count))]


def admin(url: str, path: str, **body: Any) -> None:
    httpx.post(url + path, json=body, headers=ADMIN, timeout=120).raise_for_status()


def wait_for(both: Sequence[Server], group: int = 0, **fields: Any) -> None:
    for router in both:
        router.wait(lambda status: fields.items() <= status["groups"][group].items(), f"group {group} with {fields}")


@each_proxy
def test_no_request_fails_while_a_proxy_answers_for_its_worker(workers, models, tmp_path: Path, kind: str) -> None:
    with ExitStack() as stack:
        other = SglangWorker(models / "moe-f32", free_port(), tmp_path / "other")
        stack.callback(other.stop)
        proxies = [stack.enter_context(RealProxy(kind, worker.url, other.url, None)) for worker in workers]
        both = stack.enter_context(routers([proxy.url for proxy in proxies], tmp_path))
        expected = generate(both[0]).json()["output_ids"]

        proxies[0].set_route(False)
        assert [statuses(router, 40) for router in both] == [[200] * 40] * 2
        wait_for(both, state="down")
        proxies[0].set_route(True)
        wait_for(both, state="ready")

        other.wait_ready()
        proxies[0].point_at(other.url)
        for router in both:
            router.wait(lambda status: "--model-id is m" in status["groups"][0]["cause"], "the other model")
            assert [generate(router).json()["output_ids"] for _ in range(12)] == [expected] * 12
        other.stop()

        workers[1].stop()  # the only worker that serves; its proxy answers 503
        with ThreadPoolExecutor() as threads:
            waiting = [threads.submit(statuses, router, 12) for router in both]
            wait_for(both, 1, state="down")
            workers[1].start()
            assert [each.result() for each in waiting] == [[200] * 12] * 2


@each_proxy
def test_response_that_outlasts_the_idle_timeout_starts_four_times(workers, tmp_path: Path, kind: str) -> None:
    with RealProxy(kind, workers[0].url, None, 1.0) as proxy, routers([proxy.url], tmp_path, ["relay"]) as (router,):
        admin(workers[0].url, "/slow_down", forward_sleep_time=0.02)
        try:
            response = generate(router, 300)
        finally:
            admin(workers[0].url, "/slow_down", forward_sleep_time=None)
        assert (response.status_code, response.headers["x-should-retry"]) == (502, "false")
        assert router.log.read_text().count("retrying on group") == 3


def test_restart_loses_a_weight_update_and_an_adapter(workers, models: Path, tuned: Path, tmp_path: Path) -> None:
    with routers([worker.url for worker in workers], tmp_path) as both:
        for worker in workers:
            admin(worker.url, "/update_weights_from_disk", model_path=str(tuned), weight_version="v2")
            admin(worker.url, "/load_lora_adapter", lora_name="a", lora_path=str(models / "lora"))
        for group in (0, 1):
            wait_for(both, group, weight_version="v2", state="ready", epoch=1)
        assert [statuses(router, 4, lora_path="a") for router in both] == [[200] * 4] * 2

        workers[0].stop()
        workers[0].start()
        wait_for(both, state="ready", weights_outdated=True)
        epochs = [router.group(0)["epoch"] for router in both]  # a restart within the lease ends no epoch
        for router in both:
            assert {generate(router).json()["meta_info"]["weight_version"] for _ in range(12)} == {"v2"}
            assert "has other weights: since its restart" in router.log.read_text()
            gauge = 'sglang_kevlar_group_weights_differ{group="0"} 1.0'
            eventually(lambda: gauge in router.get("/metrics").text, 60)  # noqa: B023
            admin(router.url, "/kevlar/groups/0/undrain")
        wait_for(both, state="ready", weights_differ=True, weights_outdated=False)

        workers[0].wait_ready()
        admin(workers[0].url, "/update_weights_from_disk", model_path=str(tuned), weight_version="v2")
        wait_for(both, state="ready", weights_differ=False)
        assert [router.group(0)["epoch"] for router in both] == epochs
        assert [statuses(router, 24, lora_path="a") for router in both] == [[200] * 24] * 2
        for router in both:
            refused = generate(router, lora_path="typo")
            assert refused.status_code == 400 and "never been loaded" in refused.text
    for worker in workers:
        worker.stop()


def test_our_own_server_keeps_its_epoch_through_an_update_and_its_weights_through_a_crash(
    models: Path, tuned: Path, tmp_path: Path
) -> None:
    flags = ("--fleet", "on", "--served-model-name", "m", "--admin-api-key", "k")
    with (
        Server(models / "llama-f32", tmp_path / "server", *flags, groups=1) as server,
        routers([server.url], tmp_path) as both,
    ):
        admin(server.url, "/update_weights_from_disk", model_path=str(tuned), weight_version="v2")
        wait_for(both, weight_version="v2", state="ready")
        server.kill(0)
        for router in both:
            assert generate(router).json()["meta_info"]["weight_version"] == "v2"
        wait_for(both, state="ready", weights_differ=False, epoch=1)


def test_restarted_worker_gets_the_adapter_that_the_router_has_loaded(workers, models: Path, tmp_path: Path) -> None:
    def is_on_both(status: dict[str, Any]) -> bool:
        return status["adapters"]["fleet"]["groups"] == [0, 1]

    def has_it(worker: SglangWorker) -> bool:
        return "fleet" in {card["id"] for card in httpx.get(f"{worker.url}/v1/models", timeout=60).json()["data"]}

    with routers([worker.url for worker in workers], tmp_path, ["relay"]) as (router,):
        for _ in ("load", "replace"):
            admin(router.url, "/load_lora_adapter", lora_name="fleet", lora_path=str(models / "lora"))
            assert all(map(has_it, workers))
        workers[0].stop()
        workers[0].start()
        workers[0].wait_ready()
        eventually(lambda: has_it(workers[0]), 60)
        router.wait(is_on_both, "the adapter on both workers")
        assert statuses(router, 4, lora_path="fleet") == [200] * 4
        admin(router.url, "/unload_lora_adapter", lora_name="fleet")
        assert statuses(router, 4, lora_path="fleet") == [400] * 4 and not any(map(has_it, workers))
