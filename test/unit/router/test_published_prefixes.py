"""Workers' KV cache events steer routing. SGLang's own publisher writes the events."""

from __future__ import annotations

import asyncio
import atexit
import itertools
from contextlib import contextmanager

import msgspec
import pytest
from sglang.srt.disaggregation.kv_events import (
    AllBlocksCleared,
    BlockRemoved,
    BlockStored,
    KVEventBatch,
    ZmqEventPublisher,
)

from kevlar_testing.fakes.external_worker_world import ExternalWorkerWorld, play
from kevlar_testing.ports import free_port
from sglang_kevlar.core.prefix_index import BLOCK, PrefixIndex, block_hashes
from sglang_kevlar.router.workers import published_prefixes
from sglang_kevlar.router.workers.kv_events import publishers_of
from sglang_kevlar.router.workers.published_prefixes import EventBatch, PublishedPrefixes

PROMPT = [number % 200 for number in range(4 * BLOCK)]


def stored(tokens, size, first=1, parent=None, **fields):
    names = [*range(first, first + len(tokens) // size)]
    return BlockStored(names, parent, tokens, size, None, **{"medium": "GPU", **fields})


def tell(published, *events) -> None:
    """Pass the events to ``published``, after a round trip through the wire format."""
    written = msgspec.msgpack.encode(KVEventBatch(ts=0.0, events=[*events]))
    published.read(msgspec.msgpack.decode(written, type=EventBatch).events)


def described(port, **changes):
    return {
        "publisher": "zmq", "endpoint_host": "*", "endpoint_port_base": port, "topic": "", "block_size": 32,
        "dp_size": 1, **changes,
    }  # fmt: skip


@pytest.mark.parametrize("size", [16, 48, 64, 256])
def test_blocks_of_any_size_are_indexed_and_evicted(size) -> None:
    memory = PrefixIndex()
    published = PublishedPrefixes([memory])
    tokens = PROMPT[: len(PROMPT) // size * size]
    half = len(tokens) // size // 2 * size
    tell(published, stored(tokens[:half], size), stored(tokens[half:], size, half // size + 1, half // size or None))
    blocks = block_hashes(tokens)
    assert memory.matched(blocks) == len(blocks) == len(tokens) // BLOCK
    tell(published, BlockRemoved([*range(half // size + 1, len(tokens) // size + 1)], "GPU"))
    assert memory.matched(blocks) < len(blocks)
    tell(published, AllBlocksCleared())
    assert not memory.blocks


@pytest.mark.parametrize("size", [48, 256])
def test_a_long_published_prompt_takes_few_entries_and_is_found(size) -> None:
    memory, tokens = PrefixIndex(), [*range(98_304)]
    tell(PublishedPrefixes([memory]), stored(tokens, size))
    assert memory.matched(block_hashes(tokens)) == len(tokens) // BLOCK and len(memory.blocks) < 130


def test_block_stays_while_any_storage_tier_has_it() -> None:
    memory = PrefixIndex()
    published = PublishedPrefixes([memory])
    tell(published, stored(PROMPT, 64), stored(PROMPT, 64, medium="CPU_PINNED"), BlockRemoved([4], "GPU"))
    assert memory.matched(block_hashes(PROMPT)) == 4
    tell(published, BlockRemoved([4], "CPU_PINNED"))
    assert memory.matched(block_hashes(PROMPT)) == 3


def test_orphaned_salted_and_lora_blocks_are_ignored_and_tracked_blocks_are_bounded(monkeypatch) -> None:
    memory = PrefixIndex()
    published = PublishedPrefixes([memory])
    tell(
        published, stored(PROMPT, 64, parent=99), stored(PROMPT, 64, cache_salt="a"), stored(PROMPT, 64, lora_name="b")
    )
    assert not memory.blocks
    monkeypatch.setattr(published_prefixes, "MAX_TRACKED_TOKENS", 10 * BLOCK)
    tell(published, stored(PROMPT[:BLOCK], BLOCK, first=100))
    for kind in range(20):
        tell(published, stored([kind] * BLOCK, BLOCK, first=kind, parent=100))
    assert len(published._blocks) == 10 and memory.matched(block_hashes([*PROMPT[:BLOCK], *[19] * BLOCK])) == 2


def test_router_subscribes_only_to_publishers_on_the_workers_host() -> None:
    url = "http://10.0.0.1:30000"
    assert publishers_of(url, described(5557, dp_size=2)) == ["tcp://10.0.0.1:5557", "tcp://10.0.0.1:5558"]
    assert publishers_of("http://[fd00::1]:1", described(5557, endpoint_host="[::]")) == ["tcp://[fd00::1]:5557"]
    for changes in ({"endpoint_host": "10.0.0.2"}, {"block_size": 1}, {"publisher": "null"}):
        assert publishers_of(url, described(5557, **changes)) == []
    assert publishers_of(url, {}) == publishers_of(url, {"publisher": "zmq"}) == []


@contextmanager
def publishing():
    port = free_port()
    publisher = ZmqEventPublisher(0, f"tcp://*:{port}")
    try:
        yield publisher, port
    finally:
        publisher.shutdown()
        atexit.unregister(publisher.shutdown)  # a second shutdown waits, and logs to a stream that pytest has closed


def test_prompt_goes_to_the_worker_that_cached_it_for_another_router(tmp_path) -> None:
    with publishing() as (publisher, port):

        async def publish(*events, until) -> None:
            """Publish repeatedly, because a new subscriber misses the first events."""
            async with asyncio.timeout(60):
                while not until():
                    publisher.publish(KVEventBatch(ts=0.0, events=[*events]))
                    await asyncio.sleep(0.05)

        async def asked(world: ExternalWorkerWorld, name: str) -> None:
            client = world.ask(name, PROMPT, 5)
            await world.until(client.ended.is_set)

        async def script(world: ExternalWorkerWorld, servers) -> None:
            await world.serving(2)
            memory = world.actor.groups.router.groups[1].lifecycle.prompts
            await publish(stored(PROMPT, 32), until=lambda: len(memory.blocks) == 4)
            await asked(world, "first")
            assert [len(server.asked) for server in servers] == [0, 1]
            await publish(BlockRemoved([*range(1, 9)], "GPU"), until=lambda: not memory.blocks)
            await asked(world, "second")
            assert [len(server.asked) for server in servers] == [1, 1]
            await publish(stored(PROMPT, 32), until=lambda: len(memory.blocks) == 4)
            # As if every other batch were lost. One gap would not do: a batch that is still queued could follow it.
            publisher._seq_gen = itertools.count(1_000_000, 2)
            await publish(until=lambda: not memory.blocks)

        play(script, tmp_path, how=[{}, {"info": {"kv_events": described(port)}}])
