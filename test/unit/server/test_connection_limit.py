"""Connections beyond the budget of file descriptors get 503, unless they carry a probe or an admin call."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kevlar_testing.fakes.served_app import serving
from sglang_kevlar.http_common import connection_limit, descriptors, http_protocol
from sglang_kevlar.http_common.descriptors import Budget

pytestmark = [pytest.mark.gate, pytest.mark.io]

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def respond(scope, receive, send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
    await send({"type": "http.response.body"})


@asynccontextmanager
async def full_server(patch: pytest.MonkeyPatch) -> AsyncIterator[tuple]:
    """Yields a function that connects, the two admitted connections, and the kinds of the refusals."""
    refused, opened = [], []
    patch.setattr(
        descriptors, "budget", lambda: Budget(limit=1 << 30, base=0, reserve=2, for_clients=2, ceiling=1 << 30)
    )
    patch.setattr(connection_limit, "_rules", connection_limit._Rules(1, frozenset({"/flush_cache"}), refused.append))
    patch.setattr(connection_limit, "_admitted", set())
    patch.setattr(http_protocol, "_idle", OrderedDict())
    patch.setattr(http_protocol, "MIN_IDLE_TIMEOUT_S", 600)
    async with serving(respond, timeout_keep_alive=600) as port, asyncio.timeout(30):

        async def connect() -> Connection:
            opened.append(await asyncio.open_connection("127.0.0.1", port))
            return opened[-1]

        admitted = [await connect(), await connect()]
        assert [await ask(each, "POST /generate") for each in admitted] == [200, 200]
        yield connect, admitted, refused
        for _, writer in opened:
            writer.close()


async def ask(connection: Connection, request: str) -> int:
    reader, writer = connection
    writer.write(f"{request} HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n{{}}".encode())
    return int((await reader.readuntil(b"\r\n\r\n")).split()[1])


@pytest.mark.parametrize(
    ("request_line", "status"),
    [("POST /generate", 503), ("GET /health", 200), ("POST /flush_cache?a", 200), ("POST /kevlar/groups/0/drain", 200)],
)
async def test_surplus_connection_carries_one_probe_or_admin_call(monkeypatch, request_line: str, status: int) -> None:
    async with full_server(monkeypatch) as (connect, admitted, refused):
        surplus = await connect()
        assert await ask(surplus, request_line) == status
        rest = await surplus[0].read()  # until it is closed
        assert (b"file descriptors" in rest, refused) == ((True, ["queue_full"]) if status == 503 else (False, []))
        assert await ask(admitted[0], "POST /generate") == 200


async def test_silent_surplus_connections_make_way_for_an_operator(monkeypatch) -> None:
    async with full_server(monkeypatch) as (connect, *_):
        silent = [await connect() for _ in range(20)]
        assert await ask(await connect(), "GET /health") == 200
        for reader, _ in silent[:-1]:
            assert (await reader.read()).startswith(b"HTTP/1.1 503")


async def test_surplus_connection_is_admitted_if_a_client_has_left_meanwhile(monkeypatch) -> None:
    async with full_server(monkeypatch) as (connect, admitted, _):
        surplus = await connect()
        assert await ask(admitted[0], "POST /generate") == 200
        admitted[0][1].write_eof()
        await admitted[0][0].read()
        assert [await ask(surplus, "POST /generate") for _ in range(2)] == [200, 200]


async def test_long_idle_connections_make_way_before_a_client_is_refused(monkeypatch) -> None:
    async with full_server(monkeypatch) as (connect, admitted, _):
        monkeypatch.setattr(http_protocol, "MIN_IDLE_TIMEOUT_S", 0)
        assert await ask(await connect(), "POST /generate") == 200
        assert await admitted[0][0].read() == b""


@pytest.mark.parametrize(("limit", "base", "for_clients"), [(128, 20, 81), (1024, 124, 804), (65535, 63, 59334)])
def test_most_descriptors_are_for_clients(limit: int, base: int, for_clients: int) -> None:
    budget = descriptors.divide(limit, base)
    assert budget.for_clients == for_clients and base + for_clients < budget.ceiling < limit
