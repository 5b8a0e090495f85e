"""OutcomeMiddleware under uvicorn: the behaviour of real connections, which an in-process client does not show."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from kevlar_testing.waiting import eventually
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.middleware import OutcomeMiddleware
from sglang_kevlar.server.outcome import outcome_of


class Endpoint:
    """Streams until it is stopped; fails its request after ``fail_after`` chunks but does not stop by itself."""

    def __init__(self) -> None:
        self.fail_after: int | None = None
        self.ended = threading.Event()

    async def __call__(self, request: Request) -> StreamingResponse:
        return StreamingResponse(self._chunks(request), media_type="text/event-stream")

    async def _chunks(self, request: Request) -> AsyncIterator[bytes]:
        outcome = outcome_of(request)
        assert outcome is not None
        try:
            for i in range(10_000):
                if i == self.fail_after:
                    outcome.fail(Failure(503, "no worker group", "no_group", retry_after=1))
                outcome.first_token = self.fail_after != 0
                yield b"data: %d\n\n" % i
                await asyncio.sleep(0.01)
        finally:
            self.ended.set()


@pytest.fixture
def served() -> Iterator[tuple[str, Endpoint]]:
    endpoint = Endpoint()

    async def stream(request: Request) -> StreamingResponse:
        return await endpoint(request)

    async def whole(request: Request) -> Response:
        await request.body()
        outcome_of(request).end_with_client()  # type: ignore[union-attr, misc]
        try:
            await asyncio.sleep(60)
            return Response()
        finally:
            endpoint.ended.set()

    routes = [Route("/", stream), Route("/whole", whole, methods=["POST"])]
    app = Starlette(routes=routes, middleware=[Middleware(OutcomeMiddleware)])
    server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error", lifespan="off"))
    thread = threading.Thread(target=server.run)
    thread.start()
    eventually(lambda: server.started)
    port = server.servers[0].sockets[0].getsockname()[1]
    yield f"http://127.0.0.1:{port}/", endpoint
    server.should_exit = True
    thread.join(30)
    assert not thread.is_alive()


@pytest.mark.parametrize("fail_after", [0, 3])
def test_a_failed_requests_endpoint_is_cancelled_and_the_connection_stays_usable(served: Any, fail_after: int) -> None:
    url, endpoint = served
    endpoint.fail_after = fail_after
    with httpx.Client() as client:
        response = client.get(url)
        assert endpoint.ended.wait(30)
        assert client.get(url).status_code == response.status_code
    assert response.status_code == (200 if fail_after else 503)
    assert response.headers.get("retry-after") == (None if fail_after else "1")
    assert response.text.count("data: ") == (4 if fail_after else 0)
    if fail_after:
        assert response.text.count("no worker group") == 1
    else:
        assert response.json()["message"] == response.json()["error"]["message"] == "no worker group"


def test_a_disconnect_during_a_stream_is_noticed(served: Any) -> None:
    url, endpoint = served
    with httpx.Client() as client, client.stream("GET", url) as response:
        assert next(response.iter_bytes()) == b"data: 0\n\n"
    assert endpoint.ended.wait(30)


def test_a_disconnect_before_a_non_streaming_response_is_noticed(served: Any) -> None:
    url, endpoint = served
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(url + "whole", content=b"x" * 100_000, timeout=0.5)
    assert endpoint.ended.wait(30)
