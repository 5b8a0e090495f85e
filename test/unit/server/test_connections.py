"""Requests of very many clients are read over several iterations of the event loop."""

from __future__ import annotations

import asyncio

import pytest
import uvloop

from kevlar_testing.event_loops import MAX_ITERATION_S
from kevlar_testing.fakes.served_app import serving
from sglang_kevlar.http_common import connections

REQUEST = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\n"


async def echo(scope, receive, send) -> None:
    body = b""
    while len(body) < 4:
        body += (await receive())["body"]
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"4")]})
    await send({"type": "http.response.body", "body": body})


async def answer(reader) -> bytes:
    async with asyncio.timeout(10):
        await reader.readuntil(b"\r\n\r\n")
        return await reader.readexactly(4)


@pytest.mark.parametrize("new_event_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_burst_of_requests_is_read_over_several_loop_iterations(new_event_loop) -> None:
    begun, turns = [], []

    async def app(scope, receive, send) -> None:
        begun.append(len(turns))
        await echo(scope, receive, send)

    async def script() -> None:
        def count() -> None:
            turns.append(None)
            asyncio.get_running_loop().call_soon(count)

        async with serving(app) as port:
            clients = [await asyncio.open_connection("127.0.0.1", port) for _ in range(300)]
            count()
            for number, (_, writer) in enumerate(clients):
                writer.write(REQUEST + b"%04d" % number)
            assert [await answer(reader) for reader, _ in clients] == [b"%04d" % number for number in range(300)]
            assert max(map(begun.count, begun)) <= connections.MAX_PER_TICK
            for _, writer in clients:
                writer.close()

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(script())


@pytest.mark.io
async def test_a_deferred_request_is_read_in_full_and_its_connection_stays_open(monkeypatch) -> None:
    keep_alive_s = 30 * MAX_ITERATION_S  # the second request arrives within a few iterations, however slow they are
    async with serving(echo, timeout_keep_alive=keep_alive_s) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(REQUEST + b"1234")
        assert await answer(reader) == b"1234"
        waiting = []
        monkeypatch.setattr(connections._limiter, "enter", waiting.append)
        writer.write(REQUEST + b"56")
        while not waiting:
            await asyncio.sleep(0.001)
        writer.write(b"78")
        await asyncio.sleep(2 * keep_alive_s)
        waiting.pop()()
        assert await answer(reader) == b"5678"
        monkeypatch.undo()
        writer.close()


def test_write_to_a_client_whose_disconnect_is_deferred_does_not_raise(monkeypatch) -> None:
    """uvloop raises on a write to a closed connection. On the fast path, that error would crash the frontend."""
    waiting, wrote = [], []
    monkeypatch.setattr(connections._limiter, "enter", waiting.append)  # as if queued behind other disconnects

    async def app(scope, receive, send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        while not waiting:
            await asyncio.sleep(0.001)
        await send({"type": "http.response.body", "body": b"x", "more_body": True})
        wrote.append(True)

    async def script() -> None:
        async with serving(app) as port:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            await asyncio.sleep(0.05)
            writer.close()
            while not waiting:
                await asyncio.sleep(0.001)
            await asyncio.sleep(0.05)
            waiting.pop()()
        assert wrote == [True]

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(script())


@pytest.mark.io
async def test_at_shutdown_each_connection_gets_one_more_response(monkeypatch) -> None:
    late = []
    monkeypatch.setattr(connections, "_shutting_down", False)

    async def app(scope, receive, send) -> None:
        if not late:
            connections.close_after_next()  # a request in flight has arrived in time
        late.append(connections.is_late())
        await echo(scope, receive, send)

    async with serving(app) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(REQUEST + b"1234")
        assert await answer(reader) == b"1234"
        newer, writes = await asyncio.open_connection("127.0.0.1", port)
        writes.write(REQUEST + b"5678")
        assert await answer(newer) == b"5678"
        writer.write(REQUEST + b"9012")
        async with asyncio.timeout(10):
            said = await reader.read()  # until the server closes the connection
        assert said.endswith(b"9012") and b"\r\nconnection: close\r\n" in said
        writes.close(), writer.close()
    assert late == [False, True, False] and not connections.are_open()
