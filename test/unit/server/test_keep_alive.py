"""A stalled stream gets keep-alive bytes that clients ignore, and only between two events."""

from __future__ import annotations

import asyncio
import json

import pytest
from anthropic._streaming import SSEDecoder as AnthropicDecoder
from openai._streaming import SSEDecoder as OpenAIDecoder

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.asgi_exchange import Exchange
from sglang_kevlar.http_common.client_connection import ClientConnections
from sglang_kevlar.http_common.keep_alive import KeepAlive, filler_for

INTERVAL_S = 15.0
SSE = [(b"content-type", b"text/event-stream; charset=utf-8")]
RESUMABLE = [*SSE, (b"x-kevlar-request-id", b"r")]
EVENT = b"data: 1\n\n"


@pytest.fixture
def written():
    """Plays a response in virtual time; a step that is a number is a pause. Returns (time, bytes) of each write."""
    loop = VirtualLoop()

    def play(headers, *steps, interval_s=INTERVAL_S):
        pieces, start = [], loop.time()

        async def send(message):
            if message.get("body"):
                pieces.append((round(loop.time() - start), message["body"]))

        async def respond():
            response = KeepAlive(send, interval_s)
            await response.send({"type": "http.response.start", "status": 200, "headers": headers})
            for step in steps:
                if isinstance(step, bytes):
                    await response.send({"type": "http.response.body", "body": step, "more_body": True})
                else:
                    await asyncio.sleep(step)
            await response.send({"type": "http.response.body"})
            await asyncio.sleep(10 * INTERVAL_S)

        run_virtual(respond(), loop)
        return pieces

    return play


def test_a_keep_alive_follows_each_interval_of_silence_until_the_stream_ends(written):
    assert written(SSE, 10, EVENT, 10, EVENT, 40, EVENT) == [
        *((10, EVENT), (20, EVENT)),
        *((35, b"\n\n"), (50, b"\n\n")),
        (60, EVENT),
    ]


def test_no_keep_alive_lands_inside_an_event(written):
    assert [piece for _, piece in written(SSE, b"data: ", 100, b"1\n", 100, b"\n")] == [b"data: ", b"1\n", b"\n"]


@pytest.mark.parametrize(
    "headers", [[(b"content-type", b"application/json")], [*SSE, (b"content-encoding", b"gzip")], []]
)
def test_non_streaming_responses_get_no_keep_alive(written, headers):
    assert written(headers, EVENT, 100) == [(0, EVENT)]


def test_interval_of_zero_disables_keep_alives(written):
    assert written(SSE, EVENT, 100, interval_s=0) == [(0, EVENT)]


@pytest.mark.parametrize("decoder", [OpenAIDecoder, AnthropicDecoder])
@pytest.mark.parametrize(("headers", "event"), [(SSE, EVENT), (RESUMABLE, b"id: r:1.0\n" + EVENT)])
def test_openai_and_anthropic_sdks_ignore_keep_alives(written, decoder, headers, event):
    pieces = [piece for _, piece in written(headers, event, 100, event)]
    assert len(pieces) > 2 and [each.data for each in decoder().iter_bytes(iter(pieces))] == ["1", "1"]


def test_every_line_of_an_ollama_stream_stays_json(written):
    pieces = [piece for _, piece in written([(b"content-type", b"application/x-ndjson")], b"1\n", 100, b"2\n")]
    assert len(pieces) > 2 and [json.loads(line) for line in b"".join(pieces).splitlines()] == [1, 2]


@pytest.mark.parametrize(
    ("headers", "filler"),
    [
        ({"user-agent": "OpenAI/Go 3.42.0"}, b":\n"),
        ({"user-agent": "my-program", "x-stainless-lang": "go"}, b":\n"),
        ({"user-agent": "Python/3.11 aiohttp/3.13"}, b"\n\n"),
    ],
)
async def test_an_sdk_gets_no_blank_line_outside_an_event(headers, filler):
    async def stall(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": SSE})
        await asyncio.sleep(INTERVAL_S + 1)
        await send({"type": "http.response.body", "body": EVENT})

    response = await Exchange(ClientConnections(stall, INTERVAL_S), "POST", "/", headers=headers).end()
    assert response.body == filler + EVENT


def test_codex_gets_an_event_because_its_idle_timeout_counts_nothing_else():
    start = {"type": "http.response.start", "headers": [(b"content-type", b"text/event-stream")]}
    filler, _ = filler_for(start, [(b"originator", b"codex_exec")])
    assert filler == b'data: {"type":"keepalive"}\n\n'
