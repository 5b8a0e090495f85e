"""No spelling of a path gets past a router's keys. The workers have SGLang's key check and Starlette's routing."""

from __future__ import annotations

import asyncio
import posixpath
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from urllib.parse import quote, unquote

import pytest
from fastapi import FastAPI

from kevlar_testing.fakes import served_app
from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.relay_world import respond_json, respond_with, router, worker
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write
from kevlar_testing.fakes.upstream_app import StubManager, serving
from kevlar_testing.path_spellings import (
    ADMIN_KEY,
    ADMIN_PATHS,
    CLIENT_KEY,
    CLIENT_PATH,
    WORKER_KEY,
    check_keys_hold,
    status_of,
)
from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.router.relay.standalone.flags import HttpArgs
from sglang_kevlar.router.token_mode import middleware
from sglang_kevlar.server import path_check
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.upstream.adapter import http_api

pytestmark = [pytest.mark.gate, pytest.mark.io]


def normalized(path: str) -> str:
    return posixpath.normpath(re.sub("/+", "/", path))


#: The path that a worker decodes, given the target that the router sends.
PROXIES = {
    "none": unquote,
    "normalizes, and strips a trailing slash": lambda target: normalized(unquote(target)),
    "sends the decoded path": lambda target: unquote(re.split("[?#]", normalized(unquote(target)))[0]),
    "decodes twice, and knows backslashes and parameters": lambda target: normalized(
        re.sub(";[^/]*", "", unquote(unquote(target)).replace("\\", "/"))
    ),
}


@asynccontextmanager
async def worker_behind_proxies(access_log: list[str]) -> AsyncIterator:
    """It handles each request once for each of `PROXIES`, and responds as without a proxy."""

    async def endpoint() -> None: ...

    app = FastAPI()
    for path in (*ADMIN_PATHS, CLIENT_PATH):
        app.add_api_route(path, endpoint, methods=["GET", "POST"])
    http_api.check_keys(app, WORKER_KEY, WORKER_KEY)

    async def script(asked: ReceivedRequest, write: Write) -> None:
        target, _, query = asked.path.partition("?")
        statuses = []
        for proxy in PROXIES.values():
            path = proxy(target).replace("?", "%3F")  # `Exchange` would take the rest for a query
            statuses.append((await Exchange(app, asked.method, path, b"", asked.headers).end()).status)
            access_log.append(f'"{asked.method} {quote(path)}?{query} HTTP/1.1" {statuses[-1]}')
        await respond_with(statuses[0])(asked, write)

    async with worker(script) as server:
        yield server


@pytest.mark.parametrize("mode", ["relay", "token"])
async def test_no_spelling_of_a_path_gets_past_either_key(mode):
    log: list[str] = []
    keys = HttpArgs(api_key=CLIENT_KEY, admin_api_key=ADMIN_KEY)
    async with worker_behind_proxies(log) as server, router(server, http=keys, worker_api_key=WORKER_KEY) as ours:
        with serving(StubManager(), ResumableStreams(1, 1 << 20)) as app:
            if mode == "token":
                plan = SimpleNamespace(
                    kevlar=ours.relay._args,
                    unread=Unparsed(),
                    worker_settings={},
                    has_own_limits=False,
                    has_own_settings=False,
                )
                middleware.install(app, plan, ours.relay)
                http_api.check_keys(app, CLIENT_KEY, ADMIN_KEY)
            async with served_app.serving(app if mode == "token" else ours.app, log_level="error") as port:
                await asyncio.to_thread(check_keys_hold, f"http://127.0.0.1:{port}", lambda: "\n".join(log), 100)


@pytest.mark.parametrize("name", ["org/m-1.5:latest", "/models/m", "%2Fmodels%2Fm", "./m", "my%20m", "%C3%A9", "a..b"])
async def test_a_model_whose_name_is_a_folder_can_be_retrieved(name):
    async with worker(respond_json) as server, router(server) as ours, served_app.serving(ours.app) as port:
        assert await asyncio.to_thread(status_of, f"http://127.0.0.1:{port}", "GET", f"/v1/models/{name}", None) == 200
        assert server.asked[0].path == f"/v1/models/{name}"


async def test_a_path_cannot_leave_the_prefix_of_a_worker_behind_a_proxy():
    async with worker(respond_json) as server, router(server) as ours:
        for path in ("/../other/x", "/v1/models/../../../other", "/v1/responses/..", "//127.0.0.1/x", "@127.0.0.1/x"):
            assert (await ours.ask(path, {})).status == 400, path
        assert not server.asked


async def test_the_server_refuses_a_path_that_only_starlette_would_take_for_a_route():
    with serving(StubManager(), ResumableStreams(1, 1 << 20)) as app:
        checked = path_check.PathCheck(app)
        assert (await Exchange(checked, "POST", "/generate", b'{"input_ids": [1]}').end()).status == 200
        refused = await Exchange(checked, "POST", "/generate\n", b'{"input_ids": [1]}').end()
        assert refused.status == 400 and "control character" in refused.message
