"""A relayed stream starts when its worker's does, and is still sent again until it has an event."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.relay_world import (
    MODE,
    CrashError,
    count_to,
    counting,
    error_of,
    eventually,
    respond_with,
    router,
    tokens_of,
    worker,
)
from kevlar_testing.fakes.scripted_http import CHUNKED

pytestmark = pytest.mark.io


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_queued_stream_gets_headers_and_keep_alives_and_survives_its_worker(is_refused: bool) -> None:
    second = respond_with(400, b'{"error": {"message": "too long"}}') if is_refused else counting()
    crashes, asked = asyncio.Event(), []

    async def script(request, write) -> None:
        asked.append(request)
        if len(asked) > 1:
            return await second(request, write)
        await write(CHUNKED)
        await crashes.wait()
        raise CrashError

    async with worker(script) as one, worker(script) as two, router(one, two, stream_keep_alive=0.01) as ours:
        response = await ours.begin("/generate", count_to(3)).until(lambda r: r.body)
        assert (response.status, response.headers[MODE], response.body.strip()) == (200, "relay", b"")
        crashes.set()
        await response.end()
        assert sum("status" in message for message in response.sent) == 1 == ours.relay.modes.requests["relay"]
        assert asked[1].body == asked[0].body
        if not is_refused:
            assert tokens_of(response) == [1, 2, 3]
        else:
            assert (error_of(response)["code"], error_of(response)["message"]) == (400, "too long")


@pytest.mark.parametrize("keep_alive", [b"\n\n", b":\n", b": ping\n\n", b'data: {"type":"keepalive"}\n\n'])
async def test_a_workers_keep_alive_is_no_token(keep_alive: bytes) -> None:
    crashes, asked = asyncio.Event(), []

    async def script(request, write) -> None:
        asked.append(request)
        if len(asked) > 1:
            return await counting()(request, write)
        await write(CHUNKED + b"%x\r\n%b\r\n" % (len(keep_alive), keep_alive))
        await crashes.wait()
        raise CrashError

    async with worker(script) as one, worker(script) as two, router(one, two) as ours:
        response = await ours.begin("/generate", count_to(3)).until(lambda r: r.sent)
        await asyncio.sleep(0.02)
        failover = ours.core.failover
        (request,) = failover.dispatcher.in_flight.values()
        assert not (request.delivered_tokens or any(each.tokens for each in failover.groups.channels.values()))
        crashes.set()
        assert tokens_of(await response.end()) == [1, 2, 3]


@pytest.mark.parametrize("early", [False, True])
async def test_a_held_stream_gets_503_or_with_the_flag_keep_alives_and_an_error_event(early: bool) -> None:
    flags = {"stream_keep_alive": 0.01, "hold_timeout": 0.3, "early_keep_alive": early}
    async with worker(counting()) as one, router(one, **flags) as ours:
        one.crash()
        await eventually(lambda: not ours.relay.serving())
        response = await ours.ask("/generate", count_to(3), origin="http://page")
        assert response.status == (200 if early else 503) and "access-control-allow-origin" in response.headers
        if early:
            assert response.body.startswith(b"\n\n") and error_of(response)["retryable"]
