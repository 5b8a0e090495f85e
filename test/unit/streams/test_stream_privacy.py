"""A resumable stream can be read only by the client that started it, also among clients that share an API key."""

from __future__ import annotations

import logging
from unittest.mock import AsyncMock

import pytest

from kevlar_testing.fakes.resumable_world import KEY, World, events, play, until
from sglang_kevlar.http_common.access_log import shorten_stream_ids
from sglang_kevlar.http_common.admin_port import ExtraPort
from sglang_kevlar.streams.resumable.stream_id import new_stream_id, rid_of

SHARED = {"Authorization": "Bearer shared"}
BODY = b'{"rid": "job-1", "text": "private"}'


@pytest.mark.parametrize("state", ["running", "ended", "expired"])
def test_client_with_the_same_api_key_can_neither_read_a_stream_nor_learn_its_id(state: str) -> None:
    async def test(world: World) -> None:
        world.runs.new_id = new_stream_id
        owner = world.post(BODY, {**KEY, **SHARED})
        world.put("private")
        await owner.until(events(1))
        if state != "running":
            world.put(None)
            await owner.end()
        if state == "expired":
            world.runs.requests.retention = 0.0
            await until(lambda: len(world.runs.requests) == 0)

        # What a log, a listing or a response's body may show.
        guesses = ("job-1", KEY["Idempotency-Key"], rid_of(owner.rid), owner.rid[:6])
        attempts = [world.get(f"{guess}{suffix}", **SHARED) for guess in guesses for suffix in ("", "/stream")]
        for guess in guesses:
            for named in ({"X-Kevlar-Request-Id": guess}, {"Last-Event-ID": f"{guess}:1.0"}):
                attempts.append(world.post(BODY, {"Idempotency-Key": "other", **SHARED, **named}))
                attempts.append(world.post(b'{"rid": "job-1"}', {**KEY, **SHARED, **named}))
        attempts.append(world.post(b'{"rid": "job-1"}', {**KEY, **SHARED}))
        for attempt in attempts:
            await attempt.until(lambda exchange: exchange.sent)
            assert attempt.status in (404, 410, 422)
            await attempt.end()
            assert owner.rid not in repr(attempt.sent) and b"private" not in attempt.body

        own = await world.get(owner.rid, **SHARED).end()
        assert own.status == (410 if state == "expired" else 200)
        await owner.leave()

    play(test)


def test_client_cannot_choose_the_id_of_a_new_stream() -> None:
    async def test(world: World) -> None:
        assert (await world.post(headers={**KEY, "X-Kevlar-Request-Id": "chosen"}).end()).status == 404
        world.put("a", None)
        response = await world.post(b'{"rid": "chosen"}', {**KEY, "X-Request-Id": "chosen"}).end()
        assert response.status == 200 and response.rid != "chosen"

    play(test)


@pytest.mark.parametrize(
    "path",
    [
        "/kevlar/requests/{}",
        "/api/kevlar/requests/{}/stream?from=3",
        "/kevlar/requests/{0}/stream?last_event_id={0}:3.0",
        "/generate?a=1&lastEventId={}%3A3.0",
    ],
)
def test_access_log_shows_only_the_start_of_an_id(path: str) -> None:
    stream_id = new_stream_id()
    shorten_stream_ids()
    arguments = ("127.0.0.1:1", "GET", path.format(stream_id), "1.1", 200)
    record = logging.makeLogRecord({"msg": '%s - "%s %s HTTP/%s" %d', "args": arguments})
    assert logging.getLogger("uvicorn.access").filter(record)
    shortened = path.format(f"{stream_id[:6]}...")
    assert record.getMessage() == f'127.0.0.1:1 - "GET {shortened} HTTP/1.1" 200'


def test_ports_without_resumable_streams_shorten_ids_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients also reconnect to a router that relays, or that still waits for its first worker."""
    access_log, stream_id = logging.getLogger("uvicorn.access"), new_stream_id()
    monkeypatch.setattr(access_log, "filters", [])
    ExtraPort(AsyncMock(), [], [], log_config=None)
    record = logging.makeLogRecord({"msg": "%s", "args": (f"/kevlar/requests/{stream_id}",)})
    assert access_log.filter(record) and stream_id not in record.getMessage()
