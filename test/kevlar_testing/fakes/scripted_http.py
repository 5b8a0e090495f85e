"""A mock external worker that responds to each request with bytes that the test chooses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from sglang_kevlar.router.workers.silence import MAX_POLL_GAP_S

#: The shortest safe --hang-timeout for mock workers. They share the router's process, so a pause of that process makes
#: a healthy worker look silent, for up to `MAX_POLL_GAP_S`.
HANG_TIMEOUT_S = MAX_POLL_GAP_S + 1.5


@dataclass
class ReceivedRequest:
    method: str
    #: as it was sent, with the query
    path: str
    headers: dict[str, str]
    body: bytes


Write = Callable[[bytes], Awaitable[None]]


def head(length: int | None = None, kind: str = "application/json", status: str = "200 OK") -> bytes:
    """``length``: None if closing the connection ends the response."""
    lines = [f"HTTP/1.1 {status}", f"Content-Type: {kind}", "X-Own: 1", "Access-Control-Allow-Origin: *"]
    lines += ["Connection: close", *([] if length is None else [f"Content-Length: {length}"])]
    return ("\r\n".join(lines) + "\r\n\r\n").encode()


CHUNKED = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\nTransfer-Encoding: chunked\r\n\r\n"


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)


class ScriptedHttpServer:
    """``answer`` gets the request and a function that writes to the client. It can raise ConnectionError to break the
    connection."""

    def __init__(self, answer: Callable[[ReceivedRequest, Write], Awaitable[None]]) -> None:
        self.answer = answer
        self.asked: list[ReceivedRequest] = []
        self.left = asyncio.Event()
        self.url = ""
        self.listener: asyncio.Server
        self._writers: set[asyncio.StreamWriter] = set()

    def crash(self) -> None:
        """Stop listening, and break all connections."""
        self.listener.close()
        for writer in self._writers:
            writer.transport.abort()

    async def restart(self) -> None:
        self.listener = await asyncio.start_server(self._serve, "127.0.0.1", int(self.url.rpartition(":")[2]))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def write(data: bytes) -> None:
            writer.write(data)
            await writer.drain()

        self._writers.add(writer)
        try:
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
            method, path, _ = first.split(" ")
            headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            self.asked.append(ReceivedRequest(method, path, headers, body))
            answering = asyncio.ensure_future(self.answer(self.asked[-1], write))
            leaving = asyncio.ensure_future(reader.read(1))
            await asyncio.wait((answering, leaving), return_when=asyncio.FIRST_COMPLETED)
            if answering.done():
                answering.result()
            else:
                self.left.set()
                answering.cancel()
        except (asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            writer.transport.abort()
        finally:
            self._writers.discard(writer)
            writer.close()


@asynccontextmanager
async def scripted_http(
    answer: Callable[[ReceivedRequest, Write], Awaitable[None]],
) -> AsyncIterator[ScriptedHttpServer]:
    fake = ScriptedHttpServer(answer)
    server = fake.listener = await asyncio.start_server(fake._serve, "127.0.0.1", 0)
    fake.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield fake
    finally:
        fake.listener.close()


def dead_url() -> str:
    """The URL of a closed port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"http://127.0.0.1:{listener.getsockname()[1]}"
