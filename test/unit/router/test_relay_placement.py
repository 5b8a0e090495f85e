"""Which of its scripted workers the real router gives documents and chats."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from random import Random

import pytest

from kevlar_testing.fakes.relay_world import count_to, counting, eventually, respond_json, router, worker

pytestmark = [pytest.mark.gate, pytest.mark.io]


@pytest.mark.parametrize("is_shuffled", [False, True], ids=["by document", "shuffled"])
async def test_each_of_twenty_documents_is_prefilled_once(is_shuffled):
    documents = [document for document in range(20) for _ in range(12)]
    if is_shuffled:
        Random(0).shuffle(documents)
    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(worker(respond_json)) for _ in range(4)]
        front = await stack.enter_async_context(router(*workers))
        for question, document in enumerate(documents):
            await front.ask("/generate", {"text": f"{document:3} " * 8192 + f"question {question} " * 40})
    assert [len({json.loads(asked.body)["text"][:3] for asked in each.asked}) for each in workers] == [5] * 4


@pytest.mark.parametrize("system_tokens", [70, 2000])
async def test_twelve_chats_with_one_system_prompt_run_as_six_and_six(system_tokens):
    release = asyncio.Event()

    async def respond_later(asked, write):
        await release.wait()
        await respond_json(asked, write)

    async with worker(respond_later) as first, worker(respond_later) as second, router(first, second) as front:
        chats = [front.begin("/generate", {"input_ids": [99] * system_tokens + [chat] * 200}) for chat in range(12)]
        await eventually(lambda: len(first.asked) + len(second.asked) == 12)
        release.set()
        await asyncio.gather(*(chat.end() for chat in chats))
    assert (len(first.asked), len(second.asked)) == (6, 6)


async def test_the_router_learns_how_long_streamed_responses_are():
    async with worker(counting()) as only, router(only) as front:
        for _ in range(9):
            await front.ask("/generate", count_to(20))
        assert front.core.failover.groups.router.traffic.output_tokens.value == pytest.approx(
            (512 + 9 * 20) / 10, abs=2
        )
