"""Clients that disconnect before their response is complete."""

from __future__ import annotations

import asyncio
import gc
import weakref
from typing import Any

import pytest
from fastapi import Request
from starlette.responses import JSONResponse, StreamingResponse

from kevlar_testing.fakes.tokenizer_manager import Client, run, until

from sglang_kevlar.server.middleware import CLIENT_LEFT, OutcomeMiddleware  # isort: skip


class HttpClient:
    """A client of an endpoint that responds as SGLang's do."""

    def __init__(self, manager, stream: bool = False, **fields: Any) -> None:
        from sglang.srt.managers.io_struct import GenerateReqInput

        self._gone = asyncio.Event()
        self.status = 0

        async def app(scope, receive, send) -> None:
            request = Request(scope, receive)
            outputs = manager.generate_request(GenerateReqInput(stream=stream, **fields), request)
            if stream:
                events = (str(output) async for output in outputs)
                await StreamingResponse(events, media_type="text/event-stream")(scope, receive, send)
            else:
                await JSONResponse(await anext(outputs))(scope, receive, send)

        scope = {"type": "http", "headers": []}
        self.task = asyncio.create_task(OutcomeMiddleware(app)(scope, self._receive, self._send))

    async def _receive(self) -> dict[str, Any]:
        await self._gone.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: dict[str, Any]) -> None:
        self.status = message.get("status", self.status)

    async def leave(self) -> None:
        self._gone.set()
        await asyncio.wait_for(self.task, 5)


@pytest.mark.parametrize("fields", [{"text": "a"}, {"text": ["a"] * 3}, {"text": "a", "stream": True}])
def test_a_disconnect_aborts_the_clients_requests(manager, fields) -> None:
    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        stays = Client(manager, text="a", rid="stays")
        leaves = HttpClient(manager, **fields)
        await until(lambda: len(held) > 1)
        await leaves.leave()
        await until(lambda: held.keys() == {"stays"})
        assert leaves.status == CLIENT_LEFT, "this is no error of the server"
        await stays.leave()

    run(manager, test)


def test_a_client_may_disconnect_while_generation_is_paused(manager) -> None:
    async def test() -> None:
        manager.is_pause = True
        leaves = HttpClient(manager, text="a")
        await until(lambda: manager.rid_to_state)
        await leaves.leave()
        assert not manager.rid_to_state

    run(manager, test)


def test_a_background_request_continues_without_its_client(manager) -> None:
    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        leaves = HttpClient(manager, text="a", background=True)
        await until(lambda: held)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await leaves.leave()
        assert not leaves.status

    run(manager, test)


def test_waiting_for_output_needs_no_timer(manager, monkeypatch) -> None:
    """The timers of ten thousand requests would fire in the same iteration of the event loop."""
    delays = []

    async def test() -> None:
        loop = asyncio.get_running_loop()
        call_later = loop.call_later
        monkeypatch.setattr(
            loop, "call_later", lambda delay, *rest: (delays.append(delay), call_later(delay, *rest))[1]
        )
        client = Client(manager, text="a", rid="a")
        await until(lambda: "a" in manager.failover.dispatcher.in_flight)
        await asyncio.sleep(0.01)
        await client.leave()

    run(manager, test)
    assert max(delays) < 1


@pytest.mark.parametrize("stream", [True, False])
def test_no_request_state_remains_after_a_disconnect(manager, stream) -> None:
    """The request's images would hold shared memory that other requests need, until the next garbage collection."""

    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        client = HttpClient(manager, text="a", stream=stream)
        await until(lambda: held)
        kept = weakref.ref(next(iter(manager.rid_to_state.values())))
        await asyncio.sleep(0.01)
        await client.leave()
        await until(lambda: not held)
        assert kept() is None

    gc.disable()
    try:
        run(manager, test)
    finally:
        gc.enable()


@pytest.mark.parametrize(("kind", "ends"), [("text/event-stream", True), ("application/json", False)])
async def test_streaming_endpoint_is_cancelled_when_its_client_disconnects(kind, ends) -> None:
    """Other endpoints, such as a weight update, continue."""
    finished = []

    async def endpoint(scope, receive, send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", kind.encode())]})
        await asyncio.sleep(0.05)
        finished.append(True)
        await send({"type": "http.response.body"})

    async def receive():
        return {"type": "http.disconnect"}

    async def send(message) -> None: ...

    await OutcomeMiddleware(endpoint)({"type": "http", "headers": []}, receive, send)
    assert bool(finished) is not ends


async def test_an_outside_cancellation_of_an_endpoint_propagates() -> None:
    async def endpoint(scope, receive, send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        await asyncio.sleep(10)

    async def receive():
        await asyncio.sleep(10)

    async def send(message) -> None: ...

    task = asyncio.create_task(OutcomeMiddleware(endpoint)({"type": "http", "headers": []}, receive, send))
    await asyncio.sleep(0.01)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
