"""Admin routes are served on the admin port, and on no other."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.ports import free_port
from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")
from fastapi import FastAPI  # noqa: E402
from sglang.srt.environ import envs  # noqa: E402

from sglang_kevlar.config.plan import KevlarArgs  # noqa: E402
from sglang_kevlar.core import clock  # noqa: E402
from sglang_kevlar.http_common.admin_port import ExtraPort, install, is_admin_path  # noqa: E402
from sglang_kevlar.observability import dashboard  # noqa: E402
from sglang_kevlar.upstream.adapter import http_api  # noqa: E402

ARGS = SimpleNamespace(
    log_level="error", log_level_http=None, ssl_keyfile=None, ssl_certfile=None, ssl_ca_certs=None,
    ssl_keyfile_password=None,
)  # fmt: skip


def made(port: int) -> tuple[FastAPI, ExtraPort]:
    app = FastAPI()
    dashboard.install(app)
    for path in ("/kevlar/status", "/metrics", "/kevlar/requests/{rid}", "/health", "/generate"):
        app.add_api_route(path, lambda: "here", methods=["GET"])
    http_api.check_keys(app, api_key="user", admin_api_key=None)
    return app, install(app, plan(KevlarArgs(admin_port=port)), ARGS)[0]


@pytest.mark.parametrize(
    "path", ["/kevlar", "/kevlar/", "/kevlar/status", "/kevlar/groups/0/drain", "/metrics", "/metrics/x"]
)
def test_admin_paths_are_recognized(path: str) -> None:
    assert is_admin_path(path) and is_admin_path(f"/root{path}", "/root")


@pytest.mark.parametrize(
    "path", ["/", "/generate", "/kevlar/requests/r", "/kevlar/requests/r/stream", "/kevlar/handover", "/health"]
)
def test_client_paths_are_not_admin_paths(path: str) -> None:
    assert not is_admin_path(path)


@pytest.mark.io
async def test_admin_paths_are_served_only_on_the_admin_port() -> None:
    async def run() -> None:
        port = free_port()
        app, admin = made(port)
        admin.start()
        key = {"authorization": "Bearer user"}
        public: Any = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x", headers=key)
        private = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", headers=key)
        async with public, private:
            for path in ("/kevlar/status", "/metrics"):
                assert (await public.get(path)).status_code == 404
                assert (await private.get(path)).json() == "here"
            for path in ("/kevlar/requests/r", "/health", "/generate"):
                assert (await public.get(path)).status_code == 200
            assert (await public.get("/kevlar/")).status_code == 404
            assert (await private.get("/kevlar/")).headers["content-type"].startswith("text/html")
            assert (await private.get("/kevlar/status", headers={"authorization": "none"})).status_code == 401
        await admin.close()
        with socket.socket() as gone:
            assert gone.connect_ex(("127.0.0.1", port)) != 0

    await asyncio.wait_for(run(), 30)


@pytest.mark.io
async def test_admin_port_has_the_keep_alive_timeout_of_the_client_port() -> None:
    async def closed_after(seconds: int) -> float:
        port = free_port()
        with envs.SGLANG_TIMEOUT_KEEP_ALIVE.override(seconds):
            _, admin = made(port)
        admin.start()
        while not admin._server.started:
            await asyncio.sleep(0.01)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readuntil(b'"here"')
        since = clock.monotonic()
        assert await reader.read() == b""
        writer.close()
        await admin.close()
        return clock.monotonic() - since

    assert 0.9 < await asyncio.wait_for(closed_after(1), 30) < 4, "the default is 5 s"


def test_a_port_in_use_is_named_in_the_error() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(OSError, match=r"--admin-port: cannot listen on 127\.0\.0\.1"):
            made(taken.getsockname()[1])
