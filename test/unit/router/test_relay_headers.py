"""The headers that cross the router: their size, and which of them belong to one connection only."""

from __future__ import annotations

import pytest

from kevlar_testing.fakes.scripted_http import CHUNKED, chunk, scripted_http
from sglang_kevlar.router.external.http import WorkerHttp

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
