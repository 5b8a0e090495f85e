"""Request bodies stay within the router's memory limit, and are refused before they are read where possible."""

from __future__ import annotations

import asyncio
import json
import tracemalloc

import pytest

from kevlar_testing.fakes import served_app
from kevlar_testing.fakes.relay_world import eventually, respond_json, router, worker
from sglang_cpu import cgroups
from sglang_kevlar.http_common import body_limit
from sglang_kevlar.router.relay.standalone.flags import HttpArgs
from sglang_kevlar.router.workers.http import parsed

pytestmark = pytest.mark.io


@pytest.fixture
def small_container(monkeypatch):
    """3 MiB for all bodies, and 2 MiB for one."""
    monkeypatch.setattr(cgroups, "free_memory", lambda: 4 << 20)
    monkeypatch.setattr(body_limit, "MIN_MEMORY_BYTES", 0, raising=False)


async def first_status(app, request_line: str, length: int) -> int:
    """The first status that a client gets which announces a body and waits for permission to send it."""
    async with served_app.serving(app) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        headers = f"Host: router\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n"
        writer.write(f"{request_line} HTTP/1.1\r\n{headers}\r\n".encode())
        line = await reader.readline()
        writer.close()
    return int(line.split()[1])


async def test_the_body_of_a_route_without_a_key_is_neither_read_nor_forwarded():
    async with worker(respond_json) as server, router(server, http=HttpArgs(api_key="k")) as ours:
        assert await first_status(ours.app, "GET /health_generate", 500 << 20) == 413
        assert (await ours.ask("/health_generate", {"sent": "without a length"}, "GET")).status == 200
        assert [(asked.path, asked.body) for asked in server.asked] == [("/health_generate", b"")]


@pytest.mark.parametrize(
    ("path", "length", "status"),
    [("/generate", 1 << 10, 100), ("/generate", 9 << 30, 413), ("/generate", 1 << 20, 413), ("/workers", 1 << 20, 413)],
)
async def test_a_declared_length_is_checked_before_100_continue(small_container, path, length, status):
    async with worker(respond_json) as server, router(server) as ours:
        assert await first_status(ours.app, f"POST {path}", length) == status


async def test_bodies_share_the_memory_of_the_container(small_container):
    may_finish, request = asyncio.Event(), {"text": "a" * (300 << 10)}

    async def respond_later(asked, write) -> None:
        await may_finish.wait()
        await respond_json(asked, write)

    async with worker(respond_later) as server, router(server) as ours:
        running = [ours.begin("/generate", request) for _ in range(2)]
        await eventually(lambda: len(server.asked) == 2)
        refused = await ours.ask("/generate", request)
        assert refused.status == 503 and "retry-after" in refused.headers
        assert (await ours.ask("/generate", {"input_ids": [1000] * 50_000})).status == 413, "the same size as JSON"
        may_finish.set()
        assert [(await each.end()).status for each in running] == [200, 200]
        assert (await ours.ask("/generate", request)).status == 200


@pytest.mark.parametrize("value", [123456, "ab", [], {"a": 1.5}, "text " * 50], ids=lambda value: str(value)[:10])
def test_the_estimate_covers_a_parsed_body_and_two_copies(value):
    body = json.dumps([value] * 10_000, separators=(",", ":")).encode()
    tracemalloc.start()
    try:
        parsed(body)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak + 2 * len(body) <= body_limit.memory_of(body)
