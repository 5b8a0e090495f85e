"""A relayed stream over real sockets: directly copied reads and parsed reads form one response."""

from __future__ import annotations

import asyncio
import json
import random
import socket

import httpx
import pytest

from kevlar_testing.fakes.relay_world import CrashError, count_to, counting, router, token_event, worker
from kevlar_testing.fakes.scripted_http import CHUNKED, ReceivedRequest, Write, chunk
from sglang_kevlar.router.relay import direct_path
from sglang_kevlar.server.admin_port import ExtraPort
from sglang_kevlar.server.http_protocol import HttpProtocol


def erratic(tokens: int, seed: int):
    """Sends tokens in reads of one chunk, of several, and of parts of one. Then it crashes, within a chunk if ``seed``
    is odd."""

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        chance, pending = random.Random(seed), b""
        await write(CHUNKED)
        for position in range(tokens):
            event = token_event(position + 1, position)
            pending += chunk(event[:30]) + chunk(event[30:]) if chance.random() < 0.1 else chunk(event)
            end = chance.choices([len(pending), 0, chance.randrange(len(pending))], [8, 1, 1])[0]
            await write(pending[:end])
            pending = pending[end:]
            await asyncio.sleep(0.001)
        await write(pending + chunk(token_event(99, 99))[: 50 * (seed % 2)])
        await asyncio.sleep(0.02)
        raise CrashError

    return respond


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.io
async def test_a_stream_that_was_copied_directly_resumes_after_its_last_token(monkeypatch, seed):
    copied, copy = [], direct_path.DirectPath.copy

    def counted(self, data: bytes) -> bool:
        copied.append(copy(self, data))
        return copied[-1]

    monkeypatch.setattr(direct_path.DirectPath, "copy", counted)

    async def main() -> list[str]:
        async with worker(erratic(200, seed)) as a, worker(counting()) as b, router(a, b, policy="round_robin") as ours:
            listener = socket.create_server(("127.0.0.1", 0))
            port = ExtraPort(ours.app, [], [listener], http=HttpProtocol, log_config=None)
            port.start()
            try:
                async with httpx.AsyncClient(timeout=20) as client:
                    url = f"http://127.0.0.1:{listener.getsockname()[1]}/generate"
                    return (await client.post(url, json=count_to(210))).text.split("\n\n")
            finally:
                await port.close()

    *events, done, rest = await main()
    assert [token for event in events for token in json.loads(event[6:])["output_ids"]] == [*range(1, 211)]
    assert (done, rest) == ("data: [DONE]", "") and True in copied and False in copied
