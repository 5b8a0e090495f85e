"""The resuming transports against a real HTTP server, behind a proxy that cuts connections at arbitrary points."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any
from unittest import mock

import httpx
import openai
import pytest
import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, StreamingResponse

import sglang_kevlar.client
from kevlar_testing.ports import ephemeral_port, to_itself
from sglang_kevlar.client import AsyncResumingTransport, ResumeError, ResumingTransport
from sglang_kevlar.streams.resumable.middleware import ResumableStreamMiddleware
from sglang_kevlar.streams.resumable.registry import ResumableStreams

pytestmark = pytest.mark.gate

URL = "http://127.0.0.1:{}/v1/chat/completions"
UNAVAILABLE = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 0\r\ncontent-length: 2\r\n\r\nno"
FAST = {"backoff": 0.001, "backoff_max": 0.01}


class Service:
    """A server with resumable streams behind a faulty proxy. It can be replaced by a server that has lost its state."""

    def __init__(self) -> None:
        self.started = 0
        #: seconds that a non-streaming response takes
        self.takes = 0.0
        #: faults of the next connections: response bytes to let through (None: all), or a response to send instead
        self.faults: list[int | bytes | None] = []
        self.then: Callable[[], int | bytes | None] = lambda: None
        self.connections = 0
        self.port = self.direct_port = 0
        self._connections: set[asyncio.Task[None]] = set()
        self.forget()

    # ---- the server

    def forget(self) -> None:
        inner = FastAPI()
        inner.add_api_route("/v1/chat/completions", self._chat, methods=["POST"])
        self._inner = ResumableStreamMiddleware(inner, ResumableStreams(60, 64 << 20), [inner.router.routes[-1]])

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            await self._inner(scope, receive, send)

    async def _chat(self, request: Request) -> Any:
        self.started += 1
        body = await request.json()
        if not body.get("stream"):
            await asyncio.sleep(self.takes)
            content = "".join(f"word{i} " for i in range(body["max_tokens"]))
            message = {"role": "assistant", "content": content}
            choice = {"index": 0, "message": message, "finish_reason": "stop"}
            return JSONResponse(
                {"id": "r", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice]}
            )
        return StreamingResponse(self._events(body["max_tokens"]), media_type="text/event-stream")

    async def _events(self, count: int) -> Any:
        for i in range(count):
            delta = {"index": 0, "delta": {"content": f"word{i} "}, "finish_reason": None}
            chunk = {"id": "r", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": [delta]}
            yield f"data: {json.dumps(chunk)}\n\n"
            await asyncio.sleep(0.001)
        yield "data: [DONE]\n\n"

    # ---- the proxy

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        self.connections += 1
        fault = self.faults.pop(0) if self.faults else self.then()
        try:
            if isinstance(fault, bytes):
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"(?i)content-length: (\d+)", head)
                assert length is not None
                await reader.readexactly(int(length[1]))
                writer.write(fault)
                await writer.drain()
                writer.close()
            else:
                await self._forward(reader, writer, fault)
        except (OSError, asyncio.IncompleteReadError):
            pass
        finally:
            if not isinstance(fault, bytes):
                writer.transport.abort()
            self._connections.discard(task)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, most: int | None) -> None:
        up_reader, up_writer = await asyncio.open_connection("127.0.0.1", self.direct_port)

        async def requests() -> None:
            while data := await reader.read(1 << 16):
                up_writer.write(data)

        sender = asyncio.create_task(requests())
        try:
            while data := await up_reader.read(4096):
                writer.write(data if most is None else data[:most])
                await writer.drain()
                if most is not None and (most := most - len(data)) <= 0:
                    return
        finally:
            sender.cancel()
            up_writer.transport.abort()

    async def serve(self, ready: threading.Event, stop: asyncio.Event) -> None:
        config = uvicorn.Config(self.app, port=0, log_level="error", lifespan="off", loop="asyncio", interface="asgi3")
        server = uvicorn.Server(config)
        serving = asyncio.create_task(server._serve())
        while not server.started:
            await asyncio.sleep(0.01)
        self.direct_port = server.servers[0].sockets[0].getsockname()[1]
        proxy = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = proxy.sockets[0].getsockname()[1]
        ready.set()
        await stop.wait()
        proxy.close()
        for task in self._connections:
            task.cancel()
        server.should_exit = server.force_exit = True
        await serving


@pytest.fixture(scope="module")
def one_service() -> Iterator[Service]:
    service, ready = Service(), threading.Event()
    loop, stop = asyncio.new_event_loop(), asyncio.Event()
    thread = threading.Thread(target=lambda: loop.run_until_complete(service.serve(ready, stop)), daemon=True)
    thread.start()
    try:
        assert ready.wait(30)
        yield service
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(30)
        assert not thread.is_alive()
        loop.close()


@pytest.fixture
def service(one_service: Service) -> Service:
    one_service.faults, one_service.then = [], lambda: None
    one_service.started = one_service.connections = 0
    one_service.takes = 0.0
    one_service.forget()
    return one_service


def body(count: int = 50, stream: bool = True, **changes: Any) -> dict[str, Any]:
    return {
        "model": "m",
        "messages": [{"role": "user", "content": "x"}],
        "max_tokens": count,
        "stream": stream,
        **changes,
    }


def answer(
    url: str,
    request: dict[str, Any],
    mode: str = "sync",
    timeout: Any = 10,
    transport: Any = None,
    on_chunk: Callable[[], object] = lambda: None,
    **options: Any,
) -> bytes:
    """Everything that the caller receives."""

    async def run() -> bytes:
        own, got = AsyncResumingTransport(transport, **FAST | options), b""
        async with httpx.AsyncClient(transport=own, timeout=timeout) as client:
            async with client.stream("POST", url, json=request) as response:
                assert response.status_code == 200
                async for chunk in response.aiter_raw():
                    got += chunk
                    on_chunk()
        return got

    if mode == "async":
        # SGLang installs uvloop, which does not connect through Python's sockets; see `to_itself`.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(run())
    got = b""
    with httpx.Client(transport=ResumingTransport(transport, **FAST | options), timeout=timeout) as client:
        with client.stream("POST", url, json=request) as response:
            assert response.status_code == 200
            for chunk in response.iter_raw():
                got += chunk
                on_chunk()
    return got


def words(events: bytes) -> list[str]:
    lines = [line[6:] for line in events.decode().split("\n") if line.startswith("data: ")]
    assert lines[-1] == "[DONE]"
    return [json.loads(line)["choices"][0]["delta"]["content"] for line in lines[:-1]]


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_every_event_arrives_once_wherever_the_connection_is_cut(service: Service, seed: int, mode: str) -> None:
    chance = random.Random(seed)
    service.then = lambda: chance.choice([0, chance.randrange(1, 400), chance.randrange(300, 4000), UNAVAILABLE])
    events = answer(URL.format(service.port), body(60, seed=seed), mode, attempts=60)
    assert words(events) == [f"word{i} " for i in range(60)]
    assert service.started == 1 and service.connections > 1


@pytest.mark.parametrize("seed", range(4))
def test_a_non_sse_response_is_resumed(service: Service, seed: int) -> None:
    chance = random.Random(seed)
    service.faults = [chance.randrange(8_000) for _ in range(5)]
    got = json.loads(answer(URL.format(service.port), body(1000, stream=False)))
    assert got["choices"][0]["message"]["content"] == "".join(f"word{i} " for i in range(1000))
    assert service.started == 1 and service.connections == 6


@pytest.mark.io
async def test_streams_resume_under_the_openai_client(service: Service) -> None:
    service.faults = [0, 1500, UNAVAILABLE, 2500]
    url = f"http://127.0.0.1:{service.port}/v1"
    http = httpx.Client(transport=ResumingTransport(**FAST))
    with openai.OpenAI(base_url=url, api_key="k", http_client=http, max_retries=0) as client:
        stream = client.chat.completions.create(
            model="m", messages=[{"role": "user", "content": "x"}], max_tokens=40, stream=True
        )
        assert "".join(chunk.choices[0].delta.content or "" for chunk in stream) == "".join(
            f"word{i} " for i in range(40)
        )
    assert service.started == 1

    async def run() -> str:
        service.faults = [0, 1500, UNAVAILABLE, 2500]
        http = httpx.AsyncClient(transport=AsyncResumingTransport(**FAST))
        async with openai.AsyncOpenAI(base_url=url, api_key="k", http_client=http, max_retries=0) as client:
            stream = await client.chat.completions.create(
                model="m", messages=[{"role": "user", "content": "x"}], max_tokens=40, stream=True
            )
            return "".join([chunk.choices[0].delta.content or "" async for chunk in stream])

    assert await run() == "".join(f"word{i} " for i in range(40))
    assert service.started == 2


def test_openais_own_retries_run_a_request_with_a_key_once(service: Service) -> None:
    """Without the resuming transport: the header alone lets a non-streaming response survive its connection."""
    service.faults = [0, 300]
    with openai.OpenAI(base_url=f"http://127.0.0.1:{service.port}/v1", api_key="k") as client:
        answer = client.chat.completions.create(
            model="m",
            messages=[{"role": "user", "content": "x"}],
            max_tokens=300,
            extra_headers={"Idempotency-Key": "one"},
        )
    assert answer.choices[0].message.content == "".join(f"word{i} " for i in range(300))
    assert service.started == 1 and service.connections == 3


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_request_that_the_server_forgot_fails_and_is_not_run_again(service: Service, mode: str) -> None:
    service.faults = [2500]
    with pytest.raises(ResumeError, match=r"404.*no request with this Idempotency-Key") as raised:
        answer(URL.format(service.port), body(50), mode, on_chunk=service.forget)
    assert raised.value.status == 404 and service.started == 1


def test_a_handover_line_makes_the_transport_resume() -> None:
    exchange = sglang_kevlar.client._Exchange(httpx.Request("POST", "http://x/generate"), b"", ResumingTransport())
    exchange._is_sse = True
    event, told = b'id: r:1.0\ndata: "\\nretry: 1"\n\n', b'retry: 1000\ndata: {"error": {}}\n\n'
    for pieces in ([event + told], [event, told], [event + told[:9], told[9:]]):
        assert b"".join(map(exchange.feed, pieces)) == event
        with pytest.raises(httpx.RemoteProtocolError):
            exchange.rest()
        assert exchange.rest() == b""
    keep_alive = b":\n"
    assert b"".join(map(exchange.feed, [event, keep_alive, told])) == event + keep_alive
    with pytest.raises(httpx.RemoteProtocolError):
        exchange.rest()


def test_giving_up_raises_the_last_error(service: Service) -> None:
    service.then = lambda: 0
    with pytest.raises(httpx.TransportError):
        answer(URL.format(service.port), body(), attempts=4)
    assert service.connections == 4
    service.then = lambda: UNAVAILABLE
    with httpx.Client(transport=ResumingTransport(**FAST, attempts=3)) as client:
        response = client.post(URL.format(service.port), json=body())
    assert response.status_code == 503 and response.read() == b"no"
    assert service.connections == 7


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_response_may_take_longer_than_all_read_timeouts_together(service: Service, mode: str) -> None:
    """A server that is still generating sends nothing. That is not a failed attempt."""
    service.takes = 1.5
    timeout = httpx.Timeout(10, read=0.2)
    got = json.loads(answer(URL.format(service.port), body(3, stream=False), mode, timeout, attempts=2))
    assert got["choices"][0]["message"]["content"] == "word0 word1 word2 "
    assert service.started == 1 and service.connections > 3


def test_silence_limits_the_wait_for_data(service: Service) -> None:
    service.takes = 20
    began = time.monotonic()
    with httpx.Client(transport=ResumingTransport(**FAST, silence=1), timeout=0.2) as client:
        with pytest.raises(httpx.ReadTimeout):
            client.post(URL.format(service.port), json=body(stream=False))
    assert 0.7 < time.monotonic() - began < 10
    assert service.started == 1 and service.connections > 1


def test_patience_limits_the_time_spent_on_retries(service: Service) -> None:
    later = format_datetime(datetime.now(UTC) + timedelta(seconds=20), usegmt=True)
    for number, retry_after in enumerate(("9", "9.5", later, "9" * 400), 1):
        service.then = lambda at=retry_after: UNAVAILABLE.replace(b"retry-after: 0", f"retry-after: {at}".encode())
        with httpx.Client(transport=ResumingTransport(**FAST, patience=5)) as client:
            assert client.post(URL.format(service.port), json=body()).status_code == 503
        assert service.connections == number


@pytest.mark.parametrize("retry_after", ["", "soon", "-1", "Wed, 21 Oct 2015 07:28:00 GMT", "\u00b2"])
def test_a_retry_after_without_a_delay_is_handled(retry_after: str) -> None:
    answers = [httpx.Response(503, headers=[(b"retry-after", retry_after.encode("latin-1"))]), httpx.Response(200)]
    transport = ResumingTransport(httpx.MockTransport(lambda _: answers.pop(0)), **FAST, patience=5)
    with httpx.Client(transport=transport) as client:
        assert client.post("http://x/generate", json={}).status_code == 200


def test_x_should_retry_false_prevents_a_retry(service: Service) -> None:
    service.then = lambda: UNAVAILABLE.replace(b"retry-after: 0", b"x-should-retry: false")
    with httpx.Client(transport=ResumingTransport(**FAST)) as client:
        assert client.post(URL.format(service.port), json=body()).status_code == 503
    assert service.connections == 1
    service.faults = [1500]
    with pytest.raises(ResumeError, match="503") as raised:
        answer(URL.format(service.port), body())
    assert raised.value.status == 503 and service.connections == 3


def test_the_documented_openai_client_does_not_run_a_request_again(service: Service) -> None:
    service.then = lambda: 0
    names = {"openai": openai, "httpx": httpx, "AsyncResumingTransport": AsyncResumingTransport}
    names["ResumingTransport"] = lambda: ResumingTransport(**FAST, attempts=2)
    examples = re.findall(r"^    client = (.*)$", sglang_kevlar.client.__doc__ or "", re.MULTILINE)
    assert len(examples) == 2
    with mock.patch.dict(os.environ, OPENAI_API_KEY="k", OPENAI_BASE_URL=f"http://127.0.0.1:{service.port}/v1"):
        client, async_client = (eval(example, names) for example in examples)
    assert async_client.max_retries == 0
    with client, pytest.raises(openai.APIConnectionError):
        client.chat.completions.create(model="m", messages=[{"role": "user", "content": "x"}])
    assert service.connections == 2


class Proxy:
    """An HTTP proxy that responds by itself, once ``together`` requests have arrived."""

    def __init__(self, together: int = 1) -> None:
        self.asked: list[str] = []
        self._all = asyncio.Barrier(together)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        self.asked.append(head.decode().split(" ")[1])
        await self._all.wait()
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\nconnection: close\r\n\r\nproxy")
        await writer.drain()
        writer.close()


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.io
async def test_proxies_of_the_environment_are_used(
    service: Service, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def post(urls: list[str]) -> list[str]:
        if mode == "async":
            async with httpx.AsyncClient(transport=AsyncResumingTransport(**FAST)) as client:
                return [(await client.post(url, json=body(2))).text for url in urls]

        def in_thread() -> list[str]:
            with httpx.Client(transport=ResumingTransport(**FAST)) as client:
                return [client.post(url, json=body(2)).text for url in urls]

        return await asyncio.to_thread(in_thread)

    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy", "ALL_PROXY", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    proxy = Proxy()
    server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    async with server:
        monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        through, direct = await post(["http://nowhere.invalid/generate", URL.format(service.port)])
    assert through == "proxy" and proxy.asked == ["http://nowhere.invalid/generate"]
    assert words(direct.encode()) == ["word0 ", "word1 "]


@pytest.mark.io
async def test_concurrency_exceeds_the_default_limit_of_httpx(service: Service) -> None:
    count = 150

    async def run() -> list[str]:
        server = await asyncio.start_server(Proxy(together=count).serve, "127.0.0.1", 0, backlog=count)
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/generate"
        async with server, httpx.AsyncClient(transport=AsyncResumingTransport(attempts=1), timeout=10) as client:
            return [response.text for response in await asyncio.gather(*(client.post(url) for _ in range(count)))]

    assert await run() == ["proxy"] * count


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_tcp_self_connect_does_not_block_the_servers_port(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    port = ephemeral_port()
    monkeypatch.setattr(socket.socket, "connect", to_itself)
    with pytest.raises(httpx.RemoteProtocolError):  # the self-connected client reads its own request
        answer(URL.format(port), body(), mode, attempts=1)
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", port))
        server.listen()


def test_a_request_fails_over_to_the_next_server(service: Service) -> None:
    """One server refuses connections and another drops them; the request reaches the server that works."""
    service.faults = [700, 1500]
    urls = ["http://127.0.0.1:9", f"http://127.0.0.1:{service.port}"]
    events = answer("http://nowhere.invalid/v1/chat/completions", body(30), base_urls=urls)
    assert words(events) == [f"word{i} " for i in range(30)]
    assert service.started == 1


def test_a_server_that_timed_out_is_not_tried_again_first() -> None:
    asked: list[str] = []

    class Silent(httpx.SyncByteStream):
        def __iter__(self) -> Iterator[bytes]:
            yield b"id: r:1.0\ndata: a\n\n"
            raise httpx.ReadTimeout("silence")

    def handle(request: httpx.Request) -> httpx.Response:
        asked.append(request.url.host)
        headers = {"X-Kevlar-Request-Id": "r", "Content-Type": "text/event-stream"}
        if len(asked) == 1:
            return httpx.Response(200, headers=headers, stream=Silent())
        assert request.headers["last-event-id"] == "r:1.0"
        return httpx.Response(200, headers=headers, stream=httpx.ByteStream(b"id: r:2.0\ndata: b\n\n"))

    transport = ResumingTransport(httpx.MockTransport(handle), base_urls=["http://a", "http://b"], backoff=0.001)
    with httpx.Client(transport=transport) as client:
        answer = client.post("http://x/generate", json={}).text
    assert answer == "id: r:1.0\ndata: a\n\nid: r:2.0\ndata: b\n\n"
    assert asked == ["a", "b"]


def test_non_generation_requests_pass_through(service: Service) -> None:
    seen: list[httpx.Request] = []

    def handle(request: httpx.Request) -> httpx.Response:
        seen.append(request)
        return httpx.Response(503)

    with httpx.Client(transport=ResumingTransport(httpx.MockTransport(handle), attempts=5)) as client:
        client.get("http://x/v1/chat/completions")
        client.post("http://x/v1/embeddings", json={})
        client.post("http://x/v1/messages/count_tokens", json={})
    assert len(seen) == 3 and not any("idempotency-key" in request.headers for request in seen)


def test_a_server_without_resumable_streams_is_passed_through() -> None:
    """With an unmodified SGLang server, an error before the response is retried, and a cut reaches the caller."""
    answers: list[Any] = [httpx.ConnectError("x"), httpx.Response(502), None]

    class Cut(httpx.SyncByteStream):
        def __iter__(self) -> Iterator[bytes]:
            yield b"data: a\n\n"
            raise httpx.ReadError("cut")

    def handle(request: httpx.Request) -> httpx.Response:
        assert request.headers["idempotency-key"] == "mine" and request.read() == b"{}"
        assert request.headers["content-length"] == "2" and "transfer-encoding" not in request.headers
        got = answers.pop(0)
        if isinstance(got, Exception):
            raise got
        return got or httpx.Response(200, headers={"content-type": "text/event-stream"}, stream=Cut())

    got, key = [], {"Idempotency-Key": "mine"}
    with httpx.Client(transport=ResumingTransport(httpx.MockTransport(handle), **FAST)) as client:
        with pytest.raises(httpx.ReadError, match="cut"):
            with client.stream("POST", "http://x/generate", content=iter([b"{", b"}"]), headers=key) as response:
                for chunk in response.iter_raw():
                    got.append(chunk)
    assert got == [b"data: a\n\n"] and not answers


def test_a_response_with_another_request_id_is_an_error() -> None:
    class Cut(httpx.SyncByteStream):
        def __iter__(self) -> Iterator[bytes]:
            yield b"id: a:1.0\ndata: a\n\nid: a:2.0\nda"
            raise httpx.ReadError("cut")

    rids = ["a", "b"]

    def handle(request: httpx.Request) -> httpx.Response:
        headers = {"content-type": "text/event-stream", "x-kevlar-request-id": rids.pop(0)}
        if not rids:
            assert request.headers["last-event-id"] == "a:1.0" and request.headers["x-kevlar-request-id"] == "a"
        return httpx.Response(200, headers=headers, stream=Cut())

    with httpx.Client(transport=ResumingTransport(httpx.MockTransport(handle), **FAST)) as client:
        with contextlib.ExitStack() as stack:
            response = stack.enter_context(client.stream("POST", "http://x/generate"))
            with pytest.raises(ResumeError, match="a different request"):
                list(response.iter_raw())


@pytest.mark.parametrize("lines", [0, 1, 2, 3])
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_response_resumes_on_another_server_whose_bytes_differ(lines: int, mode: str) -> None:
    """Timestamps and latencies differ, and so do lengths. For a non-SSE response, the caller gets complete lines."""
    words = [f'{{"word": {number}, "latency": %s}}' for number in range(3)]
    first = "".join(f"{word % 0.25}\n" for word in words).encode()
    second = "".join(f"{word % 0.123456789}\n" for word in words).encode()
    if lines == 0:
        first, second = first.split(b"\n")[0], second.split(b"\n")[0]
    cut_at = sum(len(line) + 1 for line in first.split(b"\n")[: max(0, lines - 1)]) + 5
    answers = [first[:cut_at], second]

    class Cut(httpx.SyncByteStream, httpx.AsyncByteStream):
        def __init__(self, data: bytes) -> None:
            self._data = data

        def __iter__(self) -> Iterator[bytes]:
            yield from (self._data[at : at + 7] for at in range(0, len(self._data), 7))
            if self._data is not second:
                raise httpx.ReadError("cut")

        async def __aiter__(self) -> Any:
            for piece in self:
                yield piece

    def handle(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, headers={"X-Kevlar-Request-Id": "r"}, stream=Cut(answers.pop(0)))

    got = answer("http://x/v1/chat/completions", {}, mode, transport=httpx.MockTransport(handle))
    whole = max(0, lines - 1) if lines else 0
    assert got == b"".join(first.splitlines(True)[:whole] + second.splitlines(True)[whole:])
    assert [json.loads(line)["word"] for line in got.splitlines()] == list(range(len(first.splitlines())))


def test_event_ids_are_sent_back_unchanged() -> None:
    """That includes ids with a number and a frontend's tag."""
    asked: list[str | None] = []
    name = "r~1:x:7.2~a1b2"

    class Stream(httpx.SyncByteStream):
        def __iter__(self) -> Iterator[bytes]:
            yield b"id: r~1:x:6.0~a1b2\ndata: 1\n\n" + f"id: {name}\ndata: 2\n\nid: not".encode()
            if len(asked) < 2:
                raise httpx.ReadError("cut")

    def handle(request: httpx.Request) -> httpx.Response:
        asked.append(request.headers.get("Last-Event-ID"))
        headers = {"X-Kevlar-Request-Id": "r~1:x", "Content-Type": "text/event-stream"}
        return httpx.Response(200, headers=headers, stream=Stream())

    with httpx.Client(transport=ResumingTransport(httpx.MockTransport(handle), **FAST)) as client:
        client.post("http://x/generate", json={})
    assert asked == [None, name]
