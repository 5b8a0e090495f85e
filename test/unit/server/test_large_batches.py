"""The outputs of a large batch: each is delivered when it is ready, and no iteration of the event loop handles all."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, run
from kevlar_testing.steps import growth, steps

from sglang_kevlar.server import large_batches  # isort: skip
from kevlar_testing.event_loops import run_virtual

pytestmark = pytest.mark.gate

CHUNK_SIZE = large_batches.CHUNK_SIZE


@pytest.mark.parametrize("fields", [{"text": ["short"]}, {"input_ids": [[5]]}])
def test_no_loop_iteration_starts_or_ends_more_than_a_chunk(manager, fields) -> None:
    many = {name: prompt * 1000 for name, prompt in fields.items()}

    async def test() -> None:
        client = Client(manager, **many)
        before, held = 0, manager.failover.dispatcher.in_flight
        while len(held) < 1000:
            assert not client.task.done(), client.task
            assert len(manager.rid_to_state) - before <= CHUNK_SIZE
            before = len(manager.rid_to_state)
            await asyncio.sleep(0)
        client.task.cancel()
        before = len(held)
        while held:
            await asyncio.sleep(0)
            assert before - len(held) <= CHUNK_SIZE
            before = len(held)
        assert not manager.rid_to_state

    run(manager, test)


def test_a_request_refused_during_preparation_leaves_no_state(manager) -> None:
    async def test() -> None:
        with pytest.raises(ValueError, match="max_thinking_tokens"):
            await Client(manager, text=["a"] * 1000, max_thinking_tokens=5).task

        with pytest.raises(ValueError, match="Duplicate request ID"):
            await Client(manager, text=["a"] * 1000, rid=[*map(str, range(999)), "0"]).task
        assert not manager.rid_to_state

    run(manager, test)


def parts(number: int, outputs: int = 1):
    """Sub-request generators as SGLang makes them. The first yields ``outputs`` outputs, and the others one each."""

    async def part(index: int):
        for token in range(outputs if index == 0 else 1):
            await asyncio.sleep(0)
            yield {"token": token, "part": index}

    return [part(index) for index in range(number)]


SERVING = SimpleNamespace()


async def test_each_streamed_output_has_the_index_of_its_sub_request() -> None:
    async def collect():
        stream = large_batches.LargeBatches._stream_batch_responses(SERVING, parts(300, 3), list(map(str, range(300))))
        return [output async for output in stream]

    got = await collect()
    assert all(output["index"] == output["part"] for output in got)
    assert [output["token"] for output in got if output["index"] == 0] == [0, 1, 2]
    assert sorted(output["index"] for output in got) == [0, 0, *range(300)]


def test_the_cost_of_an_output_is_independent_of_the_batch_size() -> None:
    def read(number: int, outputs: int) -> int:
        async def stream() -> None:
            generators = [*parts(1, outputs), *(waiting() for _ in range(number))]
            streaming = large_batches.LargeBatches._stream_batch_responses(SERVING, generators, range(number + 1))
            async for output in streaming:
                if output["token"] == outputs - 1:
                    return

        async def waiting():
            await asyncio.Event().wait()
            yield {}

        return steps(lambda: run_virtual(stream()))

    assert growth({number: read(number, 80) - read(number, 40) for number in (20, 1000)}) < 0.2


async def test_non_streaming_responses_are_in_prompt_order() -> None:
    async def collect(generators):
        return await large_batches.LargeBatches._collect_batch_responses(SERVING, generators)

    assert [output["part"] for output in await collect(parts(300))] == list(range(300))

    async def broken():
        raise ValueError("too long")
        yield

    generators = [*parts(300), broken()]
    with pytest.raises(ValueError, match="too long"):
        await collect(generators)
