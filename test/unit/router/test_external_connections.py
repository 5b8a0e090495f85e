"""Connections to an external worker deliver each chunk immediately, and are reused."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write, chunk, head, scripted_http
from sglang_kevlar.router.workers import http
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp

EVENTS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


class Server:
    """Responds to the n-th request of a connection with ``answers[n]``. Closes the connection after the last one."""

    def __init__(self, *answers: list[bytes]) -> None:
        self.answers, self.connections, self.asked = answers, 0, 0

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        for answer in self.answers:
            try:
                head = await reader.readuntil(b"\r\n\r\n")
            except asyncio.IncompleteReadError:
                break
            length = next(line for line in head.split(b"\r\n") if line.startswith(b"Content-Length"))
            await reader.readexactly(int(length.split(b" ")[1]))
            self.asked += 1
            for piece in answer:
                writer.write(piece)
                await asyncio.sleep(0.001)
        writer.close()


def talk(server: Server, script: Any) -> None:
    async def main() -> None:
        listening = await asyncio.start_server(server, "127.0.0.1", 0)
        streams = WorkerHttp(f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}", "key")
        try:
            await asyncio.wait_for(script(streams), 20)
        finally:
            streams.close()
            listening.close()

    run_with_io(main())


async def first(connection: ServerConnection, count: int) -> list[bytes]:
    came: list[bytes] = []

    def take(piece: bytes) -> bool | None:
        came.append(piece)
        return True if len(came) == count else None

    await connection.give(take)
    return came


@pytest.mark.parametrize("together", [False, True])
def test_one_connection_carries_many_responses(together: bool) -> None:
    """The end of a response arrives with the part that the consumer wants, or later."""
    pieces = [EVENTS, chunk(b"a"), chunk(b"b"), chunk(b"rest") + b"0\r\n\r\n"]
    server = Server(*[[b"".join(pieces)] if together else pieces] * 5)

    async def script(streams: WorkerHttp) -> None:
        for _ in range(5):
            async with streams.stream("/", {}) as (status, connection):
                assert status == 200 and await first(connection, 2) == [b"a", b"b"]
            await asyncio.sleep(0.05)
        assert server.connections == 1 and server.asked == 5

    talk(server, script)


def test_connection_closed_by_the_worker_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "STALE_CONNECTION_S", 60.0)
    server = Server([EVENTS + chunk(b"a") + b"0\r\n\r\n"])

    async def script(streams: WorkerHttp) -> None:
        for _ in range(3):
            async with streams.stream("/", {}) as (_, connection):
                assert await connection.read() == b"a"
        assert server.connections == server.asked == 3

    talk(server, script)


@pytest.mark.parametrize(
    "answer",
    [[EVENTS + chunk(b"a")], [b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nab"], [b"HTTP/1.1 200 OK\r\n"], [b"?"], []],
)
def test_truncated_response_is_an_error(answer: list[bytes]) -> None:
    async def script(streams: WorkerHttp) -> None:
        with pytest.raises(ConnectionError):
            async with streams.stream("/", {}) as (_, connection):
                await connection.read()

    talk(Server(answer), script)


def test_response_without_a_length_ends_with_its_connection() -> None:
    async def script(streams: WorkerHttp) -> None:
        async with streams.stream("/", {}) as (status, connection):
            assert (status, await connection.read()) == (503, b"full")

    talk(Server([b"HTTP/1.1 503 Full\r\n\r\nfull"]), script)


def test_abandoning_a_response_closes_the_connection() -> None:
    server = Server([EVENTS, *[chunk(b"a")] * 10_000])

    async def script(streams: WorkerHttp) -> None:
        with pytest.raises(ZeroDivisionError):
            async with streams.stream("/", {}) as (_, connection):
                await first(connection, 2)
                raise ZeroDivisionError
        async with streams.stream("/", {}) as (_, connection):
            await first(connection, 1)
        assert server.connections == 2

    talk(server, script)


def test_request_is_not_sent_again_after_a_late_break_of_a_reused_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "STALE_CONNECTION_S", 0.0)
    server = Server([EVENTS + chunk(b"a") + b"0\r\n\r\n"], [b""])

    async def script(streams: WorkerHttp) -> None:
        for _ in range(2):
            await streams.ask("/")  # a GET starts no work, and is sent again
        with pytest.raises(http.LateBreakError):
            await streams.ask("/", body={})
        assert (server.asked, server.connections) == (4, 2)

    talk(server, script)


def test_a_request_is_sent_twice_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even if there are many idle connections, and each is closed when it is reused."""
    monkeypatch.setattr(http, "STALE_CONNECTION_S", 60.0)
    server = Server([EVENTS + chunk(b"a") + b"0\r\n\r\n"], [])

    async def script(streams: WorkerHttp) -> None:
        async with AsyncExitStack() as together:
            for _ in range(4):
                _, connection = await together.enter_async_context(streams.stream("/", {}))
                await connection.read()
        before = server.asked
        async with streams.stream("/", {}) as (_, connection):
            assert await connection.read() == b"a"
        assert (before, server.asked, server.connections) == (4, 6, 5)

    talk(server, script)


def test_idle_connections_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "MAX_IDLE_CONNECTIONS", 2)
    server = Server(*[[EVENTS + chunk(b"a") + b"0\r\n\r\n"]] * 2)

    async def script(streams: WorkerHttp) -> None:
        for connections in (4, 6):  # two of the second four reuse idle connections
            async with AsyncExitStack() as together:
                for _ in range(4):
                    _, connection = await together.enter_async_context(streams.stream("/", {}))
                    await connection.read()
            assert server.connections == connections

    talk(server, script)


@pytest.mark.io
async def test_path_prefix_of_a_proxy_is_used() -> None:
    async def answer(_: ReceivedRequest, write: Write) -> None:
        await write(head(2) + b"{}")

    async with scripted_http(answer) as server:
        at = WorkerHttp(f"{server.url}/engine", None)
        assert await at.ask("/model_info") == (200, {})
        async with at.stream("/generate", {}) as (_, connection):
            await connection.read()
        assert [asked.path for asked in server.asked] == ["/engine/model_info", "/engine/generate"]


def test_interim_103_response_is_skipped() -> None:
    hints = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"

    async def script(streams: WorkerHttp) -> None:
        assert await streams.ask("/generate", body={}) == (200, [1])

    talk(Server([hints, EVENTS, chunk(b"[1]") + b"0\r\n\r\n"]), script)
