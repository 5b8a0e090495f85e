"""The event log of a resumable stream, and the retention policy: pure decisions, with time passed in."""

from __future__ import annotations

import json
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sglang_kevlar.streams.resumable.event_log import (
    EVENT_OVERHEAD_BYTES,
    DiscardedError,
    EventLog,
    Position,
    decode,
    encode,
)
from sglang_kevlar.streams.resumable.retention import (
    REQUEST_OVERHEAD_BYTES,
    Gone,
    NoCapacityError,
    RetainedStream,
    Retention,
)
from sglang_kevlar.streams.resumable.sse import BadEventIdError, event_id, parse_id, parse_position, with_id

pytestmark = pytest.mark.gate

# ---- the log


def log_of(*events: bytes) -> EventLog:
    log = EventLog()
    for number, event in enumerate(events):
        log.append(event, Position(number // 2, number % 2))
    return log


def test_log_is_read_in_chunks() -> None:
    log = log_of(b"a" * 10, b"b" * 10, b"c" * 100)
    assert log.read(0, 5) == (b"a" * 10, 1)
    assert log.read(0, 20) == (b"a" * 10 + b"b" * 10, 2)
    assert log.read(1, 1000) == (b"b" * 10 + b"c" * 100, 3)
    assert log.read(3, 1000) == (b"", 3)
    assert log.size == 120 + 3 * EVENT_OVERHEAD_BYTES


def test_events_are_found_by_position() -> None:
    log = log_of(b"a", b"b", b"c")
    assert [log.behind(Position(*p)) for p in ((0, 0), (0, 1), (1, 0), (1, 1), (0, 2))] == [1, 2, 3, None, None]
    assert [log.from_position(Position(*p)) for p in ((0, 0), (0, 1), (0, 9), (1, 0), (2, 0))] == [0, 1, 2, 2, 3]
    assert log.last == (1, 0) and EventLog().last is None


def test_discarded_events_cannot_be_read() -> None:
    log = log_of(b"a", b"b", b"c")
    assert log.discard(2) == 2 * (1 + EVENT_OVERHEAD_BYTES)
    assert log.discard(1) == 0
    assert log.read(2, 9) == (b"c", 3)
    with pytest.raises(DiscardedError):
        log.read(1, 9)
    assert log.behind(Position(1, 0)) == 3 and log.end == 3 and log.size == 1 + EVENT_OVERHEAD_BYTES


def test_event_ids_are_written_and_parsed() -> None:
    assert with_id(b"data: x\n\n", event_id("a:b", Position(7, 2))) == b"id: a:b:7.2\ndata: x\n\n"
    assert parse_id("a:b:7.2", "a:b") == (7, 2)
    assert parse_position("7") == (7, 0)
    for bad in ("b:7.2", "a:b:", "a:b", "a:b:7.", "a:b:7.2.1", "a:b:-7", "a:b:\u0667", ""):
        with pytest.raises(BadEventIdError):
            parse_id(bad, "a:b")


# ---- long events


def cumulative(tokens: int, chance: random.Random) -> bytes:
    """Cumulative events, as in SGLang's native streams."""
    text = "".join(f"w{i * 7919 % 1000} " for i in range(tokens))
    meta = {"id": "r", "prompt_tokens": 3, "completion_tokens": tokens, "e2e_latency": chance.random()}
    meta["output_token_logprobs"] = [(-0.001 * i, i, None) for i in range(tokens)]
    body = {"text": text, "output_ids": [i * 31 for i in range(tokens)], "meta_info": meta}
    return f"id: r:{tokens}.0\ndata: {json.dumps(body)}\n\n".encode()


@settings(deadline=None)
@given(st.binary(max_size=300), st.lists(st.tuples(st.integers(0, 300), st.integers(0, 40), st.binary(max_size=40))))
def test_delta_survives_a_round_trip(old: bytes, edits: list[tuple[int, int, bytes]]) -> None:
    old, new = old * 5, old * 5
    for at, cut, put in edits:
        new = new[:at] + put + new[at + cut :]
    delta = encode(old, new)
    assert delta is None or (decode(old, delta) == new and 2 * len(delta) <= len(new))


def test_cumulative_stream_takes_memory_proportional_to_its_length() -> None:
    chance = random.Random(1)
    events = [cumulative(tokens, chance) for tokens in range(1, 1000)]
    log = EventLog()
    for number, event in enumerate(events):
        log.append(event, Position(number, 0))
    assert log.size < sum(map(len, events)) / 15
    assert log.read(0, 1 << 40) == (b"".join(events), 999)
    for index in (0, 1, 31, 32, 33, 500, 997, 998):
        assert log.read(index, 1) == (events[index], index + 1)
        assert log.read(index, 200_000)[0] == b"".join(events[index : log.read(index, 200_000)[1]])
    size = log.size
    for index in (1, 30, 64, 100, 998, 999):
        size -= log.discard(index)
        assert log.size == size
        assert log.read(index, 1 << 40) == (b"".join(events[index:]), 999)
    assert log.size == 0
    log.append(events[3], Position(1000, 0))
    assert log.read(999, 1) == (events[3], 1000)


def test_cumulative_stream_does_not_take_quadratic_memory() -> None:
    text = b"".join(b"w%d " % (i * 7919 % 1000) for i in range(8000))
    log, sizes = EventLog(), [0]
    for tokens in range(8000):
        event = b'data: {"text": "%s", "meta_info": {"completion_tokens": %d}}\n\n' % (text[: 4 * tokens], tokens)
        log.append(event, Position(tokens, 0))
        sizes.append(log.size)
    assert sizes[8000] < sizes[2000] * 4**1.15


# ---- the requests


def kept(requests: Retention, name: str, now: float = 0.0, body: int = 0) -> RetainedStream:
    return requests.add("", name, name, b"", body, now)


def test_streams_expire_after_the_retention_time() -> None:
    requests = Retention(retention=10, memory=1 << 20)
    one = kept(requests, "one")
    requests.attach(one)
    assert requests.expires(one) is None and requests.expire(1000) == []
    requests.detach(one, 1000)
    assert requests.expire(1009) == [] and requests.expires(one) == 1010
    requests.attach(one)
    assert requests.expire(1011) == []
    requests.end(one, 1012)
    # A finished stream expires even if a stalled client is still attached.
    assert requests.expire(1021) == [] and requests.expire(1022) == [one]
    found = requests.find("", "one")
    assert isinstance(found, Gone) and found == requests.find_rid("", "one") and "10 s" in found.reason
    assert len(requests) == 0 and requests.used == 0
    requests.detach(one, 1023)


def test_principals_do_not_see_each_other() -> None:
    requests = Retention(retention=10, memory=1 << 20)
    one = requests.add("a", "key", "rid", b"", 0, 0)
    assert requests.find("b", "key") is None and requests.find_rid("b", "rid") is None
    other = requests.add("b", "key", "rid", b"", 0, 0)
    assert requests.find("a", "key") is one and requests.find_rid("b", "rid") is other


def test_forgotten_key_is_reusable_and_dropped_stream_leaves_a_tombstone() -> None:
    requests = Retention(retention=10, memory=1 << 20)
    requests.forget(kept(requests, "one"), "refused")
    assert requests.find("", "one") is None and requests.find_rid("", "one") is None
    requests.drop(kept(requests, "one"), "why")
    assert requests.find("", "one") == Gone("one", "why")


def test_eviction_takes_the_oldest_stream_without_a_reader() -> None:
    requests = Retention(retention=10, memory=4 * REQUEST_OVERHEAD_BYTES)
    first, second, third = (kept(requests, name) for name in ("first", "second", "third"))
    requests.attach(first)
    for one in (first, third, second):
        requests.end(one, 1)
    kept(requests, "fourth")
    fifth = kept(requests, "fifth")
    assert isinstance(requests.find("", "third"), Gone) and requests.find("", "second") is second
    kept(requests, "sixth")
    assert isinstance(requests.find("", "second"), Gone)
    with pytest.raises(NoCapacityError, match="--stream-memory"):
        kept(requests, "seventh")
    assert requests.find("", "first") is first
    assert not requests.reserve(1)
    # A running stream that outgrows the budget is closed to new clients, and keeps its events.
    requests.append(fifth, b"event", Position(1, 0))
    assert fifth.closed is not None and fifth.log.read(0, 9) == (b"event", 1)
    requests.detach(first, 2)
    assert requests.reserve(REQUEST_OVERHEAD_BYTES - 10 - 2 * EVENT_OVERHEAD_BYTES)
    assert isinstance(requests.find("", "first"), Gone)


def test_streams_and_tombstones_are_bounded() -> None:
    requests = Retention(retention=10, memory=1 << 30, most=3)
    for number in range(3):
        kept(requests, str(number))
    with pytest.raises(NoCapacityError, match="3 requests"):
        kept(requests, "3")
    for number in range(3, 9):
        one = requests.find("", str(number - 3))
        assert isinstance(one, RetainedStream)
        requests.end(one, 0)
        kept(requests, str(number))
    assert len(requests) == 3
    gone = [number for number in range(9) if isinstance(requests.find("", str(number)), Gone)]
    assert gone == [3, 4, 5]


OPERATIONS = ("add", "event", "attach", "detach", "end", "forget", "drop", "expire", "discard", "body", "reserve")


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(OPERATIONS), st.integers(0, 9), st.integers(0, 3000)), max_size=80))
def test_memory_accounting_matches_the_stored_events(steps: list[tuple[str, int, int]]) -> None:
    requests = Retention(retention=5, memory=60_000, most=6)
    known: dict[int, RetainedStream] = {}
    for now, (operation, number, size) in enumerate(steps):
        one = known.get(number)
        if operation == "add" and requests.find("", str(number)) is None:
            try:
                known[number] = kept(requests, str(number), now, size)
            except NoCapacityError:
                pass
        elif operation == "expire":
            requests.expire(now)
        elif operation == "reserve" and requests.reserve(size):
            requests.release(size)
        elif one is None:
            continue
        elif operation == "event" and not one.ended:
            requests.append(one, b"x" * size, Position(now, 0))
        elif operation == "attach":
            requests.attach(one)
        elif operation == "detach" and one.clients:
            requests.detach(one, now)
        elif operation == "end" and not one.ended:
            requests.end(one, now)
        elif operation == "forget":
            requests.forget(one, "test")
        elif operation == "drop":
            requests.drop(one, "test")
        elif operation == "discard":
            requests.discard(one, min(one.log.end, size % 10))
        elif operation == "body":
            requests.body_consumed(one)
        live = [one for one in known.values() if one.gone is None]
        assert requests.used == sum(REQUEST_OVERHEAD_BYTES + one.body + one.log.size for one in live)
        assert len(requests) == len(live) <= 6
        assert requests.used <= 60_000 or any(one.closed for one in live)
        assert requests.ended == sum(one.ended for one in live)
