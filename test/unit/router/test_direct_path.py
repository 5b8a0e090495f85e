"""A relayed stream over real sockets: directly copied reads and parsed reads form one response."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import CrashError, Router, count_to, counting, router, token_event, worker
from kevlar_testing.fakes.scripted_http import CHUNKED, ReceivedRequest, Write, chunk
from sglang_kevlar.router.relay import direct_path

pytestmark = pytest.mark.gate


def erratic(tokens: int, seed: int):
    """Sends tokens in reads of one chunk, of several, and of parts of one. Then it crashes, within a chunk if ``seed``
    is odd."""

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        chance, pending = random.Random(seed), b""
        await write(CHUNKED)
        for position in range(tokens):
            comment = b": from a proxy\r\n" * (chance.random() < 0.1)
            event = comment + token_event(position + 1, position)
            pending += chunk(event[:30]) + chunk(event[30:]) if chance.random() < 0.1 else chunk(event)
            end = chance.choices([len(pending), 0, chance.randrange(len(pending))], [8, 1, 1])[0]
            await write(pending[:end])
            pending = pending[end:]
            await asyncio.sleep(0.001)
        await write(pending + chunk(token_event(99, 99))[: 50 * (seed % 2)])
        await asyncio.sleep(0.02)
        raise CrashError

    return respond


async def through_a_socket(ours: Router, body: dict[str, Any]) -> list[str]:
    return (await ours.ask_by_socket("/generate", body)).text.split("\n\n")


def tokens_in(events: list[str]) -> list[int]:
    return [token for event in events for token in json.loads(event.partition("data: ")[2])["output_ids"]]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.io
async def test_a_stream_that_was_copied_directly_resumes_after_its_last_token(monkeypatch, seed):
    copied, outputs_seen, copy = [], [], direct_path.DirectPath.copy

    def counted(self, data: bytes) -> bool:
        outputs = self._channel.tokens
        copied.append(copy(self, data))
        outputs_seen.append(self._channel.tokens > outputs)
        return copied[-1]

    monkeypatch.setattr(direct_path.DirectPath, "copy", counted)

    async with worker(erratic(200, seed)) as a, worker(counting()) as b, router(a, b, policy="round_robin") as ours:
        *events, done, rest = await through_a_socket(ours, count_to(210))
    assert tokens_in(events) == [*range(1, 211)]
    assert (done, rest) == ("data: [DONE]", "") and True in copied and False in copied
    assert outputs_seen == copied, "the watch for stalls has to see each read"


@pytest.mark.io
async def test_an_error_event_is_never_copied_directly():
    async def fail(asked: ReceivedRequest, write: Write) -> None:
        await write(CHUNKED)
        for position in range(20):
            await write(chunk(token_event(position + 1, position)))
            await asyncio.sleep(0.002)
        meta = {"finish_reason": {"type": "abort", "status_code": 500, "message": "NaN"}, "completion_tokens": 20}
        await write(chunk(b"data: %b\n\n" % json.dumps({"text": "", "output_ids": [], "meta_info": meta}).encode()))
        await asyncio.sleep(60)

    async with worker(fail) as a, worker(counting()) as b, router(a, b, policy="round_robin") as ours:
        *events, _, _ = await through_a_socket(ours, count_to(30))
    assert tokens_in(events) == [*range(1, 31)]


@pytest.mark.io
async def test_a_mark_reaches_a_stream_that_is_being_copied_directly():
    async def mark_before_the_end(asked: ReceivedRequest, write: Write) -> None:
        await write(CHUNKED)
        for position in range(20):
            await write(chunk(token_event(position + 1, position)))
            await asyncio.sleep(0.002)
        [request] = ours.core.failover.dispatcher.in_flight.values()
        ours.core.failover.journal.add_mark(request.entry, "corruption", "why")
        await write(chunk(token_event(21, 20, is_last=True)))
        await asyncio.sleep(0.02)
        await write(chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async with worker(mark_before_the_end) as a, router(a) as ours:
        *events, _, _ = await through_a_socket(ours, count_to(21))
    assert tokens_in(events) == [*range(1, 22)]
    assert json.loads(events[-1].removeprefix("data: "))["meta_info"]["kevlar"] == {"corruption": "why"}
