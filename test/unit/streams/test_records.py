"""The records of a peer's streams, and which frontend adopts the streams of a lost peer."""

from __future__ import annotations

import random

import pytest

from kevlar_testing.fakes.peer_messages import P, alone, dropped, ended, http, opened, yielded
from kevlar_testing.invariants import check_invariants
from kevlar_testing.steps import exponent
from sglang_kevlar.streams.peers.protocol import (
    MAX_HEADERS,
    MAX_PATH,
    MAX_QUERY,
    MAX_RECORD_BYTES,
    CompleteMessage,
    decoder,
    encode,
    size_of,
    why_not_recorded,
    without_content,
)
from sglang_kevlar.streams.peers.record_store import ContradictionError, Source, evict_to_limit, successor_of


def source(*records) -> Source:
    one = Source("a", "a1")
    for record in records:
        one.apply(record)
        check_invariants(one)
    return one


def test_record_follows_a_request_through_its_life_cycle() -> None:
    one = source(opened("r"), yielded("r", 0, 3), yielded("r", 1, 3), yielded("r", 2, 5), ended("r"), CompleteMessage())
    record = one.records[P, "r"]
    assert record.offset == 5 and [each.number for each in record.yields] == [0, 1, 2]
    assert record.ended is not None and one.by_key == {(P, "key-r"): (P, "r")}
    one.apply(dropped("r"))
    check_invariants(one)
    assert not one.records and not one.by_key and one.bytes == 0


def test_two_clients_may_choose_one_id() -> None:
    one = source(opened("r"), opened("r", principal="q"), yielded("r", 0, 1, principal="q"))
    assert one.records[P, "r"].offset == 0 and one.records["q", "r"].offset == 1


@pytest.mark.parametrize(
    ("records", "why"),
    [
        ([opened("r"), opened("r", "other")], "opened twice"),
        ([opened("r"), opened("s", "key-r")], "opened twice"),
        ([yielded("r", 0, 1)], "not opened"),
        ([dropped("r")], "not opened"),
        ([alone("r")], "not opened"),
        ([opened("r"), dropped("r"), yielded("r", 0, 1)], "not opened"),
        ([opened("r"), yielded("r", 1, 1)], "output 1 .* arrived, but expected 0"),
        ([opened("r"), yielded("r", 0, 1), yielded("r", 0, 2)], "output 0 .* arrived, but expected 1"),
        ([opened("r"), yielded("r", 0, 5), yielded("r", 1, 4)], "back from 5 tokens to 4"),
        ([opened("r"), ended("r"), yielded("r", 0, 1)], "has ended"),
        ([opened("r"), ended("r"), ended("r")], "has ended"),
    ],
)
def test_impossible_sequence_is_a_contradiction(records, why: str) -> None:
    with pytest.raises(ContradictionError, match=why):
        source(*records)


def test_unrecorded_stream_keeps_only_its_name() -> None:
    one = source(opened("r", body=b"x" * 10_000), yielded("r", 0, 3), alone("r"), ended("r"))
    record = one.records[P, "r"]
    assert record.lost == "it is a batch" and not record.yields and not record.opened.request.body
    assert one.bytes < 1000 and record.ended is not None


def test_new_session_resets_the_records() -> None:
    one = source(opened("r"), yielded("r", 0, 1), CompleteMessage())
    one.begin()
    check_invariants(one)
    assert not one.records
    one.apply(opened("r"))


def test_largest_records_are_evicted_across_all_peers() -> None:
    first, second = Source("a", "a1"), Source("b", "b1")
    for one, rid, size in ((first, "small", 100), (first, "large", 5_000), (second, "larger", 6_000)):
        one.apply(opened(rid))
        one.apply(yielded(rid, 0, 1, b"x" * size))
    evict_to_limit([first, second], 8_000)
    lost = {name[1] for one in (first, second) for name, record in one.records.items() if record.lost}
    assert lost == {"larger"} and first.bytes + second.bytes <= 8_000
    # Later outputs of an evicted stream are discarded, and are not a contradiction.
    second.apply(yielded("larger", 1, 2, b"x" * 6_000))
    evict_to_limit([first, second], 8_000)
    assert first.records[P, "large"].lost is None
    check_invariants(first)
    check_invariants(second)
    evict_to_limit([first, second], 1)  # nothing is left to evict
    assert all(record.lost for one in (first, second) for record in one.records.values())


def test_evicted_records_are_not_scanned_for_each_token() -> None:
    def token(requests: int):
        one = source()
        for number in range(requests):
            one.apply(opened(str(number)))
        evict_to_limit([one], 0)
        return lambda: evict_to_limit([one], 0)

    assert exponent(token, 20, 200) < 0.1


def test_records_survive_a_round_trip() -> None:
    records = [opened("r", before=[("t", 3)]), yielded("r", 0, 1), alone("r"), ended("r", (503, "no", "no_group", 1))]
    assert decoder.decode(encode([*records, dropped("r"), CompleteMessage()])) == [
        *records,
        dropped("r"),
        CompleteMessage(),
    ]


@pytest.mark.parametrize(
    "request_",
    [
        http(path="/" + "x" * MAX_PATH),
        http(root_path="/" + "x" * MAX_PATH),
        http(query=b"x" * (MAX_QUERY + 1)),
        http(headers=[(b"x", b"y")] * (MAX_HEADERS + 1)),
        http(b"x" * (MAX_RECORD_BYTES + 1)),
    ],
    ids=["path", "root path", "query", "headers", "body"],
)
def test_record_that_peers_would_reject_is_detected_before_sending(request_) -> None:
    whole = opened("r")
    whole = type(whole)(rid="r", principal=P, stream_id="id", key="k", request=request_)
    assert why_not_recorded(request_, size_of(whole)) is not None
    decoder.decode(encode([without_content(whole)]))


def test_record_that_peers_accept_is_not_withheld() -> None:
    largest = http(
        path="/" * MAX_PATH, query=b"q" * MAX_QUERY, headers=[(b"x", b"y")] * MAX_HEADERS, root_path="/" * MAX_PATH
    )
    whole = type(opened("r"))(rid="r", principal=P, stream_id="id", key="k", request=largest)
    assert why_not_recorded(largest, size_of(whole)) is None
    decoder.decode(encode([whole]))


def test_successor_is_the_next_frontend_by_name() -> None:
    assert successor_of("b", "abc") == "c" and successor_of("c", "abc") == "a" and successor_of("b", "a") == "a"
    assert successor_of("a", "a") is None and successor_of("a", "") is None
    for _ in range(20):
        names = random.sample("abcdefgh", 5)
        assert successor_of(names[0], names) == successor_of(names[0], sorted(names))
