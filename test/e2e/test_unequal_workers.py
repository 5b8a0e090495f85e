"""Unmodified SGLang servers with KV pools of different sizes, behind the router in both modes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e import context_limits as checks
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port

pytestmark = pytest.mark.slow

LARGE, SMALL = 3000, 1000


@pytest.fixture(scope="module")
def urls(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    logs, flags = tmp_path_factory.mktemp("unequal"), ("--served-model-name", "m", "--max-total-tokens")
    workers = [
        SglangWorker(models / "llama-f32", free_port(), logs / str(size), *flags, str(size)) for size in (LARGE, SMALL)
    ]
    try:
        for worker in workers:
            worker.wait_ready()
        yield [worker.url for worker in workers]
    finally:
        for worker in workers:
            worker.stop()


@pytest.mark.parametrize("mode", ["relay", "token"])
def test_requests_go_where_they_fit_and_the_smaller_limit_holds_without_the_large_worker(urls, mode, tmp_path):
    with Server(None, tmp_path / "log", "--router-mode", mode, "--policy", "round_robin", behind=urls) as router:
        assert [group["max_req_len"] for group in router.status()["groups"]] == [LARGE, SMALL]
        assert [router.get("/server_info").json()["max_total_num_tokens"] for _ in range(2)] == [LARGE] * 2
        checks.check_long_requests_are_served(router, SMALL)
        checks.check_a_drain_ends_no_stream(router, 0, SMALL)
        # By its estimate, relay mode takes the small worker for large enough. The stream is refused, and returns.
        assert len(router.status()["failovers"]) == (mode == "relay")
        checks.check_a_long_request_waits_for_a_drained_replica(router, 0, SMALL)
        large, _ = router.get("/workers").json()["workers"]
        httpx.delete(f"{router.url}/workers/{large['id']}").raise_for_status()
        checks.check_the_smaller_limit_holds(router, SMALL, max_tokens=1000)
