"""Frontends with SGLang, under more clients than they have file descriptors for, and with a renewed certificate."""

from __future__ import annotations

import asyncio
import json
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.certificates import certificate_for_loopback, served_certificate
from kevlar_testing.crowd import Crowd, limit_open_files
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.io]

CLIENTS = 160
BODY = {"input_ids": [5, 6, 7], "sampling_params": {"max_new_tokens": 100, "temperature": 0, "ignore_eos": True}}


@pytest.fixture(scope="module")
def worker(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SglangWorker]:
    server = SglangWorker(models / "llama-f32", free_port(), tmp_path_factory.mktemp("worker") / "log")
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()


async def gather_crowd(server: Server) -> Crowd:
    """Returns when clients are being refused."""
    frontend = psutil.Process(server.frontend_pid())
    limit_open_files(frontend.pid, frontend.num_fds() + 110)
    crowd = Crowd(server.url, BODY, CLIENTS)
    async with asyncio.timeout(START_TIMEOUT):
        while not crowd.ends[503]:
            await asyncio.sleep(0.01)
    return crowd


async def assert_all_served(crowd: Crowd) -> None:
    served = await asyncio.wait_for(crowd.served, START_TIMEOUT)
    assert crowd.ends[200] == CLIENTS and {len(json.loads(each)["output_ids"]) for each in served} == {100}


async def test_router_in_token_mode_serves_all_clients_and_keeps_its_worker(worker: SglangWorker, tmp_path) -> None:
    with Server(None, tmp_path / "log", "--router-mode", "token", behind=[worker.url]) as router:
        await assert_all_served(await gather_crowd(router))
        assert not router.status()["failovers"] and "Cannot poll" not in router.log.read_text()


async def test_server_connects_to_its_restarted_replica_while_clients_are_refused(models: Path, tmp_path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", groups=1) as server:
        rank = psutil.Process(server.pid(0, "rank"))
        rank.suspend()  # so that the crowd is still there at the restart
        crowd = await gather_crowd(server)
        rank.kill()
        await assert_all_served(crowd)
        assert len(server.status()["failovers"]) == 1 and "Too many open files" not in server.log.read_text()


def test_router_in_token_mode_serves_its_renewed_certificate(worker: SglangWorker, tmp_path: Path) -> None:
    files, new = (certificate_for_loopback(tmp_path, name) for name in ("old", "new"))
    admin_port = free_port()
    flags = ["--router-mode", "token", "--tls-cert-path", files[0], "--tls-key-path", files[1]]
    router = Server(None, tmp_path / "log", *flags, "--admin-port", str(admin_port), behind=[worker.url])

    def generates() -> bool:
        trusted = ssl.create_default_context(cafile=files[0])
        url = f"https://127.0.0.1:{router.port}/generate"
        return httpx.post(url, json=BODY, verify=trusted, timeout=START_TIMEOUT).status_code == 200

    try:
        eventually(lambda: "fired up" in router.log.read_text(), START_TIMEOUT, router.log_end)
        assert generates()
        for source, target in zip(new, files, strict=True):
            shutil.move(source, target)
        assert generates() and served_certificate(admin_port) == Path(files[0]).read_text()
    finally:
        router.stop()
