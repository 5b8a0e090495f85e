"""A router without SGLang in this process, and scripted workers for it."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import httpx

from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.scripted_http import (
    CHUNKED,
    ReceivedRequest,
    ScriptedHttpServer,
    Write,
    chunk,
    head,
    scripted_http,
)
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common.access import Keys
from sglang_kevlar.http_common.admin_port import ExtraPort
from sglang_kevlar.http_common.http_protocol import HttpProtocol
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.relay.standalone.app import application
from sglang_kevlar.router.relay.standalone.flags import HttpArgs, Settings
from sglang_kevlar.router.relay.standalone.router import StandaloneRouter
from sglang_kevlar.router.workers.health import PROBE_RID_PREFIX
from sglang_kevlar.runtime import launch_secret

MODE, REASON, UNPROTECTED = "x-kevlar-mode", "x-kevlar-relay-reason", "x-kevlar-unprotected"
INFO = {"model_path": "m", "version": "1.0.1", "max_total_num_tokens": 1 << 20, "incremental_streaming_output": True}
SECRET = "the launch's secret"
ODD_JSON = b'{"odd":   "spaces"}'
#: the response to every probe, by which all workers have equal weights
_SCORES = {"meta_info": {"input_token_logprobs": [[None, 0], [-1.0, 1]], "output_token_logprobs": []}}
_MONITORED = ("/server_info", "/openapi.json", "/model_info", "/ready", "/v1/loads?include=core", "/health_generate")


class CrashError(ConnectionError):
    """Raised by a script: the worker's process exits."""


@asynccontextmanager
async def worker(
    script: Callable[[ReceivedRequest, Write], Awaitable[None]], **info: Any
) -> AsyncIterator[ScriptedHttpServer]:
    """A worker that responds to the router's monitoring by itself. ``asked`` has only the requests of clients."""

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        is_probe = PROBE_RID_PREFIX.encode() in asked.body
        if is_probe or (asked.path in _MONITORED and "x-request-id" not in asked.headers):
            server.asked.remove(asked)
            await respond_with(200, json.dumps(_SCORES if is_probe else INFO | info).encode())(asked, write)
            return
        try:
            await script(asked, write)
        except CrashError:
            server.crash()
            raise

    async with scripted_http(respond) as server:
        yield server


def respond_with(status: int, body: bytes = b"{}", headers: bytes = b""):
    async def respond(asked: ReceivedRequest, write: Write) -> None:
        start = b"HTTP/1.1 %d X\r\nconnection: close\r\n%b" % (status, headers)
        await write(b"%bcontent-length: %d\r\n\r\n%b" % (start, len(body), body))

    return respond


async def respond_json(asked: ReceivedRequest, write: Write) -> None:
    await write(head(len(ODD_JSON)) + ODD_JSON)


async def crash(asked: ReceivedRequest, write: Write) -> None:
    raise CrashError


def token_event(token: int, position: int, is_last: bool = False, prompt_tokens: int = 1) -> bytes:
    """An incremental event of /generate."""
    reason = {"type": "length", "length": position + 1} if is_last else None
    meta = {"id": "r", "finish_reason": reason, "prompt_tokens": prompt_tokens, "completion_tokens": position + 1}
    return b"data: %b\n\n" % json.dumps({"text": f" {token}", "output_ids": [token], "meta_info": meta}).encode()


def counting(stop_after: int | None = None, then: Callable[[Write], Awaitable[None]] | None = None):
    """A script for /generate whose tokens count on from the prompt's last one. After ``stop_after`` tokens it runs
    ``then``, or crashes."""

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        request = json.loads(asked.body)
        if asked.path == "/v1/detokenize":
            text = ["".join(f" {token}" for token in tokens) for tokens in request["tokens"]]
            return await respond_with(200, json.dumps({"text": text}).encode())(asked, write)
        wanted, last = request["sampling_params"]["max_new_tokens"], request["input_ids"][-1]
        await write(CHUNKED)
        for position in range(wanted):
            if position == stop_after:
                await asyncio.sleep(0.02)
                return await (crash(asked, write) if then is None else then(write))
            await write(
                chunk(token_event(last + 1 + position, position, position == wanted - 1, len(request["input_ids"])))
            )
        await write(chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    return respond


def count_to(last: int) -> dict[str, Any]:
    return {"input_ids": [0], "sampling_params": {"max_new_tokens": last, "temperature": 0}, "stream": True}


def tokens_of(response: Exchange) -> list[int]:
    events = (json.loads(event[6:]) for event in response.events if event.startswith(b"data: {"))
    return [token for event in events for token in event.get("output_ids", ())]


def error_of(response: Exchange) -> dict[str, Any]:
    """The error event that ends a stream."""
    assert response.complete and b"[DONE]" not in response.body
    return json.loads(response.body.split(b"data: ")[-1])["error"]


class Router:
    def __init__(self, core: StandaloneRouter, app: Any) -> None:
        self.core, self.app = core, app
        self.relay, self.workers = core.relay, core.workers.table.groups

    def begin(self, path: str, body: Any = None, method: str = "POST", read: int | None = None, **headers: str):
        data = b"" if body is None else json.dumps(body).encode()
        return Exchange(self.app, method, path, data, headers, read)

    async def ask(self, path: str, body: Any = None, method: str = "POST", **headers: str) -> Exchange:
        return await self.begin(path, body, method, **headers).end()

    async def ask_by_socket(self, path: str, body: Any) -> httpx.Response:
        """Only a stream to a real socket takes the direct path."""
        listener = socket.create_server(("127.0.0.1", 0))
        port = ExtraPort(self.app, [], [listener], http=HttpProtocol, log_config=None)
        port.start()
        try:
            async with httpx.AsyncClient(timeout=20) as client:
                return await client.post(f"http://127.0.0.1:{listener.getsockname()[1]}{path}", json=body)
        finally:
            await port.close()

    async def until_serving(self, count: int) -> None:
        await eventually(lambda: len(self.relay.serving()) >= count)


async def eventually(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


@asynccontextmanager
async def router(
    *workers: ScriptedHttpServer | str, http: HttpArgs | None = None, **flags: Any
) -> AsyncIterator[Router]:
    """Yields the router once all ``workers`` serve, except those that are given as URLs."""
    urls = tuple(each if isinstance(each, str) else each.url for each in workers)
    flags.setdefault("admin_key_optional", True)
    settings = Settings(KevlarArgs(worker_groups=0, worker_urls=urls, **flags), http or HttpArgs())
    core = StandaloneRouter(settings.kevlar, settings.http.api_key, NoMetrics(), "this is a test")
    with mock.patch.object(launch_secret, "of_launch", return_value=SECRET):
        keys = Keys.of_launch(settings.http, settings.kevlar, secret_path=None)
    running = asyncio.create_task(core.run())
    try:
        found = Router(core, application(core, settings, keys, NoMetrics()))
        await found.until_serving(sum(not isinstance(each, str) for each in workers))
        yield found
        assert not running.done(), running.exception()
    finally:
        running.cancel()
        await asyncio.wait([running])
