"""The frontend's HTTP parser serves every client that SGLang's own serves, and bounds a request's head."""

from __future__ import annotations

import asyncio
import os
import time
from collections import OrderedDict

import pytest
import uvloop

from kevlar_testing.fakes.served_app import serving
from sglang_kevlar.http_common import http_protocol
from sglang_kevlar.http_common.http_protocol import MAX_HEAD_BYTES

pytestmark = pytest.mark.gate

#: what Java's HTTP client and `curl --http2` add to every request
H2C = b"connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\nhttp2-settings: AAEAAEAAAAIAAAAB\r\n"
CLOSE = b"connection: close\r\n"


def post(headers=b"", body=b"body", version=b"1.1", path=b"/"):
    return b"POST %b HTTP/%b\r\nhost: a\r\ncontent-length: %d\r\n%b\r\n%b" % (path, version, len(body), headers, body)


async def echo_twice(scope, receive, send):
    """Streams the request's body, in brackets, twice."""
    body, more = b"", True
    while more:
        message = await receive()
        body, more = body + message.get("body", b""), message.get("more_body", False)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"[%b]" % body, "more_body": True})
    await send({"type": "http.response.body", "body": b"[%b]" % body})


def exchange(*pieces, app=echo_twice, pause_s=0.0):
    """Send ``pieces``, and return all bytes that the server sends until it closes the connection."""

    async def script():
        async with serving(app) as port, asyncio.timeout(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            received = asyncio.create_task(reader.read())
            for piece in pieces:
                if received.done():
                    break
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(pause_s)
            response = await received
            writer.close()
            return response

    return uvloop.run(script())


@pytest.mark.parametrize("piece_size", [1, 30, 10_000])
def test_a_request_that_offers_http2_keeps_its_body_and_its_connection(piece_size):
    requests = post(H2C, b"one") + post(b"", b"two") + post(H2C, b"") + post(H2C + CLOSE, b"four")
    response = exchange(*(requests[at : at + piece_size] for at in range(0, len(requests), piece_size)), pause_s=0.001)
    assert response.count(b"HTTP/1.1 200 OK") == 4
    assert [response.count(body) for body in (b"[one]", b"[two]", b"[]", b"[four]")] == [2] * 4


def test_a_chunked_request_that_offers_http2_keeps_its_body():
    head = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n" + H2C + CLOSE
    assert exchange(head + b"\r\n2\r\nbo\r\n2\r\ndy\r\n0\r\n\r\n").count(b"[body]") == 2


def test_a_stream_to_an_http_1_0_client_is_not_chunked():
    head, _, body = exchange(post(version=b"1.0")).partition(b"\r\n\r\n")
    assert body == b"[body][body]" and b"chunked" not in head


def test_a_head_just_below_the_limit_is_served_with_a_large_body():
    body = b"b" * 10 * MAX_HEAD_BYTES
    request = post(b"cookie: %b\r\n" % (b"a" * (MAX_HEAD_BYTES - 200)) + CLOSE, body)
    assert exchange(request).count(b"[%b]" % body) == 2


@pytest.mark.parametrize("size", [MAX_HEAD_BYTES + 1, 10 * MAX_HEAD_BYTES, 32 << 20])
@pytest.mark.parametrize("part", ["one header", "many headers", "path"])
def test_a_larger_head_gets_431_and_never_reaches_the_application(part, size):
    request = {
        "one header": lambda: post(b"cookie: %b\r\n" % (b"a" * size)),
        "many headers": lambda: post(b"a: b\r\n" * (size // 6)),
        "path": lambda: post(path=b"/" + b"a" * size),
    }[part]()
    called = []

    async def app(*_):
        called.append(True)

    response = exchange(request, app=app)
    assert response.startswith(b"HTTP/1.1 431 ") and response.endswith(b"larger than 64 KiB.") and not called


def test_head_size_limit_applies_to_each_request_of_a_connection():
    large = b"cookie: %b\r\n" % (b"a" * (MAX_HEAD_BYTES // 2))
    response = exchange(*[post(large)] * 4, post(large * 3), pause_s=0.05)
    assert response.count(b"HTTP/1.1 200 OK") == 4 and b"HTTP/1.1 431 " in response


def test_the_trailer_of_a_chunked_body_is_bounded():
    head = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\nb\r\n0\r\n"
    assert exchange(head, b"trailer: " + b"a" * (MAX_HEAD_BYTES + 1), pause_s=0.05).startswith(b"HTTP/1.1 431 ")


@pytest.fixture
def short_head_timeout(monkeypatch):
    monkeypatch.setattr(http_protocol, "HEAD_TIMEOUT_S", 0.5)


@pytest.mark.usefixtures("short_head_timeout")
@pytest.mark.parametrize("earlier", [b"", post()], ids=["first request", "second request"])
def test_request_head_that_arrives_too_slowly_gets_408(earlier):
    response = exchange(earlier + b"POST / HTTP/1.1\r\n", *[b"a: b\r\n"] * 200, pause_s=0.05)
    assert b"HTTP/1.1 408 " in response and response.count(b"[body]") == 2 * bool(earlier)


@pytest.mark.usefixtures("short_head_timeout")
def test_a_connection_that_never_sends_is_closed_like_an_idle_one():
    async def script():
        async with serving(echo_twice, timeout_keep_alive=1) as port, asyncio.timeout(30):
            began = time.monotonic()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            assert await reader.read() == b"" and time.monotonic() - began > 0.9
            writer.close()

    uvloop.run(script())


def test_the_longest_idle_connection_is_closed_when_descriptors_are_scarce_and_a_busy_one_is_not(monkeypatch):
    monkeypatch.setattr(http_protocol, "MAX_IDLE_SHARE", 2.5 / os.sysconf("SC_OPEN_MAX"))
    monkeypatch.setattr(http_protocol, "MIN_IDLE_TIMEOUT_S", 0)
    monkeypatch.setattr(http_protocol, "_idle", OrderedDict())

    async def ask(connection, request):
        connection[1].write(request)
        await connection[0].readuntil(b"0\r\n\r\n")

    async def script():
        async with serving(echo_twice, timeout_keep_alive=600) as port, asyncio.timeout(30):
            busy = await asyncio.open_connection("127.0.0.1", port)
            busy[1].write(post(b"expect: 100-continue\r\n")[:-4])
            await busy[0].readuntil(b"Continue\r\n\r\n")
            idle = []
            for _ in range(3):
                idle.append(await asyncio.open_connection("127.0.0.1", port))
                await ask(idle[-1], post())
            assert await idle[0][0].read() == b""
            await ask(idle[1], post())
            await ask(busy, b"body")
            for _, writer in (busy, *idle):
                writer.close()

    uvloop.run(script())


@pytest.mark.usefixtures("short_head_timeout")
def test_a_body_and_a_response_may_take_longer_than_a_head():
    async def slow(scope, receive, send):
        await asyncio.sleep(1.5)
        await echo_twice(scope, receive, send)

    request = post(CLOSE)
    assert exchange(request[:-2], request[-2:], app=slow, pause_s=0.8).count(b"[body]") == 2


def test_invalid_http_gets_400():
    assert exchange(b"\x16\x03\x01 a TLS handshake").startswith(b"HTTP/1.1 400 ")


@pytest.mark.io
async def test_a_disconnect_reaches_a_request_that_has_others_pipelined_behind_it():
    started, told = asyncio.Event(), asyncio.Event()

    async def wait_for_disconnect(scope, receive, send):
        started.set()
        while (await receive())["type"] != "http.disconnect":
            pass
        told.set()

    async with serving(wait_for_disconnect) as port:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(post() * 3)
        await started.wait()
        writer.close()
        await asyncio.wait_for(told.wait(), 10)
