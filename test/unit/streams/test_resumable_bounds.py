"""Retention and memory limits of resumable streams, on a small test endpoint."""

from __future__ import annotations

import asyncio
import random

import pytest

from kevlar_testing.fakes.resumable_world import MIB, World, events, play, until
from sglang_kevlar.streams.resumable import run as run_module
from sglang_kevlar.streams.resumable.retention import MAX_STREAMS, REQUEST_OVERHEAD_BYTES


def test_request_is_aborted_if_no_client_reconnects() -> None:
    async def test(world: World) -> None:
        first = world.post()
        world.put("a")
        await first.until(events(1))
        await asyncio.sleep(0.3)
        assert world.aborted == 0  # while its client is connected
        await first.leave()
        await until(lambda: world.aborted == 1)
        for gone in (world.get("r"), world.get("r/stream"), world.post()):
            await gone.end()
            assert gone.status == 410 and "--stream-retention" in gone.message
        assert world.started == 1 and world.runs.requests.used == 0

    play(test, retention=0.1)


def test_finished_stream_is_retained_for_the_retention_period() -> None:
    async def test(world: World) -> None:
        world.put("a", None)
        await world.post().end()
        assert (await world.get("r").end()).status == 200
        world.runs.requests.retention = 0.0
        await until(lambda: len(world.runs.requests) == 0)
        assert (await world.get("r").end()).status == 410
        assert world.aborted == 0 and world.runs.requests.used == 0

    play(test)


def test_shutdown_shortens_the_retention_period() -> None:
    async def test(world: World) -> None:
        world.runs.drain()
        assert world.runs.requests.retention == 5.0

    play(test)


def test_slow_client_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_module, "MAX_CHUNK_BYTES", 1)

    async def test(world: World) -> None:
        slow, fast = world.post(read=1), world.post()
        for i in range(100):
            world.put(i)
        world.put(None)
        await fast.end()
        assert len(slow.events) <= 1 and not slow.task.done()
        slow.read(1000)
        await slow.end()
        assert slow.body == fast.body

    play(test)


def test_stalled_client_does_not_pin_a_finished_log_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_module, "MAX_CHUNK_BYTES", 1)

    async def test(world: World) -> None:
        slow = world.post(read=1)
        world.put("a", "b", None)
        await until(lambda: world.ended == 1 and len(world.runs.requests) == 0)
        assert world.runs.requests.used == 0
        slow.read(10)
        with pytest.raises(Exception, match=": it expired"):
            await slow.end()
        assert not slow.complete

    play(test, retention=0.3)


def big(number: int) -> str:
    """20 kB of random text, which delta encoding cannot shrink."""
    return random.Random(number).randbytes(10_000).hex()


def test_request_whose_log_does_not_fit_continues_but_is_not_resumable() -> None:
    async def test(world: World) -> None:
        fast, slow = world.post(), world.post(read=0)
        for i in range(40):
            world.put(big(i))
        world.put(None)
        await until(world.closed)
        late = await world.post().end()
        assert late.status == 410 and "--stream-memory" in late.message
        new = await world.post(headers={"Idempotency-Key": "new"}).end()
        assert new.status == 503 and new.headers["retry-after"] and "--stream-memory" in new.message
        # The request waits for its slowest client, so only the undelivered events are buffered.
        assert world.runs.requests.used < 250_000 and not slow.task.done()
        before = world.taken
        await asyncio.sleep(0.05)
        assert world.taken == before
        slow.read(1000)
        await fast.end()
        await slow.end()
        assert fast.complete and slow.body == fast.body
        # Ids are as in any other stream: two events for odd outputs, one for even outputs, and the final event.
        expected = [f"r:{n}.{part}" for n in range(1, 41) for part in range(1 + n % 2)] + ["r:40.1"]
        assert fast.ids == expected
        await until(lambda: len(world.runs.requests) == 0)
        assert world.runs.requests.used == 0

    play(test, memory=100_000)


def test_closed_stream_is_aborted_with_its_last_client() -> None:
    async def test(world: World) -> None:
        first = world.post()
        for i in range(10):
            world.put(big(i))
        await until(world.closed)
        await first.leave()
        world.put(*range(10))
        await until(lambda: world.aborted == 1 and len(world.runs.requests) == 0)
        assert world.runs.requests.used == 0

    play(test, memory=100_000)


def test_request_body_size_is_bounded() -> None:
    async def test(world: World) -> None:
        large = await world.post(b"x" * (100_001 - REQUEST_OVERHEAD_BYTES)).end()
        assert large.status == 413 and "--stream-memory" in large.message
        assert world.runs.requests.reserve(50_000)  # as if another request were being read
        full = await world.post(b"x" * 50_000).end()
        assert full.status == 503 and full.headers["retry-after"]
        world.runs.requests.release(50_000)
        assert world.started == 0 and world.runs.requests.used == 0

    play(test, memory=100_000)


def test_number_of_streams_is_bounded() -> None:
    async def test(world: World) -> None:
        world.runs.requests._max_streams = 3
        running = []
        for key in "abc":
            running.append(world.post(headers={"Idempotency-Key": key}))
        await until(lambda: world.started == 3)
        full = await world.post(headers={"Idempotency-Key": "d"}).end()
        assert full.status == 503 and "3 requests" in full.message
        world.put("x", None, "x", None, "x", None)
        await running[0].end()
        world.put("y", None)
        assert (await world.post(headers={"Idempotency-Key": "e"}).end()).status == 200

    assert MAX_STREAMS * REQUEST_OVERHEAD_BYTES <= 256 * MIB
    play(test)
