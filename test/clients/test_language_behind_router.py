"""Frontend-language programs get the results of a failure-free run although a worker of the router is killed."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.clients import language_programs
from kevlar_testing.clients.kills import Watched, assert_same_output_after_kill
from kevlar_testing.clients.language_programs import sgl
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.worker_pool import WorkerPool

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class WatchedRouter(Watched):
    def __init__(self, router: Server, pool: WorkerPool) -> None:
        super().__init__(router.status)
        self._pool = pool

    def kill(self, group: dict[str, Any]) -> bool:
        self._pool.kill(group["id"])
        return True

    def wait_all_ready(self, timeout: float = 120.0) -> None:
        self._pool.wait_ready()


@pytest.fixture(scope="module")
def pool(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerPool]:
    with WorkerPool(models / "llama-f32", tmp_path_factory.mktemp("language")) as pool:
        yield pool


@pytest.fixture(scope="module", params=["relay", "token"])
def watched(request: pytest.FixtureRequest, pool: WorkerPool) -> Iterator[Watched]:
    with pool.router("--router-mode", request.param) as router:
        sgl.set_default_backend(sgl.RuntimeEndpoint(router.url))
        try:
            yield WatchedRouter(router, pool)
        finally:
            sgl.set_default_backend(None)
        assert {mode for mode, count in router.status()["mode"]["requests"].items() if count} == {request.param}


@pytest.mark.parametrize("name", ["select", "fork", "regex", "stream"])
def test_a_program_survives_the_kill_of_a_worker(watched: Watched, name: str) -> None:
    assert_same_output_after_kill(watched, language_programs.PROGRAMS[name], zlib.crc32(name.encode()))
