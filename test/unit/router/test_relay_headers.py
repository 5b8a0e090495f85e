"""The headers that cross the router: their size, and which of them belong to one connection only."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes import served_app
from kevlar_testing.fakes.relay_world import respond_json, respond_with, router, worker
from kevlar_testing.fakes.scripted_http import CHUNKED, chunk, scripted_http
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.http import WorkerHttp

pytestmark = pytest.mark.io
OK = b"HTTP/1.1 200 OK\r\n"


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        pytest.param(OK, b"a: b\r\n", id="headers"),
        pytest.param(OK + b"a: ", b"b", id="one header"),
        pytest.param(b"", b"HTTP/1.1 103 Early Hints\r\n\r\n", id="interim responses"),
        pytest.param(CHUNKED + chunk(b"a") + b"0\r\na: ", b"b", id="trailer"),
    ],
)
async def test_headers_without_an_end_fail_the_request(start, repeated):
    async def respond(asked, write) -> None:
        await write(start + repeated * ((2 << 20) // len(repeated)))

    async with scripted_http(respond) as server:
        with pytest.raises(ConnectionError, match="headers are longer than 256 KiB"):
            await WorkerHttp(server.url, None).ask("/")


async def test_large_headers_and_a_larger_body_are_read():
    async def respond(asked, write) -> None:
        await write(OK + b"a: %b\r\n\r\n" % (b"b" * (200 << 10)) + b" " * (2 << 20) + b"1")

    async with scripted_http(respond) as server:
        assert await WorkerHttp(server.url, None).ask("/") == (200, 1)


async def test_hop_by_hop_headers_cross_the_router_in_neither_direction():
    script = respond_with(200, headers=b"Connection: X-Hop\r\nX-Hop: 1\r\nProxy-Authenticate: Basic\r\nX-End: 1\r\n")
    sent = {"connection": "keep-alive, X-Hop", "x-hop": "1", "proxy-authorization": "Basic a", "x-end": "1"}
    async with worker(script) as server, router(server) as ours:
        response = await ours.ask("/generate", {"text": "a"}, **sent)
    for headers in (server.asked[0].headers, response.headers):
        assert headers.keys() & {*sent, "proxy-authenticate"} == {"x-end"}
    in_token_mode = ClientRequest(headers=[(name.encode(), value.encode()) for name, value in sent.items()])
    assert in_token_mode.header_lines(has_own_key=False) == b"x-end: 1\r\n"


async def test_early_hints_and_trailers_of_a_response_do_not_become_its_headers():
    async def respond(asked, write) -> None:
        await write(
            b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + CHUNKED + chunk(b"a") + b"0\r\nX-Late: 1\r\n\r\n"
        )

    async with worker(respond) as server, router(server) as ours:
        response = await ours.ask("/generate", {"text": "a"})
    assert response.body == b"a" and not response.headers.keys() & {"link", "x-late"}


async def exchange(app, request_line: bytes, rest: bytes = b"\r\n") -> bytes:
    async with served_app.serving(app) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request_line + b" HTTP/1.1\r\nHost: router\r\nConnection: close\r\n" + rest)
        response = await reader.read()
        writer.close()
    return response


async def test_trailers_of_a_request_do_not_become_its_headers():
    rest = b"Transfer-Encoding: chunked\r\n\r\n" + chunk(b"{}") + b"0\r\nX-Late: 1\r\n\r\n"
    async with worker(respond_json) as server, router(server) as ours:
        await exchange(ours.app, b"POST /generate", rest)
    assert server.asked[0].body == b"{}" and "x-late" not in server.asked[0].headers


async def test_a_304_with_a_content_length_is_relayed_without_an_error():
    async def respond(asked, write) -> None:
        await write(b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\nETag: a\r\n\r\n")

    async with worker(respond) as server, router(server) as ours:
        response = await ours.ask("/v1/models", method="GET")
    assert (response.status, response.headers["etag"]) == (304, "a") and "content-length" not in response.headers
